// Shows the cluster settings.

import { $, element, show } from "./elements.js";
import { exactDuration, exactSize, format } from "./format.js";
// The node generates this module from its table of settings.
import definitions from "./setting-definitions.js";

function formatValue(value, { unit, canBeUnlimited }) {
  if (typeof value === "boolean") return value ? "on" : "off";
  if (Array.isArray(value)) return value.join(", ") || "none";
  if (value === 0 && canBeUnlimited) return "no limit";
  if (unit === "milliseconds") return exactDuration(value);
  if (unit === "bytes") return exactSize(value);
  if (unit === "percent") return `${value}%`;
  return typeof value === "number" ? format(value) : value;
}

export function showSettings({ settings }) {
  // A node that was upgraded after this page was loaded can report an unknown setting.
  const names = new Set([...definitions.map(({ name }) => name), ...Object.keys(settings)]);
  const rows = [...names].filter((name) => name in settings).map((name) => {
    const definition = definitions.find((known) => known.name === name) ?? {};
    const term = Object.assign(element("dt", name), { title: definition.summary ?? "" });
    return element("div", "", "", term, element("dd", formatValue(settings[name], definition)));
  });
  show($("#settings dl"), ...rows);
}
