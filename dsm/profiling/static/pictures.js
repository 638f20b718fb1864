// The report's pictures of arrays (dsm/profiling/pictures.py).  The axis that varies slowest in memory forms
// the rows, and all other axes the columns.  An array in Fortran order is drawn that way and then transposed.
// If the writers divide an inner axis, a further picture has that axis from left to right.

import { percent, timeSpent, waited } from "./breakdown.js";
import { bytes, colour, element, number, placed, plural, sum, svg } from "./elements.js";
import { withTooltip } from "./timeline.js";

const WIDTH = 240, STRIP_HEIGHT = 22, MIN_SIDE = 72, MAX_HEIGHT = 180, MIN_SHARED = 3, LETTER_WIDTH = 7;
const SMALL_PAGES = 16, FEW_SHARED = 8, AXIS_HEIGHT = 72;

function layoutOf({ shape, order, nbytes, pages }) {
  const sizes = shape ?? [nbytes], elements = sizes.reduce((a, b) => a * b, 1);
  const isFortran = order === "F" && sizes.length > 1, slowest = sizes.at(isFortran ? -1 : 0) ?? 1;
  // Padded rows have no exact column, so a range names only the slowest axis.
  const range = (start, end) => {
    const slice = `${Math.floor(start * slowest + 1e-4)}:${Math.ceil(end * slowest - 1e-4)}`;
    return shape ? `[${isFortran ? "..., " : ""}${slice}]` : `bytes ${slice}`;
  };
  if (pages <= SMALL_PAGES || slowest === elements) return { range, rows: 1, width: WIDTH, height: STRIP_HEIGHT };
  const aspect = (sizes.at(isFortran ? -2 : 1) / slowest) ** (isFortran ? -1 : 1);
  const side = (wanted, most) => Math.round(Math.max(MIN_SIDE, Math.min(most, wanted)));
  const others = sizes.length > 2 ? `axes ${isFortran ? `${sizes.length - 2} to 0` : `1 to ${sizes.length - 1}`}` : `axis ${isFortran ? 0 : 1}`;
  const axes = isFortran ? `↓ ${others}, → axis ${sizes.length - 1}` : `↓ axis 0, → ${others}`;
  return { range, axes, isFortran, rows: slowest, width: side(MAX_HEIGHT * aspect, WIDTH), height: side(WIDTH / aspect, MAX_HEIGHT) };
}

function axisLayoutOf({ shape, axis }) {
  const index = (share) => Math.round(share * shape[axis]);
  const range = (start, end) => `[${":, ".repeat(axis)}${index(start)}:${index(end)}]`;
  return { range, axes: `→ axis ${axis}, from 0 to ${number(shape[axis])}`, rows: 1, width: WIDTH, height: AXIS_HEIGHT };
}

// Returns [x, y, width, height] for the end of a part's first row, its whole rows and the start of its last row.
function boxesOf(start, end, { rows, width, height, isFortran }) {
  const from = start * rows, to = end * rows, first = Math.ceil(from), last = Math.floor(to);
  let boxes = [[from % 1, first - 1, first - from, 1], [0, first, 1, last - first], [0, last, to - last, 1]];
  if (first > last) boxes = [[from % 1, last, to - from, 1]];
  if (rows > (isFortran ? width : height)) boxes = [[0, from, 1, to - from]];  // a row is thinner than a pixel
  return boxes.filter(([, , w, h]) => w * h > 1e-6)
    .map(([x, y, w, h]) => isFortran ? [y / rows, x, h / rows, w] : [x, y / rows, w, h / rows])
    .map(([x, y, w, h]) => [x * width, y * height, w * width, h * height]);
}

const nodeList = (count, nodes) => `node${count > 1 ? "s" : ""} ${nodes.join(", ")}${count > nodes.length ? ` and ${count - nodes.length} more` : ""}`;

