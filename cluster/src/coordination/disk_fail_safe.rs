//! Fail-safe behavior for a failed or full disk.
//!
//! **Failed disk.** After a write or sync error, the disk's contents are unknown, so all local
//! replicas stop. The node stays up but is not ready, and routes client requests to leaders on
//! other nodes. It reports itself as a suspect in its heartbeats, so peers elect new leaders
//! immediately. The process restarts once the disk is healthy, and opening the stores rewrites any
//! data that may not be durable.
//!
//! **Low disk space.** Below the configured minimum, the node reports low space in its heartbeats
//! and transfers its leaderships to nodes that have space. Shards that it cannot hand over reject
//! new messages. The node still follows other leaders and processes work that frees space:
//! acknowledgments, expiry, checkpoints and snapshots.

use std::sync::Arc;

use super::heartbeat::Heartbeats;
use crate::{
    coordination::disk_watchdog, health::NodeHealth, metrics, process::Process, replicas::Replicas,
};

/// Reacts to a failed or full disk.
pub(crate) struct FailSafe {
    process: Arc<Process>,
    replicas: Arc<Replicas>,
    health: Arc<NodeHealth>,
    heartbeats: Arc<Heartbeats>,
}

impl FailSafe {
    pub(crate) fn new(
        process: &Arc<Process>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
        heartbeats: &Arc<Heartbeats>,
    ) -> Arc<Self> {
        Arc::new(Self {
            process: Arc::clone(process),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            heartbeats: Arc::clone(heartbeats),
        })
    }

    /// Returns `true` if a store has failed. The first failure stops all local replicas.
    pub(crate) fn check_stores(&self) -> bool {
        let Some(reason) = self.replicas.stores.failure() else { return false };
        if !self.health.disk.record_failure(&reason) {
            return true;
        }
        tracing::error!(
            %reason,
            "disk failed, stopping all local replicas until the disk is healthy"
        );
        ::metrics::gauge!(metrics::FAIL_SAFE).set(1.0);
        let groups = self.replicas.all_groups();
        // Give up the leader leases first. The heartbeat sent below makes the other nodes elect new
        // leaders.
        for group in &groups {
            group.retire();
        }
        self.heartbeats.send();
        for group in groups {
            self.process.tasks.spawn_critical("stop-raft", async move {
                if let Err(error) = group.raft.shutdown().await {
                    tracing::debug!(group = group.id.0, %error, "Raft had already stopped when the disk failure was handled");
                }
            });
        }
        true
    }

    /// Measures the free disk space and updates the low-space state.
    pub(crate) async fn check_free_space(&self) {
        let Some(disk) = disk_watchdog::disk_usage(&self.process, &self.health).await else {
            return;
        };
        ::metrics::gauge!(metrics::DISK_FREE_BYTES).set(disk.free_bytes as f64);
        self.health.disk.record_space(disk.free_bytes, disk.total_bytes);
        let min_free = self.process.config.min_free_disk_bytes;
        if min_free == 0 {
            return;
        }
        match self.health.disk.update_low_space(disk.free_bytes, min_free) {
            (false, true) => {
                tracing::error!(
                    free_bytes = disk.free_bytes,
                    min_free,
                    "low disk space, rejecting new messages and giving up leaderships; free some \
                 disk space"
                );
                // Tell the peers about the low disk space before giving up any leadership.
                // Otherwise the peers would transfer the leaderships back to this node.
                self.heartbeats.send();
            }
            (true, false) => tracing::info!(
                free_bytes = disk.free_bytes,
                "free disk space is above the minimum again"
            ),
            _ => {}
        }
    }
}
