// An authenticated client for the relay's mesh API. It fails over to the next node if a node does
// not respond.

import { failure } from "../errors.js";
import { nodeUrls } from "../nodes.js";
import { toBase64 } from "../bytes.js";
import { setRelayTime } from "./clock.js";
import { forgetDeletedAccount } from "./stored-account.js";

// Request timeout, long enough for a slow network.
const TIMEOUT_MS = 20_000;
// HTTP statuses after which another node may succeed.
const FAILOVER_STATUSES = [502, 503, 504];

const RATE_LIMITED = "rate_limited";

// An error response from the relay. `code` selects its sentence in errors.js.
export class ApiError extends Error {
  constructor(problem, response) {
    super(problem.code);
    this.code = problem.code;
    this.status = response.status;
    this.waitMs = 1000 * Number(response.headers.get("Retry-After"));
    // Retrying a client error gives the same result, unless the error is a rate limit.
    this.isFinal = response.status < 500 && problem.code !== RATE_LIMITED;
  }
}

// Returns an error that a retry does not change. `code` selects its sentence in errors.js.
export const finalError = (code) => Object.assign(failure(code), { isFinal: true });

// Number of pages that the app loads of a list. A page has 200 entries.
const MAX_PAGES = 5;

export class RelayClient {
  // `nodes` are the base URLs of the nodes. `key` is the account's signing key pair, and `nodeId` is
  // the id of its mesh node, if it is registered.
  constructor(nodes, { key, nodeId }) {
    this.nodes = [...new Set(nodes)];
    Object.assign(this, { key, nodeId });
    this.polls = new AbortController();
    this.requests = new AbortController();
    // The browser's events do not show whether the relay is reachable, because the relay may be on
    // this machine. They only start a new poll, whose result does.
    addEventListener("offline", () => this.cancelPolls());
    addEventListener("online", () => {
      this.cancelPolls();
      // The connections from before the network changed are dead.
      this.requests.abort();
      this.requests = new AbortController();
    });
    // A phone drops the connections of a page in the background, often without reporting an error.
    document.addEventListener("visibilitychange", () => document.hidden || this.cancelPolls());
  }

  // Aborts the long polls that are in flight.
  cancelPolls() {
    this.polls.abort();
    this.polls = new AbortController();
  }

  // Takes the relay's time, adds the nodes that it advertises to the failover list, and returns their
  // URLs.
  async discoverNodes() {
    const { capabilities } = await this.fetchJson("GET", "gateway/status");
    setRelayTime(capabilities.server_time);
    const others = nodeUrls(capabilities);
    this.nodes = [...new Set([...this.nodes, ...others])];
    return others;
  }

  // Returns the entries on the first pages of a list. `field` is the response field that has them.
  async list(path, field) {
    let page = await this.request("GET", path);
    const entries = page[field];
    for (let count = 1; page.next && count < MAX_PAGES; count++) {
      page = await this.request("GET", `${path}?cursor=${encodeURIComponent(page.next)}`);
      entries.push(...page[field]);
    }
    return { entries, isComplete: !page.next };
  }

  // Sends an authenticated request and returns the JSON response. `waitMs` extends the timeout for
  // a long poll.
  async request(method, path, body, waitMs = 0, idempotencyKey = crypto.randomUUID(), isRetry = false) {
    const token = (this.token ??= this.signIn());
    // The idempotency key makes it safe to retry the request on another node.
    const idempotencyHeader = method === "POST" && { "Idempotency-Key": idempotencyKey };
    try {
      const headers = { Authorization: `Bearer ${await token}`, ...idempotencyHeader };
      return await this.fetchJson(method, `mesh/${path}`, body, waitMs, headers);
    } catch (error) {
      if (error.status !== 401 || isRetry) throw error;
      // The token has expired. Sign in again and retry once.
      if (this.token === token) this.token = undefined;
      return this.request(method, path, body, waitMs, idempotencyKey, true);
    }
  }

  signIn() {
    return this.fetchToken().catch((error) => {
      this.token = undefined;
      throw error;
    });
  }

  async fetchToken() {
    const { privateKey, publicKey } = this.key;
    const path = `mesh/auth/challenge?public_key=${encodeURIComponent(publicKey)}`;
    const { text, challenge } = await this.fetchJson("GET", path);
    const signed = await crypto.subtle.sign("Ed25519", privateKey, new TextEncoder().encode(text));
    const signature = toBase64(new Uint8Array(signed));
    const proof = { public_key: publicKey, challenge, signature, node_id: this.nodeId };
    const { token, is_deleted } = await this.fetchJson("POST", "mesh/auth/token", proof);
    // A deletion revokes all tokens, so every browser gets here before its next request.
    if (is_deleted && this.nodeId) {
      forgetDeletedAccount();
      throw finalError("account_deleted");
    }
    return token;
  }

  async fetchJson(method, path, body, waitMs = 0, headers = {}) {
    const options = { method, headers: { "Content-Type": "application/json", ...headers }, body: JSON.stringify(body) };
    const cancelSignals = waitMs > 0 ? [this.polls.signal] : [];
    let lastError;
    for (const node of [...this.nodes]) {
      try {
        const signal = AbortSignal.any([
          AbortSignal.timeout(TIMEOUT_MS + waitMs),
          this.requests.signal,
          ...cancelSignals,
        ]);
        const response = await fetch(`${node}/api/v1/${path}`, { ...options, signal });
        const json = await response.json();
        if (response.ok) return json;
        lastError = new ApiError(json, response);
        if (!FAILOVER_STATUSES.includes(response.status)) throw lastError;
      } catch (error) {
        if (error === lastError) throw error;
        lastError = failure("unreachable", error);
      }
      // Move the failed node to the end of the list, so that the next request starts with another
      // node.
      if (this.nodes[0] === node) this.nodes.push(this.nodes.shift());
    }
    throw lastError;
  }
}
