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
    /// A range of sequence numbers that will never be delivered.
    Skipped {
        /// The priority that the sequence numbers belong to.
        priority: Priority,
        /// The first skipped sequence number.
        from: u64,
        /// The last skipped sequence number.
        to: u64,
        /// The reason for the gap: `expired` or `cancelled`.
        reason: String,
    },
    /// The given device is not connected to receive ephemeral frames.
    Unavailable(DeviceId),
    /// An error that does not belong to any pending send.
    Rejected(ApiError),
    /// The client reconnected after its node shut down. No messages were lost or duplicated.
    Resumed(AuthMethod),
    /// The connection closed, with the gateway's close code if it sent one. This is the last event.
    Closed(Option<u16>),
}

/// The credential that authenticated a resumed connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// A resume ticket issued by the previous node.
    Ticket,
    /// The device's API key.
    ApiKey,
}
