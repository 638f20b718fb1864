// The report's timeline.  A rank has a series of percentages for each activity, and they are drawn stacked.

import { ACTIVITIES, computingShare, legend, percent, rankName, split } from "./breakdown.js";
import { byId, clipped, element, number, sum, svg } from "./elements.js";

const MAX_TICKS = 7;

// Shows the elements that `describe` returns for a pointer event, next to the pointer.
export function withTooltip(target, describe) {
  const tip = byId("tooltip");
  target.onpointerleave = () => tip.replaceChildren();
  target.onpointermove = (event) => {
    tip.replaceChildren(...describe(event));
    const { clientX: x, clientY: y } = event, { offsetWidth: width, offsetHeight: height } = tip;
    tip.style.left = `${Math.max(0, x + width + 32 < innerWidth ? x + 14 : x - width - 14)}px`;
    tip.style.top = `${y + height + 16 < innerHeight ? y + 14 : y - height - 14}px`;
  };
  return target;
}

function stackedChart(title, series, { bins, bin_s }) {
  const tops = Array(bins).fill(100);
  const layers = series.flatMap((values, activity) => {
    const steps = values.map((value, bin) => `V${tops[bin] -= value}h1`).join("");
    return values.some(Boolean) ? svg("path", { d: `M0 100${steps}V100z`, fill: `var(--${ACTIVITIES[activity]})` }) : [];
  });
  const chart = svg("svg", { viewBox: `0 0 ${bins} 100`, preserveAspectRatio: "none", role: "img", "aria-label": title }, layers.reverse());
  const time = (bin) => (bin * bin_s).toFixed(Math.max(0, Math.ceil(-Math.log10(bin_s))));
  return withTooltip(chart, ({ clientX }) => {
    const { left, width } = chart.getBoundingClientRect();
    const bin = Math.max(0, Math.min(bins - 1, Math.floor((clientX - left) / width * bins)));
    const shares = legend(Object.fromEntries(series.map((values, activity) => [ACTIVITIES[activity], values[bin]])), 100);
    return [element("strong", title), element("span.muted", `${time(bin)}–${time(bin + 1)} s`), ...shares.length ? shares : ["not running"]];
  });
}

export function timeAxis({ bins, bin_s }) {
  const [unit, name] = [[3600, "h"], [60, "min"], [1, "s"]].find(([seconds]) => bins * bin_s >= 5 * seconds) ?? [1, "s"];
  const length = bins * bin_s / unit, power = 10 ** Math.floor(Math.log10(length / MAX_TICKS));
  const step = power * [1, 2, 5, 10, 20].find((factor) => length / (factor * power) <= MAX_TICKS);
  const ticks = Array.from({ length: Math.ceil(0.96 * length / step) }, (_, index) => {
    const tick = element("span", `${+(index * step).toPrecision(3)} ${name}`);
    tick.style.left = `${100 * index * step / length}%`;
    return tick;
  });
  return element("div.track.muted", element("span"), element("span"), element("div.axis", ticks), element("span.number.totals", "Computing"));
}

const track = (name, place, chart, seconds) => element(
  "div.track", element("strong", name), clipped("span.muted", place), chart, split(seconds), element("span.number", percent(computingShare(seconds))),
);

export function rankTrack({ times: { rank, node, host, step, seconds }, series }, axis) {
  const title = `${rankName(rank)} on node ${node}${step === null ? "" : `, last step ${number(step)}`}`;
  return track(rankName(rank), `node ${node} · ${host}`, stackedChart(title, series, axis), seconds);
}

export function meanTrack(ranks, seconds, axis) {
  const mean = (activity, bin) => sum(ranks, (it) => it.series[activity]?.[bin]) / ranks.length;
  const series = ACTIVITIES.map((_, activity) => Array.from({ length: axis.bins }, (_, bin) => mean(activity, bin)));
  return element("div.mean", track("all ranks", "", stackedChart("all ranks", series, axis), seconds));
}
