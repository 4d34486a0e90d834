//! Events received from a gateway over a WebSocket.

use heliograph_cluster_api::model::{DeviceId, Priority};
use serde_json::Value;

use crate::{error::ApiError, types::ReceivedMessage};

/// An event received from a gateway.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum ClientEvent {
    /// A message for this device.
    Message(ReceivedMessage),
    /// A complete `audio_stream` or `video_signal` frame.
    Ephemeral(Value),
    /// The messages in a range of sequence numbers will never be delivered, because they expired or
    /// were canceled.
    Skipped {
        /// The priority of the skipped messages. Each priority has its own sequence numbers.
        priority: Priority,
        /// The sequence number of the first message that will not be delivered.
        from: u64,
        /// The sequence number of the last message that will not be delivered.
        to: u64,
        /// The reason why the messages will not be delivered: `expired` or `cancelled`.
        reason: String,
    },
    /// An audio or video frame could not be forwarded, because the given recipient device is not
    /// connected.
    Unavailable(DeviceId),
    /// The gateway reported an error that is not the response to any `send` call in progress.
    Rejected(ApiError),
    /// The client reconnected after its node shut down. No messages were lost or duplicated.
    Resumed(AuthMethod),
    /// The connection closed, with the gateway's close code if it sent one. This is the last event.
    Closed(Option<u16>),
}

/// The credential that authenticated a resumed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// A single-use credential that the previous node gave to the client before that node shut
    /// down.
    Ticket,
    /// The device's API key.
    ApiKey,
}
