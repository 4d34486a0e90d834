//! Between [`heliograph_cluster_api::entities`] and the shards: the way to an entity's leader, what the leader answers, and
//! the courier that brings messages of entities where they belong.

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

/// What a leader keeps for entities beside their rows. Nothing is lost with it.
#[derive(Debug, Default)]
pub(super) struct EntityLeaderState {
    write_queue: write_queue::WriteQueue,
    pub(super) dispatch_signal: outbox_dispatcher::DispatchSignal,
    pub(super) watch_registry: watch_registry::WatchRegistry,
}
