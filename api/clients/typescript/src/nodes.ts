// Chooses the node that a client uses, by the rules under "Choosing a node" in ../../README.md.

import type { Scope } from "./scope.js";

/** Shorter than the 60 s after which many proxies close an idle connection. */
export const DEFAULT_HEARTBEAT_MS = 30_000;
/** The wait before the first check of a node. Even across regions, a response takes less time. */
const CHECK_STEP_MS = 1000;
/** Checks become rarer during a long wait, so that they use little of a slow link. */
const MAX_CHECK_INTERVAL_MS = 10_000;
/** Enough for a new TLS connection to another continent. */
const PROBE_TIMEOUT_MS = 2000;
/** The time by which a node's probe precedes the probes of the other nodes. */
const [MIN_HEAD_START_MS, MAX_HEAD_START_MS] = [1000, 64_000];
/** Each return doubles the wait before the next return, up to 8 times the heartbeat interval. */
const MAX_RETURN_DOUBLINGS = 3;
/** After this many heartbeat intervals without a return, the wait starts over. */
const CALM_HEARTBEATS = 20;

/** The results of a probe, from worst to best. A node with `REJECTED` returned status 4xx. */
const [DOWN, REJECTED, DEGRADED, ONLINE] = [0, 1, 2, 3];

interface Node {
  url: string;
  /** Interrupt the requests and the streams that use this node. */
  requests: Set<() => void>;
  streams: Set<() => void>;
  nextCheckAt: number;
  successes: number;
}

/** The URLs that the app listed, in order of preference. */
export class Nodes {
  #nodes: Node[];
  #current: Node;
  #scope: Scope;
  #heartbeatMs: number;
  #headStartMs = MIN_HEAD_START_MS;
  #nextReturnProbeAt = Infinity;
  /** The preferred node that was online in the last probe. */
  #candidate: Node | undefined;
  #returns = 0;
  #returnedAt = 0;

