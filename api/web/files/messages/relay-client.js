// Asks the relay in an account's name: any node of it, and the next one where that one is silent.

import { toBase64 } from "../bytes.js";

// How long a bad network may take.
const TIMEOUT_MS = 20_000;
// What a node answers that another one may answer better.
const FAILOVER_STATUSES = [502, 503, 504];

const RATE_LIMITED = "rate_limited";

// Ends what was asked before the network came back: on the old connection nothing would come.
let reconnectController = new AbortController();
addEventListener("online", () => {
  reconnectController.abort();
  reconnectController = new AbortController();
});

// The relay has understood, and does not do it. `code` is stable, the message says what to do.
export class ApiError extends Error {
  constructor(problem, response) {
    super(problem.detail ?? response.statusText);
    this.code = problem.code;
    this.status = response.status;
    this.waitMs = 1000 * Number(response.headers.get("Retry-After"));
    // The same would be refused again; not so where somebody was only too fast.
    this.isFinal = response.status < 500 && problem.code !== RATE_LIMITED;
  }
}

export class RelayClient {
  // `nodes` are addresses of nodes, `key` is the account's own.
  constructor(nodes, key) {
    this.nodes = [...new Set(nodes)];
    this.key = key;
    this.polls = new AbortController();
  }

  // Aborts the long polls that are in flight.
  cancelPolls() {
    this.polls.abort();
    this.polls = new AbortController();
  }

  // Answers the addresses of all nodes that browsers reach.
  async discoverNodes() {
    const { capabilities } = await this.fetchJson("GET", "gateway/status");
    const others = (capabilities.nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));
    this.nodes = [...new Set([...this.nodes, ...others])];
    return others;
  }

  // Answers JSON; `waitMs` is how long the relay was asked to wait with it.
  async request(method, path, body, waitMs = 0, isRetry = false) {
    const token = (this.token ??= this.signIn());
    // Another node knows what the one before has done.
    const idempotencyHeader = method === "POST" && { "Idempotency-Key": crypto.randomUUID() };
    try {
      const headers = { Authorization: `Bearer ${await token}`, ...idempotencyHeader };
      return await this.fetchJson(method, `mesh/${path}`, body, waitMs, headers);
    } catch (error) {
      if (error.status !== 401 || isRetry) throw error;
      // It has run out.
      if (this.token === token) this.token = undefined;
      return this.request(method, path, body, waitMs, true);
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
    const { token } = await this.fetchJson("POST", "mesh/auth/token", { public_key: publicKey, challenge, signature });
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
          reconnectController.signal,
          ...cancelSignals,
        ]);
        const response = await fetch(`${node}/api/v1/${path}`, { ...options, signal });
        const json = await response.json();
        if (response.ok) return json;
        lastError = new ApiError(json, response);
        if (!FAILOVER_STATUSES.includes(response.status)) throw lastError;
      } catch (error) {
        if (error === lastError) throw error;
        lastError = error;
      }
      // Whoever asks next begins with another one.
      if (this.nodes[0] === node) this.nodes.push(this.nodes.shift());
    }
    throw lastError;
  }
}
