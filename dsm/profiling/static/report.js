// Fills report.html with the profile that it contains.

import { computingShare, finding, overview, percent, sourceLine, split, timeSpent, total, waited } from "./breakdown.js";
import { UNTOUCHED, button, byId, bytes, chip, element, number, plural, table } from "./elements.js";
import { arrayRow, soleUsers } from "./pictures.js";
import { meanTrack, rankTrack, timeAxis } from "./timeline.js";

const profile = JSON.parse(byId("profile").textContent);
const FIRST_FINDINGS = 5, FIRST_RANKS = 32, FIRST_LINES = 10, FIRST_ARRAYS = 12, MAX_LEGEND = 10, MINOR_SHARE = 0.05;

// Shows the first items of a list, and a button for the rest.  `render` turns items into elements.
function showList(id, list, count, render) {
  const { items, left_out } = list, rest = [];
  if (items.length > count) rest.push(button(`Show ${number(items.length - count)} more`, `Show more ${id}`, () => showList(id, list, Infinity, render)));
  else if (left_out) rest.push(`The report leaves out ${number(left_out)} more.`);
  byId(id).replaceChildren(...render(items.slice(0, count)), ...rest.map((it) => element("p.muted", it)));
}

function showRanks() {
  const { ranks, axis, seconds } = profile, direction = +byId("order").value;
  const items = [...ranks.items].sort((a, b) => direction * (computingShare(a.times.seconds) - computingShare(b.times.seconds)));
  const mean = items.length > 4 ? [meanTrack(items, seconds, axis)] : [];
  showList("ranks", { ...ranks, items }, FIRST_RANKS, (shown) => [timeAxis(axis), ...mean, ...shown.map((it) => rankTrack(it, axis))]);
}

function showLines() {
  const longest = Math.max(...profile.lines.items.map((it) => total(it.seconds)));
  const notable = profile.lines.items.filter((it) => total(it.seconds) >= longest / 50).length;
  showList("lines", profile.lines, Math.min(notable, FIRST_LINES), (shown) => table(shown, {
    Line: sourceLine,
    "": (it) => split(it.seconds, longest),
    "#Share": (it) => percent(total(it.seconds) / (total(profile.seconds) || 1)),
    "#Waiting": (it) => timeSpent(waited(it.seconds)),
    "#Computing": (it) => timeSpent(it.seconds.computing),
    "#Moved": (it) => it.moved_bytes ? bytes(it.moved_bytes) : "–",
  }, "", Infinity));
}

function showArrays() {
  const items = profile.arrays.items.filter((it) => it.name.toLowerCase().includes(byId("filter").value.toLowerCase()));
  const nodes = [...new Set(items.flatMap(soleUsers))].sort((a, b) => a - b);
  const more = nodes.length > MAX_LEGEND ? element("span.chip", `+${nodes.length - MAX_LEGEND}`) : "";
  byId("nodes").replaceChildren(...nodes.slice(0, MAX_LEGEND).map((it) => chip(it, `node ${it}`)), more, chip(UNTOUCHED, "unused"));
  showList("arrays", { ...profile.arrays, items }, FIRST_ARRAYS, (shown) => shown.length ? shown.map(arrayRow) : [element("p.muted", "No array matches.")]);
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");
prefersDark.onchange = () => document.documentElement.classList.toggle("dark", prefersDark.matches);
prefersDark.onchange();
byId("theme").onclick = () => document.documentElement.classList.toggle("dark");
Object.assign(byId("order"), { onchange: showRanks, hidden: profile.ranks.items.length <= 4 });
Object.assign(byId("filter"), { oninput: showArrays, hidden: profile.arrays.items.length <= FIRST_ARRAYS });

if (profile.program) document.title = `${profile.program} · ${document.title}`;
const facts = [profile.program, plural(profile.nodes, "node"), `started ${new Date(profile.axis.began * 1000).toLocaleString()}`];
if (profile.nodes) byId("identity").textContent = facts.filter(Boolean).join(" · ");
byId("overview").replaceChildren(...overview(profile));
const major = profile.findings.items.filter((it, index) => !index || it.share >= MINOR_SHARE).length;
showList("findings", profile.findings, Math.min(major, FIRST_FINDINGS), (shown) => shown.map(finding));
for (const [id, show] of Object.entries({ ranks: showRanks, lines: showLines, arrays: showArrays })) {
  byId(id).closest("section").hidden = !profile[id].items.length;
  show();
}
