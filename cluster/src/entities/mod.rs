//! Implements [`heliograph_cluster_api::entities`] on top of the shards.
//!
//! This module routes entity reads and changes to shard leaders, serves them on the leader, reports
//! changes to watchers, and dispatches messages between entities.

mod backend;
mod gauges;
mod leader;
mod outbox_dispatcher;
mod retry_queue;
mod routing;
mod watch_client;
mod watch_registry;
mod write_queue;

pub(super) use backend::ClusterEntityBackend;
pub(super) use gauges::report_gauges;
pub(super) use outbox_dispatcher::OutboxDispatcher;
pub(super) use watch_client::WatchClient;

/// A leader's in-memory state for entities. The state is not replicated, and losing it loses no
/// data.
#[derive(Debug, Default)]
pub(super) struct EntityLeaderState {
    write_queue: write_queue::WriteQueue,
    pub(super) dispatch_signal: outbox_dispatcher::DispatchSignal,
    pub(super) watch_registry: watch_registry::WatchRegistry,
}
