import type { Scope } from "./scope.js";
/** Shorter than the 60 s after which many proxies close an idle connection. */
export declare const DEFAULT_HEARTBEAT_MS = 30000;
/** The URLs that the app listed, in order of preference. */
export declare class Nodes {
    #private;
    constructor(urls: string[], scope: Scope, heartbeatMs?: number);
    get count(): number;
    /** The URL of the node that gets the next request. */
    get url(): string;
    /** Moves to the node after `url`, unless a concurrent request has already moved on. */
    failOver(url: string): void;
    /** Records that a request to `url` has succeeded. */
    recordSuccess(url: string): void;
    /** Calls `interrupt` if a user of `url` must move. Returns a function that removes it. */
    onAbandon(url: string, kind: "requests" | "streams", interrupt: () => void): () => void;
    /** Checks the node repeatedly, until the returned function is called to end the wait. */
    watch(url: string): () => void;
    /** Probes the nodes before `url` if that is due, and returns to one that has stayed online. */
    considerReturn(url: string): Promise<void>;
}
