/** A set of operations that are canceled together. */
export declare class Scope {
    #private;
    isClosed: boolean;
    /** Calls `cancel` when the scope is closed. Returns a function that removes the callback. */
    onClose(cancel: () => void): () => void;
    close(): void;
    /** Waits for `ms` milliseconds, or until the scope is closed. */
    sleep(ms: number): Promise<void>;
}
/** Returns an exponential backoff delay. Jitter keeps clients from retrying at the same moment. */
export declare const backoffMs: (failures: number, minMs: number, maxMs: number) => number;
