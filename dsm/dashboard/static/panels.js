// The totals and tables.  Each panel turns an overview of the cluster into the contents of one element.

import { computingShare, finding, overview, percent, rankName, sourceLine, split, total } from "./breakdown.js";
import { clock, duration, pill, regionName } from "./common.js";
import { button, byId, bytes, chip, clipped, colour, element, number, plural, sum, table } from "./elements.js";
import { isBouncingHarmless, pageWaitShare, showPage } from "./maps.js";

const HISTORY = 60, MAX_LINKS = 6, MAX_FINDINGS = 3, MAX_LINES = 5, MAX_RANKS = 1024;
let history = [], showsHarmless = false;

function trend(values, stroke, top = Math.max(...values)) {
  const width = 180, height = 44;
  const canvas = Object.assign(element("canvas.trend"), { width, height });
  const context = Object.assign(canvas.getContext("2d"), { strokeStyle: stroke, fillStyle: stroke, lineWidth: 3, lineJoin: "round" });
  if (values.length < 2) return canvas;
  values.forEach((value, index) => context.lineTo(index / (values.length - 1) * width, height - 2 - value / (top || 1) * (height - 4)));
  context.stroke();
  context.lineTo(width, height);
  context.lineTo(0, height);
  context.globalAlpha = 0.15;
  context.fill();
  return canvas;
}

const faults = (peer) => (peer?.rates.faults_read ?? 0) + (peer?.rates.faults_write ?? 0);
const hasRates = (peer) => Object.keys(peer.rates).length > 0;
const UNKNOWN = "–";
const chips = (nodes) => nodes.map((node) => chip(node));
const parties = (list) => list.map((it) => chip(it.node, `rank ${it.rank ?? "?"} (${duration(it.since_s)})`));

function sources(lines) {
  if (!lines.length) return element("span.muted", "No Python line is known.");
  return [...groups(lines, (it) => `${it.file}:${it.line}`)].map(([title, same]) => {
    const place = element("span.muted", `${title.split("/").at(-1)} ${same.some((it) => it.write) ? "writes" : "reads"} `);
    return Object.assign(element("div", place, element("code", same[0].text)), { title });
  });
}

function groups(items, keyOf) {
  const found = new Map();
  for (const item of items) found.set(keyOf(item), [...found.get(keyOf(item)) ?? [], item]);
  return found;
}

