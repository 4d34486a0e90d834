// The nodes by zone: how each does, and what can be done with it.

import { actButton } from "./actions.js";
import { $, button, element, show } from "./elements.js";
import { CERTIFICATES, isDue } from "./upkeep.js";
import { begin, count, ending, lasting, size } from "./words.js";

// Up to so many are shown with all that is known of them, the others once they are opened.
const UNFOLDED_MAX = 6;

const STATES = {
  draining: "drained until you end it",
  restarting: "drained until it is restarted",
  leaving: "leaving",
};
const ACTS = {
  invited: ["remove"],
  active: ["drain", "remove"],
  draining: ["undrain", "remove"],
  restarting: ["undrain", "remove"],
  leaving: ["undrain", "remove"],
};

// In which colour it stands, and how it does in words.
function describe({ state, liveness, ready, reason, silent_ms }, { groups }) {
  if (state === "invited") return ["work", "invited, has not joined yet"];
  const silent = silent_ms === null ? "was never heard" : `silent for ${lasting(silent_ms / 1000)}`;
  if (liveness !== "live") return [liveness === "gone" ? "ill" : "watch", `away: ${silent}`];
  if (STATES[state]) return ["work", STATES[state]];
  // Such a node calls itself ready for a while.
  if (groups.every(({ leader }) => leader === null)) return ["watch", "is there, and waits for others"];
  return ready ? ["well", "serves clients"] : ["watch", reason];
}

// The most entries that one of a node's voters lacks.
function lagOf({ id }, { groups }) {
  const own = groups.flatMap(({ followers }) => followers.filter(({ replica }) => replica.node === id));
  return Math.max(0, ...own.map(({ behind_entries }) => behind_entries ?? 0));
}

function drawFacts(node, lag, newest, now) {
  const facts = element("dl");
  const add = (name, value, isOdd) => {
    if (value) facts.append(element("div", "", isOdd ? "odd" : "", element("dt", name), element("dd", value)));
  };
  add("Address", node.address);
  add("Free disk", node.disk_free_bytes !== null && size(node.disk_free_bytes));
  add("Log", node.log_bytes !== null && size(node.log_bytes));
  const isOld = node.version && node.version !== newest;
  add("Version", node.version && (isOld ? `${node.version}, others have ${newest}` : node.version), isOld);
  add("Lag", lag ? `up to ${count(lag, "entry", "entries")}` : node.ready && "none");
  for (const one of node.certificates) {
    add(begin(CERTIFICATES[one.kind].name), ending(one.end, now), isDue(one, now));
  }
  return facts;
}

function draw(node, status, newest, now, mark) {
  const [mood, how] = describe(node, status);
  const title = element("b", `Node ${node.id}`);
  const summary = element("summary", "", "", title, element("span", how, "how"));
  summary.append(element("small", `leads ${node.leads}, holds ${node.holds}`));
  // Who is away leads nothing as it is.
  const acts = ACTS[node.state].filter((what) => what !== "drain" || node.liveness === "live");
  const buttons = element("p", "", "acts", ...acts.map((what) => actButton({ what, node: node.id }, status)));
  if (node.leads) buttons.append(button("Its shards", () => mark(node.id)));
  const card = element("details", "", "node", summary, drawFacts(node, lagOf(node, status), newest, now), buttons);
  card.id = `node-${node.id}`;
  card.dataset.mood = mood;
  card.open = status.nodes.length <= UNFOLDED_MAX;
  return card;
}

// `mark` shows on the map what a node leads.
export function showNodes(status, now, mark) {
  const { nodes } = status;
  const versions = nodes.map(({ version }) => version).filter(Boolean);
  const newest = versions.sort((one, other) => one.localeCompare(other, "en", { numeric: true })).at(-1);
  const zones = Map.groupBy(nodes, ({ zone }) => zone);
  const drawn = [...zones]
    .sort(([one], [other]) => one.localeCompare(other))
    .map(([zone, those]) => {
      const cards = element(
        "div",
        "",
        nodes.length > UNFOLDED_MAX ? "many nodes" : "nodes",
        ...those.map((node) => draw(node, status, newest, now, mark)),
      );
      const about = element("div", "", "", cards);
      about.id = `zone-${zone}`;
      if (zones.size > 1 || zone) about.prepend(element("h3", zone ? `Zone ${zone}` : "Without a zone"));
      return about;
    });
  show($("#nodes > div"), ...drawn);
}
