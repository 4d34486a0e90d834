//! What this door says no with: what doors share, and its own.

pub use heliograph_server::codes::*;

heliograph_server::codes! {
    /// No `X-MOSA-Timestamp`.
    TIMESTAMP_MISSING = 401 "timestamp_missing", "X-MOSA-Timestamp is missing", "Send the current Unix time in seconds as X-MOSA-Timestamp.";
    /// `X-MOSA-Timestamp` is no number.
    TIMESTAMP_INVALID = 401 "timestamp_invalid", "X-MOSA-Timestamp is not a number", "Send the current Unix time in seconds as X-MOSA-Timestamp.";
    /// `X-MOSA-Timestamp` is too far from the server's time.
    TIMESTAMP_SKEWED = 401 "timestamp_skewed", "X-MOSA-Timestamp is too far from the server's time", "Set the device's clock, or correct for `server_time`.";
    /// A signature that does not verify.
    SIGNATURE_INVALID = 401 "signature_invalid", "The signature does not verify", "Get a challenge at /api/v1/auth/challenge?device_id=…, sign its `text` with the key of `public_key`, and send `signature` and `challenge`; each works once, for 5 minutes.";
    /// Registration is closed.
    REGISTRATION_CLOSED = 403 "registration_closed", "This gateway takes no registrations", "Ask the operator to add the device.";
    /// No invitation where one is needed, or one that lets nobody in (any more).
    INVITATION_INVALID = 403 "invitation_invalid", "Only invited devices may register", "Type in the address that the operator gave you, or send its token as `invite`; ask the operator for another one if it is over.";
    /// What an operator has switched off.
    SWITCHED_OFF = 403 "switched_off", "The operator has switched this off", "Do without: status tells what this gateway offers.";
    /// Too many new devices of one address.
    REGISTRATIONS_MAX = 429 "registrations_max", "Too many new devices come from your address", "Wait as Retry-After says, or ask the operator for an invitation.";
    /// A code that no other device shows.
    LINK_INVALID = 403 "link_invalid", "No device shows this code", "Have the other device show another one: each is for one device, and for ten minutes.";
    /// Another device's mailbox.
    FORBIDDEN = 403 "forbidden", "Only the device itself may read its mailbox", "Use the device id that the API key belongs to.";
    /// A message's content over the limit.
    CONTENT_TOO_LARGE = 413 "content_too_large", "The content is too large", "Send it as a file, or split it; status names the limit.";
    /// A message that nobody remembers.
    MESSAGE_UNKNOWN = 404 "message_unknown", "There is no such message of yours", "It was never accepted, or left the mailbox longer ago than status says in `dedup_window_seconds`.";
    /// The last chunk came before others.
    CHUNKS_MISSING = 409 "chunks_missing", "Chunks of the file are missing", "This one is stored. Send those that `missing` names; the file is whole once they are there.";
    /// A file for more devices than one may be.
    RECIPIENTS_MAX = 409 "recipients_max", "The file is for too many", "One file is for at most 256 devices: send it again with another message_id.";
    /// The time of a file is over.
    FILE_GONE = 410 "file_gone", "The file is gone", "Its time is over. Send it again with a fresh message_id.";
    /// Every copy of a part of the file is lost.
    FILE_LOST = 410 "file_lost", "The gateway has lost the file", "The gateway has lost the file. Ask the sender to send it again.";
    /// Nothing of a range is in the file.
    RANGE_NOT_THERE = 416 "range_not_there", "The file has no such part", "Ask for a part that begins before its end; Content-Range names its length.";
    /// The sender has too much stored in files.
    FILES_FULL = 429 "files_full", "Too much of yours waits to be fetched", "Wait until your files have been fetched, or their time is over, then repeat.";
    /// A WebSocket frame before `auth`.
    AUTH_REQUIRED = 401 "auth_required", "The first frame must be auth", "Send {\"type\":\"auth\",\"token\":API_KEY} first.";
    /// No `auth` frame in time.
    AUTH_TIMEOUT = 401 "auth_timeout", "No auth frame came in time", "Send {\"type\":\"auth\",\"token\":API_KEY} right after connecting.";
    /// A second `auth` frame.
    ALREADY_AUTHENTICATED = 409 "already_authenticated", "The connection is authenticated", "Open another connection for another key.";
    /// A frame of a device that is not attached.
    NOT_ATTACHED = 403 "not_attached", "The device is not attached to this connection", "Send {\"type\":\"attach\",\"token\":API_KEY} with its key first, or leave `sender_id` out to speak for yourself.";
    /// More attached devices than one connection carries.
    ATTACHED_MAX = 409 "attached_max", "The connection carries as many devices as it may", "Open another connection for more.";
    /// A frame without a `type`, or an unknown one.
    UNKNOWN_TYPE = 400 "unknown_type", "The frame type is unknown", "See the reference for the frame types.";
    /// A frame type that is specified and not offered here.
    NOT_SUPPORTED = 501 "not_supported", "This gateway does not offer that yet", "Do without, or use another gateway.";
}
