/** A set of operations that are canceled together. */
export class Scope {
    isClosed = false;
    #callbacks = new Set();
    /** Calls `cancel` when the scope is closed. Returns a function that removes the callback. */
    onClose(cancel) {
        if (this.isClosed)
            cancel();
        else
            this.#callbacks.add(cancel);
        return () => this.#callbacks.delete(cancel);
    }
    close() {
        this.isClosed = true;
        for (const cancel of this.#callbacks)
            cancel();
        this.#callbacks.clear();
    }
    /** Waits for `ms` milliseconds, or until the scope is closed. */
    async sleep(ms) {
        let remove = () => { };
        let timer;
        await new Promise((resolve) => {
            timer = setTimeout(resolve, ms);
            remove = this.onClose(resolve);
        });
        clearTimeout(timer);
        remove();
    }
}
/** Returns an exponential backoff delay. Jitter keeps clients from retrying at the same moment. */
export const backoffMs = (failures, minMs, maxMs) => Math.min(minMs * 2 ** failures, maxMs) * (0.5 + Math.random());
