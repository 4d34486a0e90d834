//! Waking a sleeping device for a message or a call.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::model::DeviceId;

/// Time for which a call offer is held. It is long enough for a user to open the app from a
/// notification, and about as long as a caller waits for an answer.
pub const CALL_OFFER_TTL: Duration = Duration::from_secs(45);

/// A request to send a push notification to a device.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct WakeUp {
    /// The device to wake.
    pub device: DeviceId,
    /// The reason why the device must wake up.
    pub reason: WakeReason,
}

/// The reason for a [`WakeUp`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// A message is waiting in the device's mailbox.
    Message,
    /// A call offer is held for the device.
    Call {
        /// The time at which the offer is discarded.
        expires_at: Instant,
    },
}

/// The role of a signaling frame in a call. See [`crate::Messaging::send_call_signal`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum SignalKind {
    /// Starts a call, and replaces the sender's earlier offer.
    Offer,
    /// Ends or declines a call.
    HangUp,
    /// Any other signal, such as an ICE candidate or an answer.
    Other,
}
