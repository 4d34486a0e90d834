//! Options for receiving messages.

use std::time::Duration;

use heliograph_cluster_api::{AckPolicy, model::Priority};

/// The way a WebSocket client confirms that it received a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// The client confirms the messages that it has read by answering the server's WebSocket Ping
    /// with a Pong.
    ///
    /// A Pong does not delete two kinds of messages: those that were already waiting when the
    /// connection opened, and those delivered in the connection's first 10 seconds. The server does
    /// not push these messages again. The REST API still returns them until the client acknowledges
    /// them explicitly.
    Pong,
    /// The application confirms each received message by sending an acknowledgment for it.
    Explicit,
}

impl AckMode {
    /// Returns the `ack` field of an `auth` frame. A client cannot request Pongs, so it leaves the
    /// choice to the gateway instead.
    pub(crate) fn requested_policy(self) -> Option<AckPolicy> {
        (self == Self::Explicit).then_some(AckPolicy::Explicit)
    }
}

/// Options for fetching a device's waiting messages from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// Maximum number of messages that one request fetches from the mailbox.
    pub limit: usize,
    /// Maximum time that the server waits for a message if the mailbox is empty. With zero, the
    /// server responds immediately.
    pub wait: Duration,
    /// The priority and sequence number of a message. If set, only messages that come after that
    /// message in delivery order are returned.
    pub after: Option<(Priority, u64)>,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { limit: 100, wait: Duration::ZERO, after: None }
    }
}

impl ReceiveOptions {
    pub(crate) fn to_query(self) -> String {
        let mut query = format!("limit={}&wait={}", self.limit, self.wait.as_secs());
        if let Some((priority, seq)) = self.after {
            query.push_str(&format!("&after={}:{seq}", priority.name()));
        }
        query
    }
}