  constructor(urls: string[], scope: Scope, heartbeatMs = DEFAULT_HEARTBEAT_MS) {
    this.#nodes = [...new Set(urls)].map((url) => ({
      url,
      requests: new Set(),
      streams: new Set(),
      nextCheckAt: 0,
      successes: 0,
    }));
    this.#current = this.#nodes[0]!;
    this.#scope = scope;
    this.#heartbeatMs = heartbeatMs;
  }

  get count(): number {
    return this.#nodes.length;
  }

  /** The URL of the node that gets the next request. */
  get url(): string {
    return this.#current.url;
  }

  /** Moves to the node after `url`, unless a concurrent request has already moved on. */
  failOver(url: string): void {
    if (url !== this.url) return;
    this.#moveTo(this.#nodes[(this.#nodes.indexOf(this.#current) + 1) % this.count]!);
  }

  /** Records that a request to `url` has succeeded. */
  recordSuccess(url: string): void {
    this.#find(url).successes++;
    this.#headStartMs = MIN_HEAD_START_MS;
  }

  /** Calls `interrupt` if a user of `url` must move. Returns a function that removes it. */
  onAbandon(url: string, kind: "requests" | "streams", interrupt: () => void): () => void {
    const callbacks = this.#find(url)[kind];
    callbacks.add(interrupt);
    return () => callbacks.delete(interrupt);
  }

  /** Checks the node repeatedly, until the returned function is called to end the wait. */
  watch(url: string): () => void {
    let timer: ReturnType<typeof setTimeout> | undefined;
    const schedule = (delayMs: number) => {
      timer = setTimeout(() => {
        schedule(Math.min(delayMs + CHECK_STEP_MS, MAX_CHECK_INTERVAL_MS));
        void this.#check(this.#find(url));
      }, delayMs);
    };
    if (this.count > 1) schedule(CHECK_STEP_MS);
    return () => clearTimeout(timer);
  }

  /** Probes the nodes before `url` if that is due, and returns to one that has stayed online. */
  async considerReturn(url: string): Promise<void> {
    if (performance.now() < this.#nextReturnProbeAt) return;
    const preferred = this.#nodes.slice(0, this.#nodes.indexOf(this.#find(url)));
    if (!preferred.length) return;
    this.#nextReturnProbeAt = Infinity;
    const results = await Promise.all(preferred.map((node) => this.#probe(node)));
    const best = preferred[results.indexOf(ONLINE)];
    if (best && best === this.#candidate) {
      this.#returns = Math.min(this.#returns + 1, MAX_RETURN_DOUBLINGS);
      this.#returnedAt = performance.now();
      this.#moveTo(best);
      for (const node of this.#nodes.slice(this.#nodes.indexOf(best) + 1)) {
        for (const interrupt of node.streams) interrupt();
      }
    } else {
      this.#scheduleReturnProbe(best);
    }
  }

  /** Abandons `node` if another node is in better health. */
  async #check(node: Node): Promise<void> {
    if (performance.now() < node.nextCheckAt) return;
    node.nextCheckAt = Infinity;
    const better = await this.#findBetter(node);
    node.nextCheckAt = performance.now() + CHECK_STEP_MS;
    if (!better) return;
    // A saturated link can make every node look dead in turn. Requests must finish even then.
    if (node.requests.size) this.#headStartMs = Math.min(2 * this.#headStartMs, MAX_HEAD_START_MS);
    this.#moveTo(better);
    for (const interrupt of [...node.requests, ...node.streams]) interrupt();
  }

  async #findBetter(node: Node): Promise<Node | undefined> {
    const { successes } = node;
    const own = this.#probe(node, this.#headStartMs + PROBE_TIMEOUT_MS);
    const isUsable = (result: unknown) => result === ONLINE || result === REJECTED;
    let timer;
    const headStart = new Promise((resolve) => (timer = setTimeout(resolve, this.#headStartMs)));
    const early = await Promise.race([own, headStart]);
    clearTimeout(timer);
    if (isUsable(early)) return undefined;
    const probes = this.#nodes.map((other) => (other === node ? own : this.#probe(other)));
    const [results, result] = [await Promise.all(probes), await own];
    // A browser opens only 6 connections to a node, so a probe can wait behind other requests.
    if (isUsable(result) || (result === DOWN && node.successes > successes)) return undefined;
    const best = Math.max(...results);
    return best > Math.max(result, REJECTED) ? this.#nodes[results.indexOf(best)] : undefined;
  }

  /** The request has no API key and no other headers, so a browser needs no CORS preflight. */
  async #probe({ url }: Node, timeoutMs = PROBE_TIMEOUT_MS): Promise<number> {
    const controller = new AbortController();
    const timer = setTimeout(() => controller.abort(), timeoutMs);
    const remove = this.#scope.onClose(() => controller.abort());
    try {
      const init = { cache: "no-store", redirect: "error", signal: controller.signal } as const;
      const response = await fetch(`${url}/api/v1/gateway/status`, init);
      const body = await response.text();
      if (!response.ok) return response.status < 500 ? REJECTED : DOWN;
      const { status } = JSON.parse(body);
      return status === "online" ? ONLINE : typeof status === "string" ? DEGRADED : DOWN;
    } catch {
      return DOWN;
    } finally {
      clearTimeout(timer);
      remove();
    }
  }

  #moveTo(node: Node): void {
    this.#current = node;
    this.#scheduleReturnProbe(undefined);
  }

  #scheduleReturnProbe(candidate: Node | undefined): void {
    const now = performance.now();
    if (now - this.#returnedAt > CALM_HEARTBEATS * this.#heartbeatMs) this.#returns = 0;
    this.#candidate = candidate;
    this.#nextReturnProbeAt = now + this.#heartbeatMs * 2 ** this.#returns * (0.5 + Math.random());
  }

  #find(url: string): Node {
    return this.#nodes.find((node) => node.url === url)!;
  }
}
