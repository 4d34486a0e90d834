// Formats numbers, durations and lists for display.

// Maximum number of nodes or shards that a sentence lists by name.
const MAX_LISTED = 6;
export const DAY = 86_400;
const SIZE_UNITS = ["B", "KiB", "MiB", "GiB", "TiB"];
// The length of each unit in milliseconds, its name, and its plural if that differs.
const TIME_UNITS = [
  [DAY * 1000, "day", "days"],
  [3_600_000, "h"],
  [60_000, "min"],
  [1000, "s"],
  [1, "ms"],
];

export const { format } = new Intl.NumberFormat("en");

// Formats a number with at most three digits, such as "0.2", "950" or "12.3K".
export const { format: compact } = new Intl.NumberFormat("en", { notation: "compact", maximumSignificantDigits: 3 });

export const formatLatency = (micros) => (micros < 1e6 ? `${compact(micros / 1e3)} ms` : `${compact(micros / 1e6)} s`);

export const count = (number, singular, plural = `${singular}s`) =>
  `${format(number)} ${number === 1 ? singular : plural}`;

// Formats "1, 2 and 3". A long list is shortened to its first items.
export function list(names, last = "and") {
  const hidden = names.length - MAX_LISTED;
  const shown = hidden > 1 ? [...names.slice(0, MAX_LISTED), `${hidden} more`] : names;
  return shown.length < 2 ? `${shown[0] ?? ""}` : `${shown.slice(0, -1).join(", ")} ${last} ${shown.at(-1)}`;
}

// "node 1", "nodes 1 and 2", "node 1 or 2".
export const nodes = (ids, last) => `${ids.length === 1 || last === "or" ? "node" : "nodes"} ${list(ids, last)}`;

export const capitalize = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function size(bytes) {
  const unit = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), SIZE_UNITS.length - 1);
  const number = bytes / 1024 ** unit;
  return `${number < 10 && unit > 0 ? Number(number.toFixed(1)) : Math.round(number)} ${SIZE_UNITS[unit]}`;
}

// Formats a size without rounding, in the largest unit that divides it.
export function exactSize(bytes) {
  const unit = SIZE_UNITS.findLastIndex((_, index) => index === 0 || (bytes > 0 && bytes % 1024 ** index === 0));
  return `${format(bytes / 1024 ** unit)} ${SIZE_UNITS[unit]}`;
}

// Formats a duration in milliseconds without rounding, such as "2 days 12 h".
export function exactDuration(milliseconds) {
  const parts = TIME_UNITS.flatMap(([length, ...names], index) => {
    const number = Math.floor((milliseconds % (TIME_UNITS[index - 1]?.[0] ?? Infinity)) / length);
    return number ? [count(number, names[0], names.at(-1))] : [];
  });
  return parts.join(" ") || "0 s";
}

// Formats an age or a remaining time in its two largest units, and at most to the second.
export function formatDuration(seconds) {
  const step = seconds < 3600 ? 1 : seconds < DAY ? 60 : 3600;
  return exactDuration(Math.round(seconds / step) * step * 1000);
}

// Formats Unix seconds as a date and time in the browser's time zone.
export const formatTime = (seconds) =>
  new Date(seconds * 1000).toLocaleString(undefined, { dateStyle: "medium", timeStyle: "medium" });

// Returns the whole days until `end`. The result is negative once `end` has passed.
export const daysUntil = (end, now) => Math.floor((end - now) / DAY);

export const formatExpiry = (end, now) => (end <= now ? "has expired" : `expires in ${formatDuration(end - now)}`);
