// Renders the nodes, grouped by zone, with their state and available actions.

import { actionButton } from "./actions.js";
import { $, button, element, show } from "./elements.js";
import { CERTIFICATES, isDue } from "./maintenance.js";
import { capitalize, count, formatExpiry, formatDuration, size } from "./format.js";

// With more nodes than this, the cards start collapsed.
const MAX_EXPANDED = 6;

const STATE_LABELS = {
  draining: "drained until you undrain it",
  restarting: "drained until it is restarted",
  leaving: "leaving",
};
const ACTIONS_BY_STATE = {
  invited: ["remove"],
  active: ["drain", "remove"],
  draining: ["undrain", "remove"],
  restarting: ["undrain", "remove"],
  leaving: ["undrain", "remove"],
};

// Returns a node's severity and a short description of its state.
function describe({ state, liveness, ready, reason, silent_ms }, { groups }) {
  if (state === "invited") return ["info", "invited, has not joined yet"];
  const silent = silent_ms === null ? "never seen" : `no heartbeat for ${formatDuration(silent_ms / 1000)}`;
  if (liveness !== "live") return [liveness === "gone" ? "critical" : "warning", `down: ${silent}`];
  if (STATE_LABELS[state]) return ["info", STATE_LABELS[state]];
  // A node without a quorum still reports itself as ready for a short time.
  if (groups.every(({ leader }) => leader === null)) return ["warning", "running, waiting for a quorum"];
  return ready ? ["healthy", "ready"] : ["warning", reason];
}

// Returns the largest number of entries by which one of the node's voters lags.
function lagOf({ id }, { groups }) {
  const replicas = groups.flatMap(({ followers }) => followers.filter(({ replica }) => replica.node === id));
  return Math.max(0, ...replicas.map(({ behind_entries }) => behind_entries ?? 0));
}

function renderDetails(node, lag, newest, now) {
  const details = element("dl");
  const add = (name, value, needsAttention) => {
    if (value)
      details.append(element("div", "", needsAttention ? "attention" : "", element("dt", name), element("dd", value)));
  };
  add("Address", node.address);
  add("Free disk", node.disk_free_bytes !== null && size(node.disk_free_bytes));
  add("Log", node.log_bytes !== null && size(node.log_bytes));
  const isOld = node.version && node.version !== newest;
  add("Version", node.version && (isOld ? `${node.version}, others have ${newest}` : node.version), isOld);
  add("Lag", lag ? `up to ${count(lag, "entry", "entries")}` : node.ready && "none");
  for (const cert of node.certificates) {
    add(capitalize(CERTIFICATES[cert.kind].name), formatExpiry(cert.end, now), isDue(cert, now));
  }
  return details;
}

function render(node, status, newest, now, highlight) {
  const [severity, stateText] = describe(node, status);
  const title = element("b", `Node ${node.id}`);
  const summary = element("summary", "", "", title, element("span", stateText, "state"));
  summary.append(element("small", `leads ${node.leads} of ${count(node.holds, "group")}`));
  // A node that is down leads no groups, so it cannot be drained.
  const types = ACTIONS_BY_STATE[node.state].filter((type) => type !== "drain" || node.liveness === "live");
  const buttons = element("p", "", "actions", ...types.map((type) => actionButton({ type, node: node.id }, status)));
  if (node.leads) buttons.append(button("Show shards", () => highlight(node.id)));
  const card = element("details", "", "node", summary, renderDetails(node, lagOf(node, status), newest, now), buttons);
  card.id = `node-${node.id}`;
  card.dataset.severity = severity;
  card.open = status.nodes.length <= MAX_EXPANDED;
  return card;
}

// `highlight` marks the groups that a node leads on the shard map.
export function showNodes(status, now, highlight) {
  const { nodes } = status;
  const versions = nodes.map(({ version }) => version).filter(Boolean);
  const newest = versions.sort((a, b) => a.localeCompare(b, "en", { numeric: true })).at(-1);
  const zones = Map.groupBy(nodes, ({ zone }) => zone);
  const rendered = [...zones]
    .sort(([a], [b]) => a.localeCompare(b))
    .map(([zone, members]) => {
      const cards = element(
        "div",
        "",
        nodes.length > MAX_EXPANDED ? "many nodes" : "nodes",
        ...members.map((node) => render(node, status, newest, now, highlight)),
      );
      const section = element("div", "", "", cards);
      section.id = `zone-${zone}`;
      if (zones.size > 1 || zone) section.prepend(element("h3", zone ? `Zone ${zone}` : "No zone"));
      return section;
    });
  show($("#nodes > div"), ...rendered);
}
