// Asks the relay in an account's name: any node of it, and the next one where that one is silent.

import { toBase64 } from "../bytes.js";

// How long a bad network may take.
const PATIENCE_MS = 20_000;
// What a node answers that another one may answer better.
const ELSEWHERE = [502, 503, 504];

const TOO_FAST = "rate_limited";

// Ends what was asked before the network came back: on the old connection nothing would come.
let back = new AbortController();
addEventListener("online", () => {
  back.abort();
  back = new AbortController();
});

// The relay has understood, and does not do it. `code` is stable, the message says what to do.
export class Refused extends Error {
  constructor(problem, answer) {
    super(problem.detail ?? answer.statusText);
    this.code = problem.code;
    this.status = answer.status;
    this.waitMs = 1000 * Number(answer.headers.get("Retry-After"));
    // The same would be refused again; not so where somebody was only too fast.
    this.isFinal = answer.status < 500 && problem.code !== TOO_FAST;
  }
}

export class Relay {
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
  async learnNodes() {
    const { capabilities } = await this.call("GET", "gateway/status");
    const others = (capabilities.nodes ?? []).map((url) => url.replace(/^ws/, "http").replace(/\/ws$/, ""));
    this.nodes = [...new Set([...this.nodes, ...others])];
    return others;
  }

  // Answers JSON; `waitMs` is how long the relay was asked to wait with it.
  async ask(method, path, body, waitMs = 0, isAgain = false) {
    const token = (this.token ??= this.signIn());
    // Another node knows what the one before has done.
    const once = method === "POST" && { "Idempotency-Key": crypto.randomUUID() };
    try {
      const headers = { Authorization: `Bearer ${await token}`, ...once };
      return await this.call(method, `mesh/${path}`, body, waitMs, headers);
    } catch (error) {
      if (error.status !== 401 || isAgain) throw error;
      // It has run out.
      if (this.token === token) this.token = undefined;
      return this.ask(method, path, body, waitMs, true);
    }
  }

  signIn() {
    return this.prove().catch((error) => {
      this.token = undefined;
      throw error;
    });
  }

  async prove() {
    const { privateKey, publicKey } = this.key;
    const path = `mesh/auth/challenge?public_key=${encodeURIComponent(publicKey)}`;
    const { text, challenge } = await this.call("GET", path);
    const signed = await crypto.subtle.sign("Ed25519", privateKey, new TextEncoder().encode(text));
    const signature = toBase64(new Uint8Array(signed));
    const { token } = await this.call("POST", "mesh/auth/token", { public_key: publicKey, challenge, signature });
    return token;
  }

  async call(method, path, body, waitMs = 0, headers = {}) {
    const options = { method, headers: { "Content-Type": "application/json", ...headers }, body: JSON.stringify(body) };
    const cancel = waitMs > 0 ? [this.polls.signal] : [];
    let failed;
    for (const node of [...this.nodes]) {
      try {
        const signal = AbortSignal.any([AbortSignal.timeout(PATIENCE_MS + waitMs), back.signal, ...cancel]);
        const answer = await fetch(`${node}/api/v1/${path}`, { ...options, signal });
        const json = await answer.json();
        if (answer.ok) return json;
        failed = new Refused(json, answer);
        if (!ELSEWHERE.includes(answer.status)) throw failed;
      } catch (error) {
        if (error === failed) throw error;
        failed = error;
      }
      // Whoever asks next begins with another one.
      if (this.nodes[0] === node) this.nodes.push(this.nodes.shift());
    }
    throw failed;
  }
}
