// The dialog for administrative requests.  The secret stays in its input field until the page is closed.

import { regionName, request } from "./common.js";
import { byId, bytes, element } from "./elements.js";

const ACTIONS = {
  move_homes: ["Move homes", "Makes a node the home of pages of an array with release consistency.", ["region", "node", "page", "count"]],
  add_backup: ["Add a backup", "Gives a company one more backup.", ["company", "node"]],
  remove_backup: ["Remove a backup", "If the company needs a replacement, another node is filled first.", ["company", "node"]],
  end_lease: ["End a lease", "Frees the lease's memory. Its contents are lost.", ["id"]],
  drain: ["Drain a node", "Hands the node's data to other nodes and shuts it down. The node must have no workers.", ["node"]],
};

const choice = (items, option) => Object.assign(element("select", items.map((it) => new Option(...option(it)))), { required: true });
const optional = (placeholder) => Object.assign(element("input"), { type: "number", min: 0, placeholder });

const FIELDS = {
  node: (view) => ["Node", choice(view.peers.filter((it) => ["alive", "draining"].includes(it.state)), (it) => [`${it.node} (${it.address || "local"})`, it.node])],
  company: (view) => ["Company", choice(view.companies, (it) => [`${it.company} (leader ${it.leader ?? "lost"}, backups ${it.backups.join(", ") || "none"})`, it.company])],
  region: (view) => ["Array", choice(view.regions.filter((it) => it.consistency === "release"), (it) => [regionName(it), it.region])],
  id: (view) => ["Lease", choice(view.leases, (it) => [`${it.id} (${bytes(it.nbytes)})`, it.id])],
  page: () => ["First page", optional("0")],
  count: () => ["Pages", optional("all")],
};

const report = (className, textContent) => Object.assign(byId("result"), { className, textContent });

function showFields(view) {
  const [title, help, names] = ACTIONS[byId("action").value];
  byId("send").textContent = title;
  byId("action-help").textContent = help;
  byId("fields").replaceChildren(...names.map((name) => {
    const [label, input] = FIELDS[name](view);
    return element("label", label, Object.assign(input, { name }));
  }));
  report("bad", isSecureContext ? "" : "This connection would expose the secret. Open the dashboard through an SSH tunnel or HTTPS.");
}

async function send(event) {
  event.preventDefault();
  const fields = [...new FormData(event.target)].filter(([, value]) => value !== "");
  const body = JSON.stringify(Object.fromEntries(fields.map(([name, value]) => [name, name === "id" ? value : Number(value)])));
  const secret = String.fromCharCode(...new TextEncoder().encode(byId("secret").value.trim())); // a header consists of bytes
  const headers = { Authorization: `Bearer ${secret}`, "Content-Type": "application/json" };
  byId("send").disabled = true;
  report("muted", "Working…");
  try {
    report("good", (await request(`api/admin/${byId("action").value}`, { method: "POST", headers, body })).message);
  } catch (error) {
    report("bad", error.message);
  }
  byId("send").disabled = false;
}

export function setUpAdministration(currentView) {
  byId("action").append(...Object.entries(ACTIONS).map(([name, [title]]) => new Option(title, name)));
  byId("action").onchange = () => showFields(currentView());
  byId("administer").onclick = () => {
    showFields(currentView());
    byId("admin").showModal();
  };
  byId("close").onclick = () => byId("admin").close();
  byId("admin").onsubmit = send;
  byId("secret").disabled = byId("send").disabled = !isSecureContext;
}
