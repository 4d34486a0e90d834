import type { Bytes } from "./bytes.js";
import type { Frame } from "./connection.js";
/** The properties of every received message. */
export interface BaseMessage {
    /** The id that the sender chose. Together with `sender`, it identifies a repeated message. */
    id: string;
    /** The sender's device id. It is authenticated only if the message has the type `message`. */
    sender: string;
    /** The time at which the relay accepted the message. */
    acceptedAt: Date;
    /** Deletes the message from the relay. Call this after the app has processed the message. */
    ack(): Promise<void>;
}
/** A message that was decrypted, which also proves who sent it. */
export interface DecryptedMessage extends BaseMessage {
    type: "message";
    bytes: Bytes;
    /** The content, decoded as UTF-8. */
    readonly text: string;
    /** The encrypted content, as the relay stored it. */
    envelope: Bytes;
}
/** The announcement of a file. Only a successful download proves who sent the file. */
export interface FileMessage extends BaseMessage {
    type: "file";
    fileId: string;
    /** The size of the encrypted file in bytes. */
    size: number;
}
/** The relay's report on a message that was sent with `receipt: true`. It is not authenticated. */
export interface Receipt extends BaseMessage {
    type: "receipt";
    /** The id of the message that this device sent. */
    receiptFor: string;
    status: "acknowledged" | "expired";
}
/** A message whose content and sender cannot be verified. It stays on the relay until `ack()`. */
export interface UnreadableMessage extends BaseMessage {
    type: "unreadable";
    /**
     * `unknown_contact`, `not_encrypted`, `decryption_failed`, `content_lost`, or
     * the code of an error from the key store.
     */
    reason: string;
    /** An explanation of `reason` for developers. */
    detail: string;
}
/** Anything that `Client.messages()` yields. Check `type` first. */
export type Message = DecryptedMessage | FileMessage | Receipt | UnreadableMessage;
/**
 * Frames that the app has not yet taken, without the duplicates that follow a reconnect.
 *
 * The relay bounds this queue, because it limits the number of unacknowledged messages.
 */
export declare class Inbox {
    #private;
    push(frame: Frame): void;
    markAcknowledged(frame: Frame): void;
    close(): void;
    /** Waits for the next frame. Returns `undefined` after `close()`. */
    next(): Promise<Frame | undefined>;
}
