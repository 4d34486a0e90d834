// Renders the audit log, which is loaded while its view is open.

import { $, button, element, show } from "./elements.js";
import { request } from "./api.js";
import { explain } from "./errors.js";
import { capitalize, count, formatTime } from "./format.js";
import { whenShown } from "./navigation.js";

const PAGE_ROWS = 50;
const RESULTS = { failure: "failed", denied: "denied", unknown: "outcome unknown" };

// Increases with each request, so that responses to earlier requests are ignored.
let generation = 0;
// Whether the operator has asked for older entries, which a refresh would remove again.
let showsOlder = false;

const formatValue = (value) => (value === null ? "none" : typeof value === "string" ? value : JSON.stringify(value));

function render(entry) {
  const { time, actor, role, source, action, target, identity, old, result, reason, status, suppressed } = entry;
  const name = capitalize((entry.effect ?? action).replaceAll(/[-_]/g, " ").replace(/\bca\b/, "CA"));
  const targets = [target, identity].filter(Boolean).map((text) => ` · ${text}`);
  const what = element("p", "", "", element("b", name), `${targets.join("")} `);
  if (RESULTS[result]) {
    const cause = reason?.replaceAll("_", " ") ?? (status === null ? "the client disconnected" : `HTTP ${status}`);
    what.append(element("span", `${RESULTS[result]} (${cause})`, "error"));
  }
  const row = element("li", "", "", what);
  if (old !== null || entry.new !== null) {
    row.append(element("p", `${old === null ? "" : `${formatValue(old)} → `}${formatValue(entry.new)}`, "change"));
  }
  const facts = [
    formatTime(time),
    actor && (role ? `${actor} (${role})` : actor),
    source && `from ${source}`,
    suppressed && `${count(suppressed, "more attempt")} not recorded`,
  ];
  row.append(element("small", facts.filter(Boolean).join(" · ")));
  return row;
}

// Shows `shown`, followed by the next page of older entries.
async function load(shown = []) {
  const [container, ownGeneration] = [$("#audit-entries"), ++generation];
  showsOlder = shown.length > 0;
  const query = new URLSearchParams({ limit: PAGE_ROWS });
  if ($("#audit select").value) query.set("category", $("#audit select").value);
  if (shown.length) query.set("before", shown.at(-1).position);
  try {
    const { entries } = await request(`audit?${query}`);
    if (ownGeneration !== generation) return;
    const all = [...shown, ...entries];
    const list = all.length ? element("ul", "", "", ...all.map(render)) : element("p", "No entries yet.");
    show(container, list, ...(entries.length === PAGE_ROWS ? [button("Show older entries", () => load(all))] : []));
  } catch (error) {
    if (ownGeneration === generation) show(container, element("p", explain(error), "error"));
  }
}

export function watchAudit() {
  whenShown($("#audit"), load, ["navigated", "changed"]);
  // The node stores a record only after it has responded to the request.
  whenShown($("#audit"), () => showsOlder || load(), ["polled"]);
  $("#audit select").onchange = () => load();
}
