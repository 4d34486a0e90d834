// The messages that an app receives, and the queue in which they wait for the app.
/**
 * The number of acknowledged messages that are remembered. A message can be delivered again while
 * its acknowledgment is still in flight. By default, a mailbox holds at most this many messages.
 */
export const MAX_ACKNOWLEDGED = 10000;
const keyOf = (frame) => `${frame.priority} ${frame.seq} ${frame.message_id}`;
/**
 * Frames that the app has not yet taken, without the duplicates that follow a reconnect.
 *
 * The relay bounds this queue, because it limits the number of unacknowledged messages.
 */
export class Inbox {
    #frames = [];
    #unacknowledged = new Set();
    #acknowledged = new Set();
    #isClosed = false;
    #wake = () => { };
    /** Returns `false` if the stream has seen the frame before. */
    admit(frame) {
        const key = keyOf(frame);
        if (this.#unacknowledged.has(key) || this.#acknowledged.has(key))
            return false;
        this.#unacknowledged.add(key);
        return true;
    }
    push(frame) {
        if (!this.admit(frame))
            return;
        this.#frames.push(frame);
        this.#wake();
    }
    /** Queues an event of a group between the frames. */
    pushEvent(take) {
        this.#frames.push(take);
        this.#wake();
    }
    markAcknowledged(frame) {
        this.#unacknowledged.delete(keyOf(frame));
        this.#acknowledged.add(keyOf(frame));
        if (this.#acknowledged.size > MAX_ACKNOWLEDGED) {
            this.#acknowledged.delete(this.#acknowledged.values().next().value);
        }
    }
    close() {
        this.#isClosed = true;
        this.#wake();
    }
    /** Waits for the next frame. Returns `undefined` after `close()`. */
    async next() {
        if (!this.#frames.length && !this.#isClosed) {
            await new Promise((resolve) => (this.#wake = resolve));
        }
        return this.#isClosed ? undefined : this.#frames.shift();
    }
}
