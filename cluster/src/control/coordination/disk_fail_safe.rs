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
//! new messages. The node still processes work that frees space: acknowledgments, deletions,
//! expiry, checkpoints and snapshots. [`crate::health::disk_space`] decides which writes fit.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::admin::{AlarmKind, DiskUsage};

use super::heartbeat::Heartbeats;
use crate::{
    control::coordination::disk_watchdog,
    health::{NodeHealth, disk_space::Reserves},
    process::Process,
    replication::{
        membership::Membership,
        raft::{RaftGroup, node_of},
        replicas::Replicas,
    },
    telemetry::metrics,
};

/// Interval between measurements of the disk. Writes count at their worst case until the next
/// measurement, so a longer interval would limit the throughput of a small disk.
const MEASUREMENT_INTERVAL: Duration = Duration::from_millis(500);

component! {
    /// Reacts to a failed or full disk.
    pub(crate) struct FailSafe {
        process: Arc<Process>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        heartbeats: Arc<Heartbeats>,
    }
}

impl FailSafe {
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

    /// Measures the disk periodically, and updates the low-space state. Never returns.
    pub(crate) async fn monitor_space(self: Arc<Self>, membership: Arc<Membership>) {
        loop {
            self.measure_space().await;
            for group in self.replicas.all_groups() {
                group.set_needs_full_disk(self.needs_full_disk(&membership, &group));
            }
            tokio::time::sleep(MEASUREMENT_INTERVAL).await;
        }
    }

    async fn measure_space(&self) {
        let (space, config) = (&self.health.disk.space, &self.process.config);
        let (was_low, included) = (space.is_low(), space.begin_measurement());
        // Read the sizes first. Data that is written in between then counts twice, and is not missed.
        let groups = self.replicas.all_groups();
        let sizes: Vec<_> = groups.iter().map(|group| group.state.size()).collect();
        let Some(disk) = disk_watchdog::disk_usage(&self.process, &self.health).await else {
            return;
        };
        let reserves = Reserves {
            min_free_bytes: config.min_free_disk_bytes,
            segment_bytes: config.log_segment_bytes,
        };
        space.finish_measurement(included, disk, &sizes, reserves);
        self.report_space(disk);
        let DiskUsage { free_bytes, free_inodes, .. } = disk;
        match (was_low, space.is_low()) {
            (false, true) => {
                tracing::error!(
                    free_bytes,
                    free_inodes,
                    "low disk space, rejecting new messages and giving up leaderships; free some \
                     disk space"
                );
                // Tell the peers about the low disk space before giving up any leadership.
                // Otherwise the peers would transfer the leaderships back to this node.
                self.heartbeats.send();
            }
            (true, false) => {
                tracing::info!(free_bytes, "free disk space is above the minimum again")
            }
            _ => {}
        }
    }

    /// Updates the gauges and the `disk-space` alarm.
    fn report_space(&self, disk: DiskUsage) {
        let (available, _) = self.health.disk.space.usage();
        ::metrics::gauge!(metrics::DISK_FREE_BYTES).set(disk.free_bytes as f64);
        ::metrics::gauge!(metrics::DISK_FREE_INODES).set(disk.free_inodes as f64);
        ::metrics::gauge!(metrics::DISK_AVAILABLE_BYTES).set(available as f64);
        let Some(effect) = self.health.disk.space.shortage() else {
            return self.health.alarms.clear(AlarmKind::DiskSpace, None);
        };
        let inodes = match disk.total_inodes {
            0 => String::new(),
            total => format!(" and {} of {total} inodes", disk.free_inodes),
        };
        let [free, total, available] =
            [disk.free_bytes, disk.total_bytes, available].map(|bytes| bytes >> 20);
        let detail = format!(
            "{effect} {free} of {total} MiB{inodes} are free, which leaves {available} MiB for \
             clients. Enlarge the disk, or ban the devices that fill it."
        );
        self.health.alarms.raise(AlarmKind::DiskSpace, None, detail);
    }

    /// Returns `true` if every live majority of the group includes a node that is low on space.
    fn needs_full_disk(&self, membership: &Membership, group: &RaftGroup) -> bool {
        let (mut voters, mut low, mut usable) = (0, 0, 0);
        for node in group.raft.voter_ids().map(node_of) {
            let is_low = match node == membership.local_id() {
                true => self.health.disk.is_low_on_space(),
                false => membership.peer_table.is_low_on_space(node),
            };
            let is_live = membership.is_live(node);
            voters += 1;
            low += usize::from(is_live && is_low);
            usable += usize::from(is_live && !is_low);
        }
        low > 0 && usable <= voters / 2
    }
}
