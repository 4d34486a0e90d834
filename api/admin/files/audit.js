// Renders the audit log, which is loaded when the operator opens its section.

import { $, element, show } from "./elements.js";
import { request } from "./api.js";

const MAX_ROWS = 100;

function render({ time, action, node, status }) {
  const when = new Date(time * 1000).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "short" });
  const target = node === null ? "" : ` node ${node}`;
  const outcome =
    status === null ? ", outcome unknown (the client disconnected)" : status < 300 ? "" : `, rejected (${status})`;
  return element("li", "", "", element("b", `${action.replaceAll("_", " ")}${target}`), ` ${when}${outcome}`);
}

async function load() {
  const container = $("#audit div");
  try {
    const { entries } = await request("audit");
    if (!entries.length) return show(container, element("p", "No entries yet."));
    return show(container, element("ul", "", "rows", ...entries.slice(0, MAX_ROWS).map(render)));
  } catch (error) {
    return show(container, element("p", error.message, "error"));
  }
}

export function watchAudit() {
  const details = $("#audit details");
  details.ontoggle = () => details.open && load();
  addEventListener("changed", () => details.open && load());
}
