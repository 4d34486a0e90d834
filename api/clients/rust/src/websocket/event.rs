//! Events received from a gateway over a WebSocket.

use heliograph_cluster_api::model::{DeviceId, Priority};
use serde_json::Value;

use crate::{ReceivedMessage, error::ApiError};

/// A message or notification that the client receives over a WebSocket, or a change in the
/// connection's state.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
#[expect(clippy::large_enum_variant, reason = "nearly all events are messages")]
pub enum ClientEvent {
    /// A message for this device.
    Message(ReceivedMessage),
    /// The JSON of an `audio_stream` or `video_signal` frame, which another device sent as part of
    /// a call.
    Ephemeral(Value),
    /// The server will never deliver the messages in a range of sequence numbers, because those
    /// messages expired or were canceled.
    Skipped {
        /// The priority of the skipped messages. Each priority has its own sequence numbers.
        priority: Priority,
        /// The sequence number of the first message that will not be delivered.
        from: u64,
        /// The sequence number of the last message that will not be delivered.
        to: u64,
        /// The reason why the server skipped these messages: `expired` or `cancelled`.
        reason: String,
    },
    /// An audio or video frame could not be forwarded, because the given recipient device is not
    /// connected.
    Unavailable(DeviceId),
    /// The server reported an error on the WebSocket, and no `send` call is waiting for that
    /// response.
    Rejected(ApiError),
    /// The client reconnected automatically, because its node shut down or because it moved to
    /// another of its [`Nodes`](crate::Nodes). No messages were lost or duplicated.
    Resumed(AuthMethod),
    /// The WebSocket closed, and no more events follow. Contains the server's close code, if the
    /// server sent one.
    Closed(Option<u16>),
}

/// The kind of credential with which the client authenticated after reconnecting a WebSocket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// The client reconnected with a single-use credential, which it received from the node that
    /// was shutting down.
    Ticket,
    /// The client reconnected with the device's API key.
    ApiKey,
}
