//! Divides `shutdown.timeout` among the steps of a graceful shutdown.

use std::time::Duration;

/// Time limits for the steps of a graceful shutdown.
///
/// Together the steps take at most 75% of `shutdown.timeout`. The remaining time is for closing
/// connections and for writing the in-memory state to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShutdownBudget {
    /// Time allowed for transferring this node's Raft leaderships to other nodes. A transfer takes
    /// milliseconds, unless the new leader's log is behind.
    pub(super) leadership_transfer: Duration,
    /// Time allowed during shutdown for load balancers to notice that the node's readiness check
    /// fails. The node closes its WebSocket connections during the same period.
    pub(super) readiness_propagation: Duration,
    /// The period over which the node gradually closes its WebSocket connections. With the default
    /// shutdown timeout and 50,000 connections, 10,000 clients per second reconnect to other nodes.
    pub(super) connection_drain: Duration,
    /// Time allowed during shutdown for client requests in progress to finish.
    pub(super) request_drain: Duration,
    /// Time allowed for the last step of the shutdown. The node transfers any Raft leaderships that
    /// it gained after the shutdown began, and handles the final acknowledgments.
    pub(super) node_shutdown: Duration,
}

impl ShutdownBudget {
    pub(super) fn new(deadline: Duration) -> Self {
        Self {
            leadership_transfer: deadline / 8,
            readiness_propagation: deadline / 4,
            connection_drain: deadline / 4,
            request_drain: deadline / 4,
            node_shutdown: deadline / 16,
        }
    }
}
