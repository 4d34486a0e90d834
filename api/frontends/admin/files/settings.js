// Shows the cluster settings under the names that `heliograph cluster set` uses.

import { $, element, show } from "./elements.js";
import { format, formatDuration, size } from "./format.js";
// The node generates this module. Its keys are the names that the admin API uses.
import definitions from "./setting-definitions.js";

function formatValue(value, unit) {
  if (typeof value === "boolean") return value ? "on" : "off";
  if (Array.isArray(value)) return value.join(", ") || "none";
  if (value === 0) return "none";
  if (unit === "milliseconds") return formatDuration(value / 1000);
  if (unit === "bytes") return size(value);
  return typeof value === "number" ? format(value) : value;
}

export function showSettings({ settings }) {
  const rows = settings.flatMap(Object.entries).map(([key, value]) => {
    // A node that was upgraded after this page was loaded can report an unknown setting.
    const { name = key, summary = "", unit } = definitions[key] ?? {};
    const term = Object.assign(element("dt", name), { title: summary });
    return element("div", "", "", term, element("dd", formatValue(value, unit)));
  });
  show($("#settings dl"), ...rows);
}
