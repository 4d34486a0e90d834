// What operators may change for the whole cluster, as `heliograph cluster set` names it.

import { $, element, show } from "./elements.js";
import { format, formatDuration, size } from "./format.js";

// Settings that the status JSON lists under their names from release 0.2.
const RENAMED = {
  "connections-by-address": "connections-per-address",
  "device-rate": "device-bandwidth",
  "link-rate": "connection-bandwidth",
  "live-frames": "ephemeral-frames",
  "newcomers-room": "new-device-disk-share",
  "newcomers-share": "new-device-share",
  "ttl-default-ms": "default-ttl",
  "ttl-max-ms": "max-ttl",
};

// The status names the unit at the end, the command does not.
const nameOf = (key) =>
  RENAMED[key] ??
  key
    .replace(/-ms$/, "")
    .replace("file-bytes", "files-size")
    .replace(/-bytes$/, "-size");

function valueOf(key, value) {
  if (typeof value === "boolean") return value ? "on" : "off";
  if (Array.isArray(value)) return value.join(", ") || "none";
  if (value === 0) return "none";
  if (key.endsWith("-ms")) return formatDuration(value / 1000);
  if (/-(bytes|rate)$/.test(key)) return size(value);
  return typeof value === "number" ? format(value) : value;
}

export function showSettings({ settings }) {
  const rows = settings.flatMap(Object.entries).map(([key, value]) => {
    return element("div", "", "", element("dt", nameOf(key)), element("dd", valueOf(key, value)));
  });
  show($("#settings dl"), ...rows);
}
