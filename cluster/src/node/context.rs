//! The components that the relay and the entity tasks use.
//!
//! This bundle remains only until each of its users receives the fields that it needs. It is then
//! to be deleted, because it makes `relay` and `entities` depend on `node`.

use std::sync::Arc;

use crate::{
    blobs::ClusterBlobs, health::NodeHealth, membership::Membership, process::Process,
    readiness::Readiness, relay::traces::MessageTracer, replicas::Replicas,
    shard::backup_barrier::BackupBarrier,
};

/// The inputs of [`crate::relay::RelayService::start`].
pub(crate) struct Context {
    pub(crate) process: Arc<Process>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) replicas: Arc<Replicas>,
    pub(crate) health: Arc<NodeHealth>,
    pub(crate) readiness: Arc<Readiness>,
    pub(crate) blobs: Arc<ClusterBlobs>,
    pub(crate) backup_barrier: Arc<BackupBarrier>,
    pub(crate) tracer: Arc<MessageTracer>,
}

impl Context {
    pub(crate) fn new(
        process: &Arc<Process>,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        readiness: &Arc<Readiness>,
        blobs: &Arc<ClusterBlobs>,
        backup_barrier: &Arc<BackupBarrier>,
    ) -> Arc<Self> {
        Arc::new(Self {
            process: Arc::clone(process),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            readiness: Arc::clone(readiness),
            blobs: Arc::clone(blobs),
            backup_barrier: Arc::clone(backup_barrier),
            tracer: MessageTracer::new(process, membership),
        })
    }
}
