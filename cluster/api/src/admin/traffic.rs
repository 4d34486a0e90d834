//! Message rates and waiting messages, as shown in the cluster status.
//!
//! These types are also the admin API's JSON format, so fields may be added but never renamed.

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The recent traffic of one node or of the whole cluster. Each event is counted by only one node.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Traffic {
    /// The length of the period that the counts and latencies cover, in seconds. Divide a count by
    /// this value to get a rate.
    pub window_seconds: u32,
    /// Messages that were stored in a mailbox, including receipts.
    pub accepted: u64,
    /// Messages that were sent to a recipient, including repeated deliveries.
    pub delivered: u64,
    /// Messages that their recipient confirmed.
    pub acknowledged: u64,
    /// Messages that were deleted because they waited too long.
    pub expired: u64,
    /// Attempts to send a message that ended with an error.
    pub rejected: u64,
    /// The median time to accept a message, in microseconds. `None` if no message was accepted.
    pub latency_p50_us: Option<u64>,
    /// The 99th percentile of the time to accept a message, in microseconds. `None` if no message
    /// was accepted.
    pub latency_p99_us: Option<u64>,
    /// Client connections that are currently subscribed to a mailbox.
    pub connections: u64,
}

/// The messages that wait for their recipient's acknowledgement, in one shard or in several.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct Backlog {
    /// The number of waiting messages.
    pub messages: u64,
    /// The size of one copy of the waiting messages, in bytes.
    pub bytes: u64,
    /// The age of the oldest waiting message in seconds, or 0 if no message is waiting.
    pub oldest_age_seconds: u64,
}

impl Backlog {
    /// Returns the backlog of two sets of shards together.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            messages: self.messages + other.messages,
            bytes: self.bytes + other.bytes,
            oldest_age_seconds: self.oldest_age_seconds.max(other.oldest_age_seconds),
        }
    }
}
