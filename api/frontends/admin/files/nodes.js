// Renders the node table. Each row opens to show the node's details and available actions.

import { actionButton } from "./actions.js";
import { $, button, element, setText, show } from "./elements.js";
import { CERTIFICATES, isDue } from "./maintenance.js";
import { COLUMNS, compareText, filterRows, nodeRows, sortRows } from "./node-rows.js";
import { capitalize, count, formatExpiry, size } from "./format.js";

// With more nodes than this, the rows start closed and the table has a filter.
const MAX_EXPANDED = 6;
// The number of rows that are shown until the operator asks for all.
const MAX_ROWS = 15;

const ACTIONS_BY_STATE = {
  invited: ["remove"],
  active: ["drain", "remove"],
  draining: ["undrain", "remove"],
  restarting: ["undrain", "remove"],
  leaving: ["undrain", "remove"],
};

// The arguments of the last call of `showNodes`.
let last;
let sort = { column: "state", isDescending: false };
let showsAll = false;
// Whether a row is open, for each node that the operator has opened or closed.
const openRows = new Map();

const refresh = () => showNodes(...last);

function cellText(column, row) {
  const value = COLUMNS[column].value(row) ?? null;
  return value === null ? "–" : COLUMNS[column].format(value);
}

function cell(name, column, ...children) {
  const created = element(name, "", COLUMNS[column].isNumber ? "number" : "", ...children);
  created.dataset.column = column;
  return created;
}

function renderHeader(column) {
  const { title, isDescending = false } = COLUMNS[column];
  const isSorted = sort.column === column;
  const sortByColumn = () => {
    sort = { column, isDescending: isSorted ? !sort.isDescending : isDescending };
    refresh();
  };
  const header = cell("th", column, button(title, sortByColumn, ""));
  header.scope = "col";
  if (isSorted) header.ariaSort = sort.isDescending ? "descending" : "ascending";
  return header;
}

function renderDetails(row, columns, now) {
  const details = element("dl");
  const add = (name, value, className) =>
    details.append(element("div", "", className, element("dt", name), element("dd", value)));
  // The style sheet shows these values only if the screen is too narrow for their columns.
  for (const column of columns) {
    add(COLUMNS[column].title, cellText(column, row));
    details.lastChild.dataset.replaces = column;
  }
  add("Address", row.address);
  add("Replicas", String(row.holds));
  if (row.log_bytes !== null) add("Log", size(row.log_bytes));
  for (const cert of row.certificates) {
    add(capitalize(CERTIFICATES[cert.kind].name), formatExpiry(cert.end, now), isDue(cert, now) ? "attention" : "");
  }
  return details;
}

function renderActions(row, status, highlight) {
  // A node that is down leads no groups, so it cannot be drained.
  const types = ACTIONS_BY_STATE[row.state].filter((type) => type !== "drain" || row.liveness === "live");
  const buttons = element("p", "", "actions", ...types.map((type) => actionButton({ type, node: row.id }, status)));
  if (row.leads) buttons.append(button("Show shards", () => highlight(row.id)));
  return buttons;
}

// `columns` are the columns after the node's name and state.
function renderNode(row, columns, newest) {
  const [status, now, highlight] = last;
  const isOpen = openRows.get(row.id) ?? status.nodes.length <= MAX_EXPANDED;
  const toggle = () => {
    openRows.set(row.id, !isOpen);
    refresh();
  };
  const name = button(`Node ${row.id}`, toggle, "");
  name.ariaExpanded = isOpen;
  const cells = [
    Object.assign(cell("th", "node", name), { scope: "row" }),
    cell("td", "state", row.stateText),
    ...columns.map((column) => cell("td", column, cellText(column, row))),
  ];
  if (row.version && row.version !== newest)
    Object.assign(cells.at(-1), { className: "attention", title: `Other nodes run ${newest}` });
  const body = element("tbody", "", "", element("tr", "", "", ...cells));
  if (isOpen) {
    const content = element("div", "", "", renderDetails(row, columns, now), renderActions(row, status, highlight));
    body.append(element("tr", "", "details", Object.assign(element("td", "", "", content), { colSpan: cells.length })));
  }
  body.id = `node-${row.id}`;
  body.dataset.severity = row.severity;
  return body;
}

// `highlight` marks the groups that a node leads on the shard map.
export function showNodes(status, now, highlight) {
  last = [status, now, highlight];
  const all = nodeRows(status);
  const filter = $("#node-filter");
  filter.hidden = all.length <= MAX_EXPANDED && !filter.value;
  const rows = sortRows(filterRows(all, filter.value), sort);

  const versions = all.map(({ version }) => version).filter(Boolean);
  const newest = versions.sort(compareText).at(-1);
  const columns = Object.keys(COLUMNS).filter((column) => column !== "zone" || all.some(({ zone }) => zone));
  const head = element("thead", "", "", element("tr", "", "", ...columns.map(renderHeader)));
  const visible = showsAll ? rows : rows.slice(0, MAX_ROWS);
  show($("#nodes table"), head, ...visible.map((row) => renderNode(row, columns.slice(2), newest)));

  const problems = all.filter(({ severity }) => severity === "critical" || severity === "warning").length;
  const total = `${count(all.length, "node")}${problems ? `, ${problems} with a problem` : ""}`;
  setText($("#node-count"), filter.value ? `${total}. The filter matches ${rows.length}.` : `${total}.`);
  $("#all-nodes").hidden = rows.length <= MAX_ROWS;
  setText($("#all-nodes"), showsAll ? `Show only ${MAX_ROWS} nodes` : `Show all ${rows.length} nodes`);
}

export function watchNodes() {
  $("#node-filter").oninput = refresh;
  $("#all-nodes").onclick = () => {
    showsAll = !showsAll;
    refresh();
  };
}
