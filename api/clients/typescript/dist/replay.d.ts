import { type Bytes } from "./bytes.js";
import type { Kind } from "./identity.js";
/** Returns the 16 bytes that stand for an item in a replay record. They sort by time. */
export declare const stampOf: (kind: Kind, id: string, time: Bytes) => Promise<Bytes>;
/** Looks an item up in the replay record of its sender. */
export declare function checkStamp(record: Bytes | undefined, stamp: Bytes): "new" | "replay" | "too_old";
/** Returns the record with one more item. Evicting the oldest item raises the floor. */
export declare function addStamp(record: Bytes | undefined, stamp: Bytes): Bytes;
/** The ids of the signals whose time is still close enough to the local clock. */
export declare class SignalFilter {
    #private;
    /** Returns whether a signal is recent and new. A full table admits no signal. */
    admit(sender: string, id: string, timeMs: number, nowMs: number): boolean;
}
