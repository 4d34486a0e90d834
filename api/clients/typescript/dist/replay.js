// Protection against a relay that delivers an envelope again (docs/reference/encryption.md).
import { compare, concat, sha256, utf8 } from "./bytes.js";
import { HeliographError } from "./errors.js";
const TIME_BYTES = 8;
const STAMP_BYTES = 16;
/** The number of items in a replay record, as the format defines it. */
const MAX_STAMPS = 4096;
/** The largest difference between a signal's time and the local clock. */
const SIGNAL_WINDOW_MS = 10 * 60 * 1000;
/** A call needs a few dozen signals, so this is enough for 100 calls in one window. */
const MAX_SIGNAL_IDS = 4096;
/** Returns the 16 bytes that stand for an item in a replay record. They sort by time. */
export const stampOf = async (kind, id, time) => concat(time, await sha256(utf8(`${kind}\n${id}`))).slice(0, STAMP_BYTES);
function parse(record = new Uint8Array(TIME_BYTES)) {
    if (record.length % STAMP_BYTES !== TIME_BYTES) {
        const message = "A replay record in the store is corrupt. Restore or delete the record.";
        throw new HeliographError("invalid_store", message);
    }
    const stamps = [];
    for (let offset = TIME_BYTES; offset < record.length; offset += STAMP_BYTES) {
        stamps.push(record.subarray(offset, offset + STAMP_BYTES));
    }
    return { floor: record.subarray(0, TIME_BYTES), stamps };
}
/** Looks an item up in the replay record of its sender. */
export function checkStamp(record, stamp) {
    const { floor, stamps } = parse(record);
    if (stamps.some((other) => compare(other, stamp) === 0))
        return "replay";
    return compare(stamp.subarray(0, TIME_BYTES), floor) > 0 ? "new" : "too_old";
}
/** Returns the record with one more item. Evicting the oldest item raises the floor. */
export function addStamp(record, stamp) {
    let { floor, stamps } = parse(record);
    if (checkStamp(record, stamp) === "new")
        stamps.push(stamp);
    stamps.sort(compare);
    for (const evicted of stamps.splice(0, Math.max(stamps.length - MAX_STAMPS, 0))) {
        const time = evicted.subarray(0, TIME_BYTES);
        if (compare(time, floor) > 0)
            floor = time;
    }
    return concat(floor, ...stamps);
}
/** The ids of the signals whose time is still close enough to the local clock. */
export class SignalFilter {
    #times = new Map();
    /** Returns whether a signal is recent and new. A full table admits no signal. */
    admit(sender, id, timeMs, nowMs) {
        if (Math.abs(nowMs - timeMs) > SIGNAL_WINDOW_MS)
            return false;
        for (const [key, time] of this.#times) {
            if (nowMs - time > SIGNAL_WINDOW_MS)
                this.#times.delete(key);
        }
        const key = `${sender}\n${id}`;
        if (this.#times.has(key) || this.#times.size >= MAX_SIGNAL_IDS)
            return false;
        this.#times.set(key, Math.max(timeMs, nowMs));
        return true;
    }
}
