// Sends requests to the node that served this page, with a token or else the session cookie.

import { ApiError, SILENT } from "./errors.js";

const STORAGE_KEY = "heliograph-admin-token";
// The default timeout is longer than any admin operation. Polled endpoints use a shorter one, which
// still allows for unreachable peers. The optional endpoints have the shortest, because they delay the
// status, and "backup" does not respond without a quorum.
const TIMEOUT_MS = 12_000;
const POLL_TIMEOUTS_MS = { status: 6000, whoami: 6000, stuck: 3000, backup: 3000 };

// The node's time in its last response.
let clock = { date: Date.now(), receivedAt: performance.now() };

// Returns the node's time in Unix seconds. The clock of the operator's computer may be wrong.
export const nodeTime = () => (clock.date + performance.now() - clock.receivedAt) / 1000;

export const token = {
  get: () => sessionStorage.getItem(STORAGE_KEY),
  set: (text) => sessionStorage.setItem(STORAGE_KEY, text),
  clear: () => sessionStorage.removeItem(STORAGE_KEY),
};

// Requests `path` under /admin/v1 and returns the JSON body. Throws an ApiError on failure.
export async function request(path, method = "GET", bearer = token.get(), json = undefined) {
  // A value that cannot be sent in a header cannot be a valid token.
  if (bearer !== null && !/^[\x21-\x7e]+$/.test(bearer)) throw new ApiError({ code: "token_invalid" });
  // The node accepts the session cookie only with a header that other sites cannot send.
  const headers = bearer === null ? { "X-Heliograph-Console": "1" } : { Authorization: `Bearer ${bearer}` };
  const signal = AbortSignal.timeout(POLL_TIMEOUTS_MS[path] ?? TIMEOUT_MS);
  const isChange = method !== "GET" && path !== "session";
  let response, body;
  try {
    response = await fetch(`admin/v1/${path}`, { method, headers, signal, body: JSON.stringify(json) });
    body = await response.json();
  } catch {
    throw new ApiError({ code: SILENT }, isChange);
  }
  const date = Date.parse(response.headers.get("date"));
  if (date) clock = { date, receivedAt: performance.now() };
  if (response.ok) return body;
  // A proxy can respond in place of the node, with JSON of its own.
  throw new ApiError(typeof body?.code === "string" ? body : { code: SILENT }, isChange);
}