const PANELS = {
  findings({ profile, peers }) {
    if (!profile) return [element("p.muted", peers.some((it) => it.workers.length) ? "Measuring…" : "No rank is running.")];
    return [...overview(profile), ...profile.findings.slice(0, MAX_FINDINGS).map(finding)];
  },

  ranks: ({ profile }) => table(profile?.ranks ?? [], {
    Rank: (it) => rankName(it.rank),
    Node: (it) => chip(it.node),
    Host: (it) => clipped("span.host", it.host),
    ...profile?.ranks.some((it) => it.step !== null) && { "#Step": (it) => it.step === null ? "" : number(it.step) },
    Time: (it) => split(it.seconds),
    "#Computing": (it) => percent(computingShare(it.seconds)),
  }, "", MAX_RANKS),

  lines: ({ profile }) => table(profile?.lines.slice(0, MAX_LINES) ?? [], {
    Line: sourceLine,
    Time: (it) => split(it.seconds, total(profile.seconds)),
    "#Share": (it) => percent(total(it.seconds) / total(profile.seconds)),
  }),

  totals(view) {
    const tile = (title, value, format, isKnown = () => true) => {
      const values = history.filter((it) => it.peers.some(isKnown)).map((it) => sum(it.peers, value));
      const text = view.peers.some(isKnown) ? format(sum(view.peers, value)) : UNKNOWN;
      return element("section", element("div.muted", title), element("div.bar", element("strong.grow", text), trend(values, colour(0))));
    };
    const expected = view.peers.filter((it) => it.state !== "left" || view.state === "ended").length;
    return [
      tile("Nodes alive", (it) => ["alive", "draining"].includes(it.state), (count) => `${count} of ${expected}`),
      tile("Workers", (it) => it.workers.length, number),
      tile("Faults per second", faults, number, hasRates),
      tile("Traffic per second", (it) => it.rates.message_bytes_out, bytes, hasRates),
      tile("Memory in use", (it) => it.memory_bytes, bytes),
    ];
  },

  peers(view) {
    const top = Math.max(...history.flatMap((it) => it.peers.map(faults)));
    return table(view.peers, {
      Node: (it) => [chip(it.node, it.is_leader ? `${it.node} coordinator` : it.node), clipped("div.host.muted", it.host, `${it.host} ${it.address} pid ${it.pid}`)],
      State: (it) => pill(it.state),
      "#Workers": (it) => it.workers.length,
      "#Faults/s": (it) => hasRates(it) ? number(faults(it)) : UNKNOWN,
      "": (it) => trend(history.map((past) => faults(past.peers.find((peer) => peer.node === it.node))), colour(it.node), top),
      "#Memory": (it) => [bytes(it.memory_bytes), it.memory_limit_bytes ? element("div.muted", `of ${bytes(it.memory_limit_bytes)}`) : ""],
    });
  },

  companies: (view) => table(view.replicas ? view.companies : [], {
    Company: (it) => it.company,
    State: (it) => pill(it.state),
    Leader: (it) => it.leader === null ? "none" : chip(it.leader),
    Backups: (it) => [chips(it.backups), it.filling.map((node) => chip(node, `${node} (filling)`))],
    "#Term": (it) => it.term,
  }),

  bouncing(view) {
    const regions = new Map(view.regions.map((it) => [it.region, it]));
    const rows = groups(view.bouncing.filter((it) => regions.has(it.region)), (it) => it.region);
    const link = (it) => button(String(it.page), `Show page ${it.page}`, () => showPage(regions.get(it.region), it.page), "button.link");
    const list = table([...rows.values()], {
      Array: (pages) => regionName(regions.get(pages[0].region)),
      Pages: (pages) => [pages.slice(0, MAX_LINKS).map(link), pages.length > MAX_LINKS ? `+${pages.length - MAX_LINKS}` : ""],
      Nodes: (pages) => chips([...new Set(pages.flatMap((it) => it.nodes))].sort((a, b) => a - b)),
      "#Pages requested/s": (pages) => number(Math.ceil(sum(pages, (it) => it.faults_per_s))),
      Source: (pages) => sources(pages.flatMap((it) => it.lines)),
    }, "No page is bouncing between nodes.");
    if (!rows.size || !isBouncingHarmless(view)) return list;
    const summary = element("summary.muted", `Harmless: the worst-affected rank waits for pages ${percent(pageWaitShare(view.profile))} of the time.`);
    summary.onclick = () => { showsHarmless = !showsHarmless; };
    return [Object.assign(element("details", summary, list), { open: showsHarmless })];
  },

  locks(view) {
    // A short list keeps its order, so that rows do not jump.
    const activity = (it) => view.locks.length > 10 ? 2 * it.waiters.length + it.holders.length : 0;
    const detail = (it) => ({ barrier: ` of ${it.value}`, atomic: ` = ${it.value}`, semaphore: `, ${it.value} free`, event: it.value ? ", set" : "" })[it.kind] ?? "";
    return table([...view.locks].sort((a, b) => activity(b) - activity(a)), {
      Name: (it) => [it.name, element("div.muted", it.kind, detail(it)), it.damaged ? pill(it.kind === "barrier" ? "broken" : "owner died") : ""],
      "Held by": (it) => parties(it.holders),
      Waiting: (it) => parties(it.waiters),
    }, "No locks or barriers.");
  },

  heaps: (view) => table(view.heaps, {
    Heap: (it) => it.name,
    Kind: (it) => it.kind,
    "#Live": (it) => plural(it.blocks, "block"),
    "#Used": (it) => bytes(it.used_bytes),
    "#Managed": (it) => bytes(it.managed_bytes),
  }),

  leases: (view) => table(view.leases, {
    Lease: (it) => element("code", it.id),
    Node: (it) => chip(it.taken_on),
    "#Size": (it) => bytes(it.nbytes),
    "#Ends in": (it) => duration(it.expires_in_s),
  }),

  pools: (view) => table(view.pools, {
    Pool: (it) => it.name,
    "#Objects": (it) => number(it.objects),
    "#Allocated": (it) => bytes(it.allocated),
    "#Peak": (it) => bytes(it.peak),
  }),

  types: (view) => table(view.types, {
    Type: (it) => it.tag || "untagged",
    Registered: (it) => it.registered ? "yes" : "no",
    "#Objects": (it) => number(it.objects),
    "#Size": (it) => bytes(it.nbytes),
  }),

  events: (view) => table([...view.events].reverse(), { Time: (it) => clock(it.time), Event: (it) => it.text }),
};

const FOCUSABLE = "button, summary";
const identity = (it) => `${it.tagName} ${it.title}`;

// Replaces a panel's contents, and returns the keyboard's focus to the same control, or else to the panel.
function refill(root, children) {
  const focused = root.contains(document.activeElement) && identity(document.activeElement);
  root.replaceChildren(...children);
  if (!focused || document.activeElement === root) return;
  const same = [...root.querySelectorAll(FOCUSABLE)].find((it) => identity(it) === focused);
  (same ?? Object.assign(root, { tabIndex: -1 })).focus({ preventScroll: true });
}

export function updatePanels(view) {
  const { cluster, time, peers, state } = view, last = history.at(-1);
  const isSameJob = last?.cluster === cluster && last.state === state;
  const isNew = !isSameJob || last.time !== time;
  if (isNew) history = [...history.filter((it) => it.cluster === cluster), { cluster, time, peers, state }].slice(-HISTORY);
  const selection = getSelection();
  for (const [id, panel] of Object.entries(PANELS)) {
    const root = byId(id);
    if (!isNew && !root.classList.contains("held")) continue;
    // An update would end the selection.  The panel then shows that its figures are old.
    const isHeld = isSameJob && !selection.isCollapsed && root.contains(selection.anchorNode);
    if (!root.classList.toggle("held", isHeld)) refill(root, panel(view));
  }
}
