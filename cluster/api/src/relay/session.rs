//! A client connection's subscription to its mailbox.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::{Accepted, AckItem, NewMessage, RelayError};
use crate::model::{Message, Priority};

/// A connection's subscription to a mailbox. Dropping it unsubscribes.
pub trait Session: Send + Sync + 'static {
    /// Reports that the connection has written these messages to its socket, which frees space in
    /// its delivery window.
    fn mark_delivered(&self, items: &[(Priority, u64)]);

    /// Acknowledges messages and returns the number of acknowledgements that were accepted.
    ///
    /// Messages that were not offered to this connection are ignored. The call returns immediately,
    /// and the session retries until the acknowledgement is committed.
    fn acknowledge(&self, items: &[AckItem]) -> u32;

    /// Reports that the device's WebSocket library has these messages, although the application
    /// may have missed them.
    ///
    /// The messages become *retained*. They are not pushed again and no longer count against their
    /// senders' quotas, but [`crate::Messaging::receive`] returns them until they are acknowledged,
    /// until the `pong-retention` setting has passed, or until the mailbox needs the space. While
    /// the feature `RetainedMessages` is disabled, they stay pending instead.
    ///
    /// Returns at once. The session retries until the change is committed.
    fn retain(&self, items: &[(Priority, u64)]);

    /// Retries the rejected pushes and resumes delivery after `delay`.
    fn resume_after(&self, delay: Duration);

    /// Stores a message like [`crate::Messaging::send`], but preserves the connection's send order.
    ///
    /// Messages with the same recipient and priority are accepted in the order in which their
    /// futures were first polled, even if nodes crash. Sends are pipelined. If the outcome of one
    /// message is unknown, later messages are not accepted until it is resolved.
    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>>;
}

/// A connection's bounded queue for pushes from the cluster.
pub trait PushSink: Send + Sync + 'static {
    /// Enqueues a push without blocking. Returns the push as an error if the queue is full or
    /// closed.
    fn push(&self, push: Push) -> Result<(), Push>;

    /// Returns `true` if a rejected push should be retried after [`Session::resume_after`].
    /// Otherwise a full queue closes the connection.
    fn supports_backpressure(&self) -> bool {
        false
    }
}

/// An event that the cluster pushes to a client connection.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub enum Push {
    /// Messages in delivery order. Each counts against the connection's delivery window until the
    /// connection calls [`Session::mark_delivered`].
    Messages(Vec<Arc<Message>>),
    /// A range of sequence numbers that will never be delivered.
    Skipped {
        /// The priority of the skipped messages.
        priority: Priority,
        /// The first skipped sequence number.
        from: u64,
        /// The last skipped sequence number.
        to: u64,
        /// The reason for the gap: `"expired"` or `"cancelled"`.
        reason: &'static str,
    },
    /// An ephemeral frame, encoded by the sender's frontend.
    Ephemeral(Bytes),
    /// A request to close the connection.
    Close(CloseReason),
}

/// The reason why the cluster closes a client connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum CloseReason {
    /// The connection's API key was revoked.
    KeyRevoked,
    /// The client reads too slowly.
    SlowReader,
    /// The node is shutting down. The client should reconnect to another node.
    NodeRestarting,
    /// The cluster cannot serve the connection at the moment.
    TryAgainLater,
}

/// The limit on messages that have been pushed to a connection but not yet written to its socket.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryWindow {
    /// Maximum number of messages in the window.
    pub messages: u32,
    /// Maximum total content size in the window, in bytes.
    pub bytes: u32,
}
