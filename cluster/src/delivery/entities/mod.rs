//! Between [`heliograph_contracts::entities`] and the shards: the way to an entity's leader, what the leader answers, and
//! the courier that brings messages of entities where they belong.

mod address;
mod courier;
mod errands;
mod lookouts;
mod measure;
mod port;
mod service;
mod turns;
mod watches;

pub(super) use courier::OutboxDispatcher;
pub(super) use measure::report_gauges;
pub(super) use port::ClusterEntityBackend;
pub(super) use watches::WatchClient;

/// What a leader keeps for entities beside their rows. Nothing is lost with it.
#[derive(Debug, Default)]
pub(super) struct EntityLeaderState {
    write_queue: turns::WriteQueue,
    pub(super) dispatch_signal: courier::DispatchSignal,
    pub(super) watch_registry: lookouts::WatchRegistry,
}
