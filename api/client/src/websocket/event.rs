//! What comes over a WebSocket from a gateway.

use heliograph_cluster_api::model::{DeviceId, Priority};
use serde_json::Value;

use crate::{error::ApiError, types::ReceivedMessage};

/// What comes from a gateway.
#[derive(Debug, Clone, PartialEq)]
#[non_exhaustive]
pub enum ClientEvent {
    /// A message.
    Message(ReceivedMessage),
    /// An `audio_stream` or `video_signal` frame, whole.
    Ephemeral(Value),
    /// Numbers that will never come.
    Skipped {
        /// The priority.
        priority: Priority,
        /// First number.
        from: u64,
        /// Last number.
        to: u64,
        /// Why: `expired` or `cancelled`.
        reason: String,
    },
    /// Nobody listens to live frames for this device.
    Unavailable(DeviceId),
    /// An error that belongs to no letter on its way.
    Rejected(ApiError),
    /// The node went away and the connection goes on at another one. Nothing was lost, and nothing
    /// comes again that came before.
    Resumed(AuthMethod),
    /// The connection ended, with the gateway's code if it gave one. Nothing comes after.
    Closed(Option<u16>),
}

/// How a connection that goes on was let in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AuthMethod {
    /// By the ticket that the former node gave it.
    Ticket,
    /// By the API key.
    ApiKey,
}
