// Sends requests to the node that served this page, with a token or else the session cookie.

const STORAGE_KEY = "heliograph-admin-token";
// The default timeout is longer than any admin operation. Polled endpoints use a shorter one, which
// still allows for unreachable peers. The optional endpoints have the shortest, because they delay the
// status, and "backup" does not respond without a quorum.
const TIMEOUT_MS = 12_000;
const POLL_TIMEOUTS_MS = { status: 6000, whoami: 6000, stuck: 3000, backup: 3000 };

// A failed request, with an error code and a message for the operator.
export class ApiError extends Error {
  constructor(code, message) {
    super(message);
    this.code = code;
  }

  get isAuthError() {
    return this.code === "token_invalid" || this.code === "token_missing";
  }
}

export const token = {
  get: () => sessionStorage.getItem(STORAGE_KEY),
  set: (text) => sessionStorage.setItem(STORAGE_KEY, text),
  clear: () => sessionStorage.removeItem(STORAGE_KEY),
};

// Requests `path` under /admin/v1 and returns the JSON body. Throws an ApiError on failure.
export async function request(path, method = "GET", bearer = token.get(), json = undefined) {
  // A value that cannot be sent in a header cannot be a valid token.
  if (bearer !== null && !/^[\x21-\x7e]+$/.test(bearer)) throw new ApiError("token_invalid");
  // The node accepts the session cookie only with a header that other sites cannot send.
  const headers = bearer === null ? { "X-Heliograph-Console": "1" } : { Authorization: `Bearer ${bearer}` };
  const signal = AbortSignal.timeout(POLL_TIMEOUTS_MS[path] ?? TIMEOUT_MS);
  let response, body;
  try {
    response = await fetch(`admin/v1/${path}`, { method, headers, signal, body: JSON.stringify(json) });
    body = await response.json();
  } catch {
    const hint =
      method === "GET" ? "" : " The action may or may not have been performed. Check the status before you retry.";
    throw new ApiError("silent", `The node is not responding.${hint}`);
  }
  if (response.ok) return body;
  throw new ApiError(body.code, body.detail ?? body.title);
}
