// The page maps.  A map asks for a fixed number of cells at any zoom, and only while it is on the screen.

import { total } from "./breakdown.js";
import { regionName, request } from "./common.js";
import { LOST, UNTOUCHED, button, byId, bytes, chip, clipped, colour, element, number, placed, plural } from "./elements.js";

const CELLS = 2048, MIN_PAGES = 32, MAX_MAPS = 24, ZOOM = 8, HARMLESS_SHARE = 0.05;
const maps = new Map();
let view;

// The worst rank counts, because all others may be waiting for it at a barrier.
export const pageWaitShare = ({ ranks }) => Math.max(...ranks.map((it) => it.seconds.pages / total(it.seconds)));
export const isBouncingHarmless = ({ profile }) => profile !== null && pageWaitShare(profile) < HARMLESS_SHARE;

class PageMap {
  constructor(region) {
    Object.assign(this, { region, page: 0, count: region.pages, requests: 0 });
    this.canvas = Object.assign(element("canvas"), { role: "img", ariaLabel: `Page owners of ${regionName(region)}`, height: 40 });
    this.caption = element("div.caption.muted");
    const zoom = (factor) => () => this.show(this.page + this.count / 2, this.count * factor);
    this.buttons = [
      button("‹", "Earlier pages", () => this.show(this.page - this.count / 2, this.count)),
      button("›", "Later pages", () => this.show(this.page + this.count * 1.5, this.count)),
      button("+", "Zoom in", zoom(1 / ZOOM)),
      button("−", "Zoom out", zoom(ZOOM)),
      button("All", "Show all pages", zoom(Infinity)),
    ];
    const facts = [region.shape?.map(number).join(" × "), bytes(region.nbytes), region.consistency, region.replicas && plural(region.replicas, "replica")];
    if (region.writer !== null) facts.push(`read-only except for rank ${region.writer}`);
    this.name = placed("h3", regionName(region));
    const title = [this.name, clipped("span.muted.grow", facts.filter(Boolean).join(" · "))];
    this.slowPaths = element("div.muted");
    // An array that needs no zoom takes one line, and has a tooltip instead of a caption.
    this.isSmall = region.pages <= MIN_PAGES;
    this.root = this.isSmall
      ? element("div.map.small", element("div.bar", title), this.canvas, this.slowPaths)
      : element("div.map", element("div.bar", title, this.buttons), this.canvas, this.caption, this.slowPaths);
    this.canvas.onmousemove = (event) => this.describe(this.cellAt(event));
    this.canvas.onmouseleave = () => this.describe(null);
    this.canvas.onclick = (event) => {
      const cell = this.cellAt(event);
      if (cell !== null) this.show(this.data.page + (cell + 0.5) * this.data.step, this.count * (event.shiftKey ? ZOOM : 1 / ZOOM));
    };
    this.observer = new IntersectionObserver((entries) => {
      this.visible = entries.at(-1).isIntersecting;
      if (this.visible) this.load();
    });
    this.observer.observe(this.root);
  }

  // dsm.numpy reuses a region for the results of other lines.
  label(region) {
    if (this.name.title !== regionName(region)) this.name.replaceWith(this.name = placed("h3", regionName(region)));
    this.slowPaths.textContent = region.slow_paths.join("; ");
  }

  show(middle, count) {
    this.count = Math.min(this.region.pages, Math.max(MIN_PAGES, Math.round(count)));
    this.page = Math.max(0, Math.min(this.region.pages - this.count, Math.round(middle - this.count / 2)));
    this.hovered = null;
    this.load();
  }

  async load() {
    const ticket = ++this.requests;
    try {
      const data = await request(`api/map?region=${this.region.region}&page=${this.page}&count=${this.count}&cells=${CELLS}`);
      if (ticket !== this.requests) return;
      this.data = data;
      this.draw();
    } catch (error) {
      this.setCaption(`Not updated: ${error.message}`);
    }
  }

