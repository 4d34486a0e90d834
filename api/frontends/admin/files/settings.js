// Shows the cluster settings.

import { $, element, show } from "./elements.js";
import { format, formatDuration, size } from "./format.js";
// The node generates this module from its table of settings.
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
  // A node that was upgraded after this page was loaded can report an unknown setting.
  const names = new Set([...definitions.map(({ name }) => name), ...Object.keys(settings)]);
  const rows = [...names].filter((name) => name in settings).map((name) => {
    const { summary = "", unit } = definitions.find((definition) => definition.name === name) ?? {};
    const term = Object.assign(element("dt", name), { title: summary });
    return element("div", "", "", term, element("dd", formatValue(settings[name], unit)));
  });
  show($("#settings dl"), ...rows);
}
