// The addresses and the status of the relay's nodes.

import { failure } from "./errors.js";

// Time after which a node counts as unreachable.
const TIMEOUT_MS = 5000;

// The URL of the relay that served this page, without a trailing slash.
export const baseUrl = new URL(".", location.href).href.replace(/\/$/, "");

// Returns the base URLs of the nodes that a relay advertises.
export const nodeUrls = ({ nodes }) => (nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));

// Returns the JSON response of a public route. Throws an error with the code `unreachable`.
export async function fetchJson(url, headers) {
  try {
    const response = await fetch(url, { headers, signal: AbortSignal.timeout(TIMEOUT_MS) });
    if (!response.ok) throw new Error(`status ${response.status}`);
    return await response.json();
  } catch (cause) {
    throw failure("unreachable", cause);
  }
}

export const fetchStatus = (url) => fetchJson(`${url}/api/v1/gateway/status`);

// Returns the status of the first node that responds, with that node's `url`. The tab remembers the
// other nodes, because a cached page can be reloaded while the node that served it is down.
export async function fetchRelayStatus() {
  let lastError;
  for (const url of new Set([baseUrl, ...JSON.parse(sessionStorage.nodes ?? "[]")])) {
    try {
      const status = await fetchStatus(url);
      const others = nodeUrls(status.capabilities);
      if (others.length) sessionStorage.nodes = JSON.stringify(others);
      return { ...status, url };
    } catch (error) {
      lastError = error;
    }
  }
  throw lastError;
}
