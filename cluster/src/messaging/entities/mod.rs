//! Implements [`heliograph_cluster_api::entities`]. An entity is a named set of rows that change
//! together, such as an account.
//!
//! This module sends entity reads and changes to shard leaders, notifies the tasks that watch
//! entities, and delivers messages between entities. The leader's handlers are in `requests`.

mod backend;
mod gauges;
mod outbox_dispatcher;
pub(crate) mod owned_rows;
pub(crate) mod requests;
mod retry_queue;
mod routing;
mod watch_client;

use std::sync::Arc;

use heliograph_cluster_api::entities::Entities;

use self::{
    backend::ClusterEntityBackend, gauges::report_gauges, outbox_dispatcher::OutboxDispatcher,
};
use crate::{
    health::NodeHealth,
    messaging::routing::ShardRouter,
    process::Process,
    replication::{membership::Membership, shard::backup_barrier::BackupBarrier},
};

/// Returns the client for the cluster's entities, and starts the tasks that dispatch entity
/// messages and update the gauges.
pub(crate) fn start(
    router: &Arc<ShardRouter>,
    process: &Arc<Process>,
    membership: &Arc<Membership>,
    health: &Arc<NodeHealth>,
    backup_barrier: &Arc<BackupBarrier>,
) -> Entities {
    let (shards, tasks) = (&router.local_leader.shards, &process.tasks);
    let entities = Entities::new(ClusterEntityBackend::new(router, process, membership));
    let dispatcher = OutboxDispatcher::new(router, &entities, &health.alarms, backup_barrier);
    tasks.spawn_restarting("outbox-dispatcher", dispatcher, OutboxDispatcher::run);
    let state = (Arc::clone(&shards.replicas), Arc::clone(health));
    tasks
        .spawn_restarting("entity-gauges", state, |(shards, health)| report_gauges(shards, health));
    entities
}