  draw() {
    if (!this.data) return;
    const { owners, copies, page, count, step } = this.data;
    this.columns = owners.length > 512 ? 128 : owners.length > 64 ? 64 : 32;
    this.canvas.width = this.canvas.clientWidth * devicePixelRatio;
    const size = this.canvas.width / this.columns, gap = size > 12 ? 2 : size > 4 ? 1 : 0;
    this.canvas.height = Math.ceil(owners.length / this.columns) * Math.round(size);
    const box = (cell) => {
      const column = cell % this.columns, left = Math.round(column * size), height = Math.round(size);
      return [left, Math.floor(cell / this.columns) * height, Math.round((column + 1) * size) - left - gap, height - gap];
    };
    const context = this.canvas.getContext("2d");
    owners.forEach((owner, cell) => {
      context.globalAlpha = copies[cell] > 1 ? 0.55 : 1;
      context.fillStyle = colour(owner);
      context.fillRect(...box(cell));
    });
    Object.assign(context, { globalAlpha: 1, lineWidth: 2, strokeStyle: getComputedStyle(this.root).color });
    for (const it of isBouncingHarmless(view) ? [] : view.bouncing) {
      if (it.region !== this.region.region || it.page < page || it.page >= page + count) continue;
      const [left, top, width, height] = box(Math.floor((it.page - page) / step));
      context.strokeRect(left + 1, top + 1, width - 2, height - 2);
    }
    const isWhole = count === this.region.pages;
    const disabled = [page === 0, page + count === this.region.pages, count <= MIN_PAGES, isWhole, isWhole];
    this.buttons.forEach((each, index) => { each.disabled = disabled[index]; });
    this.describe(this.hovered);
  }

  cellAt({ offsetX, offsetY }) {
    if (!this.data) return null;
    const cells = this.data.owners.length;
    const row = Math.floor(offsetY / this.canvas.clientHeight * Math.ceil(cells / this.columns));
    const cell = row * this.columns + Math.floor(offsetX / this.canvas.clientWidth * this.columns);
    return cell >= 0 && cell < cells ? cell : null;
  }

  describe(cell) {
    if (!this.data) return;
    this.hovered = cell;
    const { owners, copies, page, count, step } = this.data;
    const range = (first, end) => end - first > 1 ? `Pages ${number(first)}–${number(end - 1)}` : `Page ${number(first)}`;
    if (owners[cell] === undefined) {
      const scale = step > 1 ? `each cell samples 1 of ${number(step)} pages` : "each cell is one page";
      this.setCaption(`${range(page, page + count)} of ${number(this.region.pages)} · ${scale}`);
      return;
    }
    const first = page + cell * step;
    const owner = { [UNTOUCHED]: "no known owner", [LOST]: "lost" }[owners[cell]] ?? `owned by node ${owners[cell]}, present on ${plural(copies[cell], "node")}`;
    this.setCaption(`${range(first, Math.min(first + step, page + count))} · from byte ${number(first * this.region.page_size)} · ${owner}`);
  }

  setCaption(text) {
    if (this.isSmall) this.canvas.title = text;
    else this.caption.textContent = text;
  }
}

const keyOf = (region) => `${view.cluster}/${region.region}`;

function arrange() {
  const filter = byId("filter").value;
  const regions = view.regions.filter((it) => it.use === "array" || filter || byId("all-regions").checked);
  const matches = regions.filter((it) => regionName(it).toLowerCase().includes(filter.toLowerCase()));
  const priority = (it) => regionName(it) === filter ? 0 : it.use === "array" ? 1 : 2;
  const shown = matches.sort((a, b) => priority(a) - priority(b)).slice(0, MAX_MAPS);
  for (const [key, map] of maps) {
    if (shown.some((it) => keyOf(it) === key)) continue;
    map.observer.disconnect();
    map.root.remove();
    maps.delete(key);
  }
  shown.forEach((region, index) => {
    if (!maps.has(keyOf(region))) maps.set(keyOf(region), new PageMap(region));
    const { root } = maps.get(keyOf(region)), present = byId("maps").children[index] ?? null;
    if (root !== present) byId("maps").insertBefore(root, present);
  });
  const more = matches.length - shown.length;
  byId("maps-note").textContent = more ? `${number(more)} more: use the filter to find them.` : shown.length ? "" : filter ? "No array matches." : "No arrays.";
}

export async function updateMaps(latest, isLive) {
  view = latest;
  const nodes = view.peers.filter((it) => !["dead", "left"].includes(it.state)).map((it) => chip(it.node, `node ${it.node}`));
  byId("legend").replaceChildren(...nodes, chip(UNTOUCHED, "untouched"), chip(LOST, "lost"), "faded: has copies · outlined: bouncing");
  arrange();
  for (const region of view.regions) maps.get(keyOf(region))?.label(region);
  if (isLive) await Promise.all([...maps.values()].filter((it) => it.visible).map((it) => it.load()));
}

export function showPage(region, page) {
  if (!maps.has(keyOf(region))) {
    byId("filter").value = regionName(region);
    arrange();
  }
  const map = maps.get(keyOf(region));
  map?.root.scrollIntoView({ block: "nearest" });
  map?.show(page, 2 * MIN_PAGES);
}

export const redrawMaps = () => maps.forEach((it) => it.draw());

byId("filter").oninput = byId("all-regions").onchange = arrange;
addEventListener("resize", redrawMaps);
