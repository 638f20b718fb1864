// The parts of a summary (dsm/profiling/model.py) that both the report and the dashboard show.

import { bytes, clipped, element, number, placed, sum } from "./elements.js";

export const ACTIVITY_LABELS = {
  computing: "computing",
  pages: "waiting for pages",
  barriers: "at barriers",
  objects: "at locks and other objects",
  memory: "at the memory limit",
  checkpoints: "in checkpoints and files",
  idle: "idle during serial lines",
};
export const ACTIVITIES = Object.keys(ACTIVITY_LABELS);
const MAX_TARGETS = 4;

export const total = (seconds) => sum(ACTIVITIES, (it) => seconds[it]);
export const waited = (seconds) => sum(ACTIVITIES.slice(1), (it) => seconds[it]);
export const computingShare = (seconds) => seconds.computing / (total(seconds) || 1);
export const percent = (share) => share > 0 && share < 0.005 ? "<1 %" : `${number(100 * share || 0)} %`;
export const rankName = (rank) => rank < 0 ? "others" : `rank ${rank}`;
const usedActivities = (seconds) => ACTIVITIES.filter((it) => seconds[it] > 0);

export function timeSpent(seconds) {
  if (seconds < 0.0005) return seconds > 0 ? "<1 ms" : "–";
  if (seconds < 0.9995) return `${number(seconds * 1000)} ms`;
  return `${seconds < 100 ? seconds.toPrecision(3) : number(seconds)} s`;
}

function swatchOf(activity, width = "") {
  const made = element("i");
  Object.assign(made.style, { background: `var(--${activity})`, width });
  return made;
}

export const legend = (seconds, whole = total(seconds)) => usedActivities(seconds).map(
  (it) => element("span.chip", swatchOf(it), `${percent(seconds[it] / whole)} ${ACTIVITY_LABELS[it]}`),
);

// A bar with a segment for each activity.  Its full width stands for `whole` seconds.
export function split(seconds, whole = total(seconds)) {
  const used = usedActivities(seconds);
  const title = used.map((it) => `${timeSpent(seconds[it])} ${ACTIVITY_LABELS[it]}`).join("\n");
  const segments = used.map((it) => swatchOf(it, `${100 * seconds[it] / whole}%`));
  return Object.assign(element("div.split", segments), { title, role: "img" });
}

export function sourceLine({ file, line, text }) {
  if (!file) return element("div.source.muted", "No Python line is known.");
  return element("div.source", placed("span.muted", `${file.split("/").at(-1)}:${line}`, `${file}:${line}`), clipped("code", text));
}

export function finding(it) {
  const targets = it.targets.filter(Boolean).slice(0, MAX_TARGETS).map((name) => placed("code.pill", name));
  const more = it.targets.length > MAX_TARGETS ? `+${it.targets.length - MAX_TARGETS}` : "";
  const induced = it.induced_s > it.seconds / 20 ? `includes ${timeSpent(it.induced_s)} that other ranks lost at barriers` : "";
  const facts = [it.moved_bytes && `${bytes(it.moved_bytes)} moved`, it.own_share && `waits for ${percent(it.own_share)} of its own time`, induced];
  return element(
    "article.finding",
    element("div.number", element("div.share", percent(it.share)), Object.assign(element("div.muted", timeSpent(it.seconds)), { title: "Summed over all ranks" })),
    element(
      "div",
      element("div.bar", element("h3", it.cause), targets, element("span.grow", more), element("span.muted", facts.filter(Boolean).join(" · "))),
      sourceLine(it),
      element("p.explanation", it.explanation),
      it.remedy && element("p", element("strong.good", "Try: "), it.remedy),
    ),
  );
}

export const overview = ({ headline, seconds, notes }) => [
  element("h2.headline", headline),
  split(seconds),
  element("div.bar.muted", legend(seconds)),
  ...notes.map((it) => element("p.note", it)),
];
