//! The codes that doors share. Each has its own beside them.

crate::codes! {
    /// The body is not JSON, or not an object.
    BAD_JSON = 400 "bad_json", "The body is not a JSON object", "Send one JSON object in UTF-8.";
    /// Fields are missing or wrong; `errors` names each.
    VALIDATION_FAILED = 400 "validation_failed", "Some fields are not valid", "Correct the fields named in `errors`.";
    /// `GET /ws` with headers that are no WebSocket handshake.
    BAD_HANDSHAKE = 400 "bad_handshake", "Not a WebSocket handshake", "Send the headers of RFC 6455 section 4.1.";
    /// The head cannot be understood.
    BAD_REQUEST = 400 "bad_request", "The request is malformed", "Send a request as RFC 9112 has it.";
    /// No bearer token.
    TOKEN_MISSING = 401 "token_missing", "The API key is missing", "Send `Authorization: Bearer <API_KEY>`; register to get a key.";
    /// An unknown or revoked API key.
    TOKEN_INVALID = 401 "token_invalid", "The API key is not valid", "Register again to get a fresh key.";
    /// Metrics, for somebody who is nobody's operator.
    FOR_WATCHERS = 403 "address_not_allowed", "This is for those who watch the node", "Ask at the health port, or from a network of `health.watchers`.";
    /// An operator wants the device gone.
    DEVICE_BANNED = 403 "device_banned", "The device is banned", "Ask the operator.";
    /// Operators let nobody in from the address.
    ADDRESS_BANNED = 403 "address_banned", "Nobody gets in from your address", "Ask the operator.";
    /// A recovery code that is not the device's, or does not count any more.
    RECOVERY_INVALID = 403 "recovery_invalid", "The recovery code does not fit", "Check the device id and each digit. A code works once, and for a phone with a key of its own; else ask the operator to release the id.";
    /// The recipient takes nothing from the sender.
    NOT_ACCEPTED = 403 "not_accepted", "The recipient does not accept the message", "Ask them by other means to approve your device id.";
    /// No such route.
    NOT_FOUND = 404 "not_found", "There is nothing here", "See the gateway's API reference for the paths.";
    /// The path exists, the method does not.
    METHOD_NOT_ALLOWED = 405 "method_not_allowed", "The method is not allowed", "Use a method named in the Allow field.";
    /// `AcceptFn` excludes JSON.
    NOT_ACCEPTABLE = 406 "not_acceptable", "Only application/json is offered", "Accept application/json.";
    /// The body did not come in time.
    REQUEST_TIMEOUT = 408 "request_timeout", "The request took too long to arrive", "Send the whole request at once; repeat it.";
    /// The device id is another key's, or must be proven by a signature.
    DEVICE_TAKEN = 409 "device_taken", "The device id is taken", "Register with the public key the device has, with a signature, or choose another id.";
    /// The message id was used for another content.
    MESSAGE_CONFLICT = 409 "message_conflict", "The message id was used for another content", "Choose a fresh message_id for new content.";
    /// The cluster does not allow that in its state.
    CONFLICT = 409 "conflict", "The cluster does not allow that now", "Look at the status, then repeat.";
    /// As many contacts as there may be.
    CONTACTS_FULL = 409 "too_many_contacts", "The device names as many others as it may", "Forget those that are not needed any more.";
    /// Signatures have set as many recovery codes as they may.
    RECOVERY_FULL = 409 "too_many_recovery_codes", "Too many recovery codes were set lately", "Send one that counts as `recovery_code`, or wait: each ends two weeks after another took its place.";
    /// As many linked devices as there may be.
    LINKS_FULL = 409 "too_many_links", "One of the devices is linked with as many others as it may be", "End a link that is not needed any more.";
    /// A body without length.
    LENGTH_REQUIRED = 411 "length_required", "The request has no body", "Send a body with Content-Length or chunked coding.";
    /// A body over the limit; it was not read.
    BODY_TOO_LARGE = 413 "body_too_large", "The body is too large", "Send less at once; status names the limits.";
    /// A body that is not JSON by its type.
    UNSUPPORTED_MEDIA_TYPE = 415 "unsupported_media_type", "The body must be application/json", "Send `Content-Type: application/json`.";
    /// The WebSocket path without an upgrade.
    UPGRADE_REQUIRED = 426 "upgrade_required", "This path speaks WebSocket", "Connect with a WebSocket client, version 13.";
    /// Too many requests of one device.
    RATE_LIMITED = 429 "rate_limited", "Too many requests", "Wait as Retry-After says, then go on more slowly.";
    /// The recipient's mailbox is full.
    MAILBOX_FULL = 429 "mailbox_full", "The recipient's mailbox is full", "Wait until the recipient has read, then repeat with the same message_id.";
    /// As much of the sender waits as may.
    SENDER_FULL = 429 "sender_quota_exceeded", "Too much of yours waits to be read", "Wait until your messages have been read, then repeat with the same message_id.";
    /// Header fields over the limits.
    HEAD_TOO_LARGE = 431 "headers_too_large", "The header fields are too large", "Send fewer or shorter header fields.";
    /// A defect of ours.
    INTERNAL = 500 "internal", "Something broke here", "Repeat the request with the same message_id; tell the operator if it persists.";
    /// The node has too much queued; nothing was done.
    OVERLOADED = 503 "overloaded", "The node is overloaded", "Nothing was done; repeat after Retry-After.";
    /// No quorum answered; the outcome is unknown.
    UNAVAILABLE = 503 "unavailable", "No quorum answered in time", "It is unknown whether it was done; repeat with the same message_id after Retry-After.";
    /// There is no room for large content; nothing was done.
    NO_SPACE = 507 "no_space", "There is no room for large messages, nor for new devices", "Nothing was done; smaller messages of devices that are here for a day are taken. Repeat later, or split it.";
    /// A disk failed; the outcome is unknown.
    STORAGE_FAILED = 503 "storage_failed", "A node's storage failed", "It is unknown whether it was done; repeat with the same message_id, at another node if there is one.";
    /// Too many connections.
    CONNECTION_LIMIT = 503 "connection_limit", "The node has too many connections", "Connect to another node, or again after Retry-After.";
    /// Not ready to serve.
    NOT_READY = 503 "not_ready", "The node is not ready", "Use another node.";
}
