// Elements and formats of the report and the dashboard.
// Strings only ever become text nodes, so a name cannot inject markup.

export const byId = (id) => document.getElementById(id);

export function element(description, ...children) {
  const [tag, ...classes] = description.split(".");
  const made = document.createElement(tag);
  made.classList.add(...classes);
  made.append(...children.flat(Infinity));
  return made;
}

export function button(text, title, onclick, description = "button") {
  return Object.assign(element(description, text), { title, ariaLabel: title, onclick });
}

// Red is reserved for lost pages.
const COLOURS = ["#4c8df6", "#f2a03d", "#2fb89a", "#74409c", "#ee8fc0", "#9bc53d", "#56cbe8", "#b08560", "#e6d04a", "#5f66b8"];
export const UNTOUCHED = -1, LOST = -2;

export function colour(node) {
  if (node < 0) return node === LOST ? "#e0263c" : "#8592a62e";
  return COLOURS[node] ?? `hsl(${30 + (node * 111) % 290} 50% ${42 + (node % 3) * 12}%)`;
}

export function chip(node, text = node) {
  const swatch = element("i");
  swatch.style.background = colour(node);
  return element("span.chip", swatch, text);
}

export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
export const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 }).format;
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** power;
  return `${+value.toFixed(power && value < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function svg(tag, attributes, ...children) {
  const made = document.createElementNS("http://www.w3.org/2000/svg", tag);
  for (const [name, value] of Object.entries(attributes)) made.setAttribute(name, value);
  made.append(...children.flat(Infinity));
  return made;
}

// One line of text, which ends in an ellipsis if it is too long.
export const clipped = (description, text, title = text) => Object.assign(element(`${description}.clipped`, text), { title });

// The same for a name that may end in the number of a source line, which is never cut.
export function placed(description, text, title = text) {
  const [, name, line] = /^(.*)(:\d+(?: #\d+)?\)?)$/s.exec(text) ?? [];
  if (!line) return clipped(description, text, title);
  return Object.assign(element(`${description}.place`, element("span.clipped", name), element("span.line", line)), { title });
}

// `columns` maps headings to functions of a row.  A heading that starts with # marks a column of numbers.
export function table(rows, columns, empty, maxRows = 100) {
  if (!rows.length) return empty ? [element("p.muted", empty)] : [];
  const line = (tag, content) => element("tr", Object.keys(columns).map((it) => element(it[0] === "#" ? `${tag}.number` : tag, content(it))));
  const lines = rows.slice(0, maxRows).map((row) => line("td", (heading) => columns[heading](row)));
  const more = rows.length > maxRows ? element("p.muted", `${number(rows.length - maxRows)} more are in the JSON.`) : "";
  return [element("table", line("th", (heading) => heading.replace("#", "")), lines), more];
}
