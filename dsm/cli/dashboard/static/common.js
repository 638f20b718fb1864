// Elements, formats and requests.  Strings only ever become text nodes, so a name cannot inject markup.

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
const COLOURS = ["#4c8df6", "#f2a03d", "#2fb89a", "#a67df0", "#ee8fc0", "#9bc53d", "#56cbe8", "#b08560", "#e6d04a", "#5f66b8"];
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

const TONES = {
  running: "good", alive: "good", protected: "good",
  dead: "bad", lost: "bad", unreachable: "bad", disconnected: "bad",
  waiting: "muted", ended: "muted", left: "muted", paused: "muted",
};
export const pill = (state) => element(`span.pill.${TONES[state] ?? "warn"}`, state);

export const sum = (items, value) => items.reduce((total, item) => total + (value(item) ?? 0), 0);
export const number = new Intl.NumberFormat("en", { maximumFractionDigits: 0 }).format;
export const plural = (count, noun) => `${number(count)} ${noun}${count === 1 ? "" : "s"}`;
export const clock = (time) => new Date(time * 1000).toLocaleTimeString();
export const regionName = (it) => it.name ?? `${it.heap ?? ""} ${it.use} ${it.region}`.trim();

export function bytes(count) {
  const power = Math.min(4, Math.floor(Math.log2(Math.max(1, count)) / 10));
  const value = count / 1024 ** power;
  return `${+value.toFixed(power && value < 100 ? 1 : 0)} ${["B", "KiB", "MiB", "GiB", "TiB"][power]}`;
}

export function duration(seconds) {
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  return seconds < 7200 ? `${number(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

export async function request(path, options = { signal: AbortSignal.timeout(30000) }) {
  const response = await fetch(path, options);
  const body = await response.json();
  if (!response.ok) throw new Error(body.message);
  return body;
}
