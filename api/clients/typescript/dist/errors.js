/**
 * An error from this package.
 *
 * `code` is one of the relay's error codes, such as `mailbox_full`, or one of these:
 *
 * - `unreachable`: no node responded. A message may or may not have been accepted.
 * - `invalid_argument`: a URL, device id or contact link is malformed.
 * - `unknown_contact`: the other device has not been added with `addContact`.
 * - `contact_conflict`: the store has a different key for the same device.
 * - `not_encrypted`: the sender did not encrypt a message or file.
 * - `file_changed`: a file was modified during its upload.
 * - `decryption_failed`: the data was modified, or the claimed sender did not encrypt it.
 * - `gateway_mismatch`: the relay's name does not match its URL.
 * - `redirected`: the server responded with a redirect, which the client never follows.
 * - `invalid_store`: a stored key is corrupt.
 * - `unsupported`: the platform lacks a required feature.
 * - `already_receiving`: another `messages()` loop of the client is running.
 * - `connection_rejected`: the relay closed the WebSocket, and a reconnect would not help.
 * - `closed`: the client has been closed.
 */
export class HeliographError extends Error {
    name = "HeliographError";
    code;
    /** The HTTP status, if the error comes from an HTTP response. */
    status;
    /** The time that the relay asks the client to wait before a retry, in milliseconds. */
    retryAfterMs;
    /** The id of the message or upload that failed. Pass the id to a retry to avoid a duplicate. */
    id;
    constructor(code, message, details = {}) {
        super(message, details);
        this.code = code;
        this.status = details.status;
        this.retryAfterMs = details.retryAfterMs;
        this.id = details.id;
    }
    /** Whether the same request may succeed later or on another node. */
    get isRetryable() {
        const status = this.status ?? 0;
        return this.code === "unreachable" || status === 408 || status === 429 || status >= 500;
    }
}
