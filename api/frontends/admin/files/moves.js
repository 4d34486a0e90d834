// Renders the replicas that are moving to other nodes.

import { actionButton } from "./actions.js";
import { $, element, show } from "./elements.js";
import { count, nodes } from "./format.js";

const MAX_ROWS = 32;

function describe({ group, adding, removing, behind_entries }, groups) {
  const name = groups.find(({ id }) => id === group)?.name ?? `group ${group}`;
  const [to, from] = [adding, removing].map((replicas) => replicas.map(({ node }) => node));
  const isReseed = to.length && to.every((node) => from.includes(node));
  const path = [from.length && `from ${nodes(from)}`, to.length && `to ${nodes(to)}`].filter(Boolean).join(" ");
  const behind = behind_entries === null ? "not started" : `${count(behind_entries, "entry", "entries")} behind`;
  const text = !to.length ? "" : behind_entries === 0 ? ", caught up" : `, ${behind}`;
  return [name, isReseed ? `is being re-seeded on ${nodes(to)}${text}` : `${path}${text}`];
}

function renderProgress({ under_way, done, to_do }) {
  const total = done + under_way + to_do;
  const bar = element("progress");
  Object.assign(bar, { max: total, value: done, ariaLabel: "Moves done" });
  const text = `${done} of ${total} done, ${under_way} in progress`;
  return element("p", "", "progress", bar, element("span", text));
}

export function showMoves(status) {
  const { moves, progress, groups } = status;
  $("#rebalance").onclick = actionButton({ type: "rebalance" }, status).onclick;
  const isIdle = !moves.length && !(progress?.under_way || progress?.to_do);
  if (isIdle) return show($("#moves > div"), element("p", "No replicas are moving."));
  const rows = moves.slice(0, MAX_ROWS).map((move) => {
    const [name, text] = describe(move, groups);
    const row = element("li", "", "", element("b", name), ` ${text}`);
    row.id = `move-${move.group}`;
    return row;
  });
  const rendered = [element("ul", "", "rows", ...rows)];
  if (progress) rendered.unshift(renderProgress(progress));
  if (moves.length > MAX_ROWS) rendered.push(element("p", `and ${moves.length - MAX_ROWS} more`));
  return show($("#moves > div"), ...rendered);
}
