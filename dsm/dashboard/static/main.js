// Polls the server while the page is visible, and shows the state of the cluster.

import { setUpAdministration } from "./admin.js";
import { clock, duration, pill, request } from "./common.js";
import { byId, element, plural } from "./elements.js";
import { redrawMaps, updateMaps } from "./maps.js";
import { updatePanels } from "./panels.js";

// An update may come this many seconds late before its figures count as old.
const GRACE_S = 3;
let view, state = "waiting", isPaused = false, stallTimer;

const isLive = (state) => state === "running" || state === "degraded";
const lastSeen = () => view?.time ? ` This is its state at ${clock(view.time)}.` : "";

const NOTICES = {
  waiting: () => ["Waiting for a cluster. Start a job on this machine, for example with: dsm run -n 4 --nodes 2 program.py"],
  ended: () => [`${view.outcome ? `The job has ended. ${view.outcome}` : "The job has ended, or has no node left on this machine."}${lastSeen()}`],
  stalled: () => [`No update has arrived. The connection or a node is slow.${lastSeen()}`],
  unreachable: () => [`The cluster's nodes on this machine do not answer.${lastSeen()}`],
  disconnected: () => [`Cannot see the cluster, because dsm dashboard does not answer.${lastSeen()}`],
  refused: () => [`The dashboard has a new token. Open the address that dsm dashboard has printed.${lastSeen()}`],
  running() {
    const dead = view.peers.filter((it) => it.state === "dead").map((it) => `node ${it.node}`);
    return dead.length ? [`Lost ${dead.join(", ")}. Backups have taken over, and all companies are protected again.`] : [];
  },
  degraded() {
    const list = (text, items, state, key) => {
      const found = items.filter((it) => it.state === state).map((it) => `${key} ${it[key]}`);
      return found.length ? [`${text} ${found.join(", ")}.`] : [];
    };
    return [[
      ...list("Lost", view.peers, "dead", "node"),
      ...list("No answer from", view.peers, "silent", "node"),
      ...list("Lost the data of", view.companies, "lost", "company"),
      ...list("Filling a new backup for", view.companies, "filling", "company"),
      ...list("Too few backups for", view.companies, "exposed", "company"),
    ].join(" ")];
  },
};

function showState(latest = state) {
  state = latest;
  const shown = state === "ended" && view.has_failed ? "failed" : isPaused && isLive(state) ? "paused" : state;
  document.title = ["dsm", view?.program, shown].filter(Boolean).join(" · ");
  if (document.body.dataset.state !== shown || !byId("state").firstChild) byId("state").replaceChildren(pill(shown));
  document.body.dataset.state = shown;
  document.body.classList.toggle("stale", !isLive(shown));
  byId("administer").disabled = !isLive(shown);
  const position = isLive(shown) && view.position ? `Running the ${view.position}` : "";
  if (byId("position").textContent !== position) byId("position").textContent = position;
  const notices = [...NOTICES[state]?.() ?? [], ...view?.diagnosis.slice(0, 4) ?? []];
  if (shown === "paused") notices.unshift(`The page is paused.${lastSeen()}`);
  if (view?.left_out) notices.push(`The lists leave out ${plural(view.left_out, "item")}.`);
  if (byId("notice").textContent !== notices.join("")) byId("notice").replaceChildren(...notices.map((it) => element("p", it)));
}

function expectUpdate() {
  clearTimeout(stallTimer);
  stallTimer = setTimeout(() => !isPaused && isLive(state) && showState("stalled"), 1000 * ((view?.interval_s ?? 1) + GRACE_S));
}

async function update() {
  let failure = "disconnected";
  const latest = await request("api/cluster").catch((error) => {
    if (error.status === 401) failure = "refused";
  });
  if (isPaused) return;
  view = latest ?? view;
  showState(latest?.state ?? failure);
  expectUpdate();
  if (!latest?.cluster) return;
  const identity = [view.program, `cluster ${view.cluster.slice(0, 12)}`, `epoch ${view.term}`, `up ${duration(view.uptime_s)}`];
  byId("identity").textContent = identity.filter(Boolean).join(" · ");
  updatePanels(view);
  await updateMaps(view, isLive(view.state));
}

async function poll() {
  try {
    if (!document.hidden && !isPaused) await update();
  } finally {
    setTimeout(poll, 1000 * (view?.interval_s ?? 1));
  }
}

const prefersDark = matchMedia("(prefers-color-scheme: dark)");

function applyTheme() {
  const chosen = localStorage.getItem("theme");
  document.documentElement.classList.toggle("dark", chosen ? chosen === "dark" : prefersDark.matches);
  redrawMaps();
}

prefersDark.onchange = applyTheme;
byId("theme").onclick = () => {
  localStorage.setItem("theme", document.documentElement.classList.contains("dark") ? "light" : "dark");
  applyTheme();
};
byId("pause").onclick = () => {
  isPaused = !isPaused;
  byId("pause").textContent = isPaused ? "Resume" : "Pause";
  if (isPaused) return showState();
  expectUpdate();
  update();
};
for (const link of document.querySelectorAll("header a")) link.search = location.search;
setUpAdministration(() => view);
applyTheme();
poll();
