// Numbers, times and lists as people say them.

// How many nodes or shards a sentence names.
const NAMED_MAX = 6;
const DAY = 86_400;

export const { format } = new Intl.NumberFormat("en");

export const count = (number, one, many = `${one}s`) => `${format(number)} ${number === 1 ? one : many}`;

// "1, 2 and 3"; of many the first ones.
export function list(names, last = "and") {
  const hidden = names.length - NAMED_MAX;
  const said = hidden > 1 ? [...names.slice(0, NAMED_MAX), `${hidden} more`] : names;
  return said.length < 2 ? `${said[0] ?? ""}` : `${said.slice(0, -1).join(", ")} ${last} ${said.at(-1)}`;
}

// "node 1", "nodes 1 and 2", "node 1 or 2".
export const nodes = (ids, last) => `${ids.length === 1 || last === "or" ? "node" : "nodes"} ${list(ids, last)}`;

export const begin = (text) => text.charAt(0).toUpperCase() + text.slice(1);

export function size(bytes) {
  const units = ["B", "KiB", "MiB", "GiB", "TiB"];
  const unit = Math.min(Math.floor(Math.log2(Math.max(bytes, 1)) / 10), units.length - 1);
  const number = bytes / 1024 ** unit;
  return `${number < 10 && unit > 0 ? Number(number.toFixed(1)) : Math.round(number)} ${units[unit]}`;
}

// The largest unit alone: nobody decides by more.
export function lasting(seconds) {
  if (seconds < 90) return `${Math.round(seconds)} s`;
  if (seconds < 5400) return `${Math.round(seconds / 60)} min`;
  if (seconds < 2 * DAY) return `${Math.round(seconds / 3600)} h`;
  return `${Math.round(seconds / DAY)} days`;
}

// Whole days until a time, below 0 after it.
export const daysUntil = (end, now) => Math.floor((end - now) / DAY);

export const ending = (end, now) => (end < now ? "has ended" : `ends in ${count(daysUntil(end, now), "day")}`);
