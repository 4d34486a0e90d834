// Predicates, formatters and shell commands for findings about nodes. No side effects.

import { list } from "./format.js";

export const START_COMMAND = "systemctl start heliograph";
export const LOG_COMMAND = "journalctl -u heliograph -e";

export const ids = (nodes) => nodes.map(({ id }) => id);
export const hostOf = ({ address }) => address.replace(/:\d+$/, "");
export const hosts = (nodes) => list([...new Set(nodes.map(hostOf))]);
export const isDown = ({ state, liveness }) => liveness !== "live" && state !== "invited";
export const isDrained = ({ state }) => state === "draining" || state === "restarting";

// Returns the nodes that are low on disk space. `stuck` is null if it could not be loaded.
export const lowOnDisk = (nodes, stuck) =>
  nodes.filter(({ id, reason }) => stuck?.disks.includes(id) || reason?.startsWith("low on disk space"));