// Labels identify the nodes without their colours, wherever there is room.
function partLabel(boxes, count, nodes) {
  for (const text of [nodeList(count, nodes), count > 1 ? `${count} nodes` : `${nodes[0]}`]) {
    const width = text.length * LETTER_WIDTH + 6, box = boxes.find(([, , w, h]) => w >= width && h >= 14);
    if (!box) continue;
    const x = box[0] + box[2] / 2, y = box[1] + box[3] / 2;
    return svg("g", { class: "label" }, svg("rect", { x: x - width / 2, y: y - 7, width, height: 14, rx: 4 }), svg("text", { x, y }, text));
  }
  return [];
}

function usageFigure(verb, parts, layout, title = `${verb} pages`, kind = verb) {
  const { width, height, range, axes } = layout, labels = [];
  // Shared parts are drawn last and have a minimum size, so that a single page stays visible.
  // Many of them get less, or they would hide the rest.
  const sharedSize = MIN_SHARED * Math.min(1, FEW_SHARED / parts.filter(([, , count]) => count > 1).length);
  const shapes = [...parts].sort((a, b) => a[2] - b[2]).map(([start, end, count, nodes]) => {
    const boxes = boxesOf(start, end, layout), least = count > 1 ? sharedSize : 0;
    const outline = ([x, y, w, h]) => `M${Math.min(x, width - least)} ${Math.min(y, height - least)}h${Math.max(w, least)}v${Math.max(h, least)}h${-Math.max(w, least)}z`;
    labels.push(partLabel(boxes, count, nodes));
    const shape = svg("path", { d: boxes.map(outline).join(""), fill: count > 1 ? `url(#shared-${verb})` : colour(nodes[0]) });
    return withTooltip(shape, () => [element("code", range(start, end)), `${verb} by ${nodeList(count, nodes)}`]);
  });
  const shared = sum(parts, ([start, end, count]) => count > 1 ? end - start : 0);
  const caption = parts.length ? `${title}${shared ? `, ${percent(shared)} by several nodes` : ""}` : `no ${verb === "read" ? "reads" : "writes"} seen`;
  const drawing = svg("svg", { width, viewBox: `0 0 ${width} ${height}`, role: "img", "aria-label": caption }, shapes, labels);
  return element(`figure.${kind}`, drawing, element("figcaption.muted", caption, element("div", axes ?? "")));
}

export function arrayRow({ name, seconds, moved_bytes, picture }) {
  const cost = [waited(seconds) && `${timeSpent(waited(seconds))} of waiting`, moved_bytes && `${bytes(moved_bytes)} moved`].filter(Boolean).join(", ");
  const about = element("div", element("div.title", placed("h3", name), element("span.number", cost)));
  if (!picture) return element("article.array", about);
  const { shape, order, nbytes, pages, cells, consistency, written, read, axis, divided } = picture, layout = layoutOf(picture);
  const facts = [shape?.map(number).join(" × "), order === "F" && "Fortran order", bytes(nbytes), plural(pages, "page"), consistency];
  about.append(element("div.muted", facts.filter(Boolean).join(" · ")));
  if (divided.length) about.append(usageFigure("written", divided, axisLayoutOf(picture), `the writers divide axis ${axis} (estimated from samples)`, "divided"));
  // Rows that are thinner than a pixel would mix all nodes' colours.
  if (divided.length && shape.length > 2 && layout.rows > (layout.isFortran ? layout.width : layout.height)) return element("article.array", about);
  const isMostlyShared = sum(written, ([start, end, count]) => count > 1 ? end - start : 0) > 0.5;
  if (pages > cells && isMostlyShared) {
    about.append(element("p.muted", `The resolution is ${number(Math.ceil(pages / cells))} pages, so nodes that share a part may use different pages of it.`));
  }
  return element("article.array", about, usageFigure("written", written, layout), usageFigure("read", read, layout));
}

export const soleUsers = ({ picture }) => picture ? [...picture.written, ...picture.read, ...picture.divided].flatMap(([, , count, nodes]) => count > 1 ? [] : nodes) : [];
