// Renders the shard map, with one cell per Raft group, and the details of the selected group.

import { $, element, show, setText } from "./elements.js";
import { STATES, stateOf } from "./groups.js";
import { capitalize, count, format, formatDuration, list, size } from "./format.js";

// With more groups than this, including the metadata group, the cells are small and have no labels.
const MAX_LARGE_CELLS = 65;
const title = ({ id, name }) => (id === 0 ? "Metadata group" : name.replace("shard", "Shard"));

let last;
let selectedId;

function renderCell(group, state, highlighted) {
  const cell = element("input");
  Object.assign(cell, { type: "radio", name: "shard", id: `group-${group.id}`, value: group.id });
  cell.ariaLabel = cell.title = `${title(group)}: ${STATES[state].label}`;
  cell.dataset.is = state;
  cell.dataset.symbol = STATES[state].symbol;
  cell.dataset.number = group.id === 0 ? "M" : group.id - 1;
  if (highlighted) cell.dataset.led = group.leader === highlighted;
  return cell;
}

function renderLegend(states) {
  return Object.entries(STATES).flatMap(([state, { symbol, label }]) => {
    const matching = states.filter((entry) => entry.state === state);
    if (!matching.length) return [];
    const formatNodes =
      state === "healthy" ? "" : ` (${list(matching.map(({ group }) => title(group).toLowerCase()))})`;
    const key = element("i", symbol);
    key.dataset.is = state;
    key.ariaHidden = "true";
    return [element("li", "", "", key, element("span", `${capitalize(label)}: ${matching.length}${formatNodes}`))];
  });
}

function formatLag({ behind_entries = null } = {}) {
  if (behind_entries === null) return "";
  return behind_entries ? `, ${count(behind_entries, "entry", "entries")} behind` : ", up to date";
}

function renderReplicas(group) {
  const held = group.held.map(({ node }) => {
    const isCorrupt = group.damaged.includes(node);
    const role = group.leader === null ? "running" : node === group.leader ? "leader" : "follower";
    const lag = formatLag(group.followers.find(({ replica }) => replica.node === node));
    if (isCorrupt) return [node, "corrupt, will be re-seeded"];
    if (!group.live.includes(node)) return [node, `down${lag}`];
    const problem = group.unhealthy?.find((replica) => replica.node === node);
    return [node, `${role}${lag}${problem ? `, ${problem.reason}` : ""}`];
  });
  const learners = group.learners.map((learner) => [learner.replica.node, `learner${formatLag(learner)}`]);
  const rendered = [...held, ...learners].map(([node, text]) =>
    element("li", "", "", element("b", `Node ${node}`), ` ${text}`),
  );
  return element("ul", "", "", ...rendered);
}

function describeBacklog({ id, backlog }) {
  if (!backlog) return id === 0 ? "" : " The number of waiting messages is unknown.";
  if (!backlog.messages) return " No messages are waiting.";
  const age = formatDuration(backlog.oldest_age_seconds);
  return ` Waiting: ${count(backlog.messages, "message")} (${size(backlog.bytes)}), the oldest for ${age}.`;
}

function renderSelected(group, state) {
  const { leader, term, commit_index } = group;
  const led =
    leader === null ? `No leader, term ${term}.` : `Led by node ${leader} in term ${group.acting_term ?? term}.`;
  const committed = commit_index === null ? "" : ` Committed up to entry ${format(commit_index)}.`;
  const description = element("p", `${led}${committed}${describeBacklog(group)}`);
  return [element("h3", `${title(group)}: ${STATES[state].label}`), description, renderReplicas(group)];
}

export function showShards(status = last) {
  last = status;
  const { groups, moves, nodes } = status;
  const select = $("#led-by");
  const options = [["", "–"], ...nodes.map(({ id }) => [id, `node ${id}`])];
  show(select, ...options.map(([value, text]) => Object.assign(element("option", text), { value })));
  const highlighted = Number(select.value);
  const led = groups
    .filter(({ leader }) => highlighted && leader === highlighted)
    .map((group) => title(group).toLowerCase());
  setText(
    $("#led"),
    highlighted
      ? `Node ${highlighted} leads ${led.length ? `${count(led.length, "group")}: ${list(led)}` : "no groups"}.`
      : "",
  );

  const states = groups.map((group) => ({ group, state: stateOf(group, moves) }));
  show($("#legend"), ...renderLegend(states));
  $("#map").dataset.size = groups.length > MAX_LARGE_CELLS ? "small" : "large";
  show($("#map"), ...states.map(({ group, state }) => renderCell(group, state, highlighted)));
  const findings = states.find(({ group }) => group.id === selectedId);
  const hint = element("p", "Select a group to see its replicas.");
  show($("#shard"), ...(findings ? renderSelected(findings.group, findings.state) : [hint]));
}

export function highlightLedBy(node) {
  $("#led-by").value = node;
  showShards();
  location.hash = "shards";
}

export function watchShards() {
  const map = $("#map");
  map.onchange = ({ target }) => {
    selectedId = Number(target.value);
    showShards();
  };
  // The browser handles the left and right keys. Up and down move by one row.
  map.onkeydown = (event) => {
    const step = { ArrowUp: -1, ArrowDown: 1 }[event.key];
    if (!step) return;
    event.preventDefault();
    const cells = [...map.children];
    const columns = cells.filter(({ offsetTop }) => offsetTop === cells[0].offsetTop).length;
    const next = cells[cells.indexOf(event.target) + step * columns];
    next?.focus();
    next?.click();
  };
  $("#led-by").onchange = () => showShards();
}
