// The shards as a map, a cell each, and what is known of the chosen one.

import { $, element, show, tell } from "./elements.js";
import { STATES, stateOf } from "./groups.js";
import { begin, count, format, list } from "./words.js";

// With more of them, the registry among them, cells are smaller and have no numbers.
const LARGE_MAX = 65;
const title = ({ id, name }) => (id === 0 ? "Registry" : name.replace("shard", "Shard"));

let last;
let chosen;

function drawCell(group, state, marked) {
  const cell = element("input");
  Object.assign(cell, { type: "radio", name: "shard", id: `group-${group.id}`, value: group.id });
  cell.ariaLabel = cell.title = `${title(group)}: ${STATES[state].says}`;
  cell.dataset.is = state;
  cell.dataset.sign = STATES[state].sign;
  cell.dataset.number = group.id === 0 ? "R" : group.id - 1;
  if (marked) cell.dataset.led = group.leader === marked;
  return cell;
}

function drawLegend(states) {
  return Object.entries(STATES).flatMap(([state, { sign, says }]) => {
    const those = states.filter((one) => one.state === state);
    if (!those.length) return [];
    const named = state === "well" ? "" : ` (${list(those.map(({ group }) => title(group).toLowerCase()))})`;
    const key = element("i", sign);
    key.dataset.is = state;
    key.ariaHidden = "true";
    return [element("li", "", "", key, element("span", `${begin(says)}: ${those.length}${named}`))];
  });
}

function behind({ behind_entries = null } = {}) {
  if (behind_entries === null) return "";
  return behind_entries ? `, ${count(behind_entries, "entry", "entries")} behind` : ", up to date";
}

function drawReplicas(group) {
  const held = group.held.map(({ node }) => {
    const isDamaged = group.damaged.includes(node);
    const role = group.leader === null ? "is there" : node === group.leader ? "leads" : "follows";
    const lag = behind(group.followers.find(({ replica }) => replica.node === node));
    return [node, isDamaged ? "damaged, begins anew" : `${group.live.includes(node) ? role : "away"}${lag}`];
  });
  const learning = group.learners.map((learner) => [learner.replica.node, `catches up${behind(learner)}`]);
  const drawn = [...held, ...learning].map(([node, how]) =>
    element("li", "", "", element("b", `Node ${node}`), ` ${how}`),
  );
  return element("ul", "", "", ...drawn);
}

function drawChosen(group, state) {
  const { leader, term, commit_index } = group;
  const led =
    leader === null ? `No leader, term ${term}.` : `Led by node ${leader} in term ${group.acting_term ?? term}.`;
  const committed = commit_index === null ? "" : ` Committed up to entry ${format(commit_index)}.`;
  const about = element("p", `${led}${committed}`);
  return [element("h3", `${title(group)}: ${STATES[state].says}`), about, drawReplicas(group)];
}

export function showShards(status = last) {
  last = status;
  const { groups, moves, nodes } = status;
  const select = $("#led-by");
  const options = [["", "–"], ...nodes.map(({ id }) => [id, `node ${id}`])];
  show(select, ...options.map(([value, text]) => Object.assign(element("option", text), { value })));
  const marked = Number(select.value);
  const led = groups.filter(({ leader }) => marked && leader === marked).map((group) => title(group).toLowerCase());
  tell(
    $("#led"),
    marked
      ? `Node ${marked} leads ${led.length ? `${count(led.length, "group")}: ${led.join(", ")}` : "nothing"}.`
      : "",
  );

  const states = groups.map((group) => ({ group, state: stateOf(group, moves) }));
  show($("#legend"), ...drawLegend(states));
  $("#map").dataset.size = groups.length > LARGE_MAX ? "small" : "large";
  show($("#map"), ...states.map(({ group, state }) => drawCell(group, state, marked)));
  const found = states.find(({ group }) => group.id === chosen);
  const hint = element("p", "Choose one to see its replicas.");
  show($("#shard"), ...(found ? drawChosen(found.group, found.state) : [hint]));
}

export function markLedBy(node) {
  $("#led-by").value = node;
  showShards();
  $("#shards").scrollIntoView();
}

export function watchShards() {
  const map = $("#map");
  map.onchange = ({ target }) => {
    chosen = Number(target.value);
    showShards();
  };
  // Left and right are the browser's; up and down go by rows.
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
