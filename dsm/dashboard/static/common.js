// The formats and requests that only the dashboard needs.

import { element, number } from "./elements.js";

const TONES = {
  running: "good", alive: "good", protected: "good",
  dead: "bad", lost: "bad", unreachable: "bad", disconnected: "bad", refused: "bad", stalled: "bad", failed: "bad",
  waiting: "muted", ended: "muted", left: "muted", paused: "muted",
};
export const pill = (state) => element(`span.pill.${TONES[state] ?? "warn"}`, state);

export const clock = (time) => new Date(time * 1000).toLocaleTimeString();
export const regionName = (it) => it.name ?? (it.created_at ? `array from ${it.created_at}` : `${it.heap ?? ""} ${it.use} ${it.region}`.trim());

export function duration(seconds) {
  if (seconds < 1) return `${number(seconds * 1000)} ms`;
  if (seconds < 120) return `${number(seconds)} s`;
  return seconds < 7200 ? `${number(seconds / 60)} min` : `${(seconds / 3600).toFixed(1)} h`;
}

// A cookie would also go to other users' servers on this host, so the token stays in the page's address.
const token = new URLSearchParams(location.search).get("token") ?? "";

export async function request(path, options = { signal: AbortSignal.timeout(30000) }) {
  const response = await fetch(path, { headers: { Authorization: `Bearer ${token}` }, ...options });
  const body = await response.json();
  if (!response.ok) throw Object.assign(new Error(body.message), { status: response.status });
  return body;
}
