//! Writes checkpoints and snapshots, and compacts the Raft log.
//!
//! Applied changes collect in a memtable, and a checkpoint writes only their net effect to the
//! state store. The log is purged only up to the latest snapshot, so the state store can always be
//! rebuilt from the snapshot and the log.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use tokio::time::{Instant, MissedTickBehavior, interval_at};

use crate::{
    health::{NodeHealth, disk_space::WriteKind},
    process::Process,
    replication::{raft::RaftGroup, replicas::Replicas},
    runtime::spawn_blocking,
    telemetry::metrics,
};

/// Interval between checks for due checkpoints. A shard at full load fills its memtable in seconds.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// How large the log may grow before a snapshot is written, as a multiple of the size of the stored
/// state.
///
/// A snapshot rewrites the whole state, so it is only worth its cost after that much log. A long
/// log does not slow startup much, because only its end is read in full.
const MAX_LOG_TO_STATE_RATIO: u64 = 2;

/// On a full disk, snapshots are written once they free 1/16 of the size of the state. A lower limit
/// would keep the disk busy for little gain.
const FULL_DISK_GARBAGE_DIVISOR: u64 = 16;

/// Maximum time between checkpoints on a nearly full disk. Deleted rows free their space only
/// after a checkpoint.
const FULL_DISK_CHECKPOINT_AGE: Duration = Duration::from_secs(2);

/// Maximum number of entries that a group keeps after its snapshot for a follower that catches up.
/// They need about 200 MB of memory, and last for an hour at 1,000 entries per second.
const MAX_HELD_ENTRIES: u64 = 4_000_000;

/// Records when a Raft group last wrote a checkpoint, wrote a snapshot and compacted its log.
struct GroupProgress {
    checkpoint_at: Instant,
    snapshot_index: u64,
    snapshot_at: Instant,
    /// The value of the log's counter of appended bytes when the group last wrote a snapshot.
    snapshot_log_bytes: u64,
    /// The size of the log entries that were newer than the group's snapshot at startup. These
    /// bytes count toward the next snapshot. Otherwise the log of a node that restarts often could
    /// grow without limit.
    startup_log_bytes: u64,
    /// Last log index of the snapshot that was used for the latest log compaction.
    compacted_index: u64,
    /// The number of snapshot installs whose replaced rows are deleted. `None` after startup.
    swept_installs: Option<u64>,
}

impl GroupProgress {
    /// Returns the number of log bytes after the group's last snapshot.
    fn bytes_since_snapshot(&self, group: &RaftGroup) -> u64 {
        let appended = group.log.appended_bytes().saturating_sub(self.snapshot_log_bytes);
        self.startup_log_bytes + appended
    }
}

component! {
    /// The task that writes checkpoints (applied changes saved to the state store) and Raft
    /// snapshots.
    pub(crate) struct Checkpointer {
        process: Arc<Process>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
    } state {
        progress: BTreeMap<(GroupId, u32), GroupProgress>,
    }
}

impl Checkpointer {
    /// Writes checkpoints and snapshots when they are due. Never returns.
    pub(crate) async fn run(mut self) {
        // Count the interval from the start of a tick, so that slow checkpoints run back to back.
        let mut ticks = interval_at(Instant::now() + TICK_INTERVAL, TICK_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            self.tick().await;
        }
    }

    async fn tick(&mut self) {
        let groups = self.replicas.all_groups();
        let unflushed = groups.iter().map(|group| group.state.unflushed_bytes()).sum();
        let limit = self.process.config.checkpoint.max_unflushed_bytes;
        let urgent_threshold = urgent_threshold(unflushed, groups.len(), limit);
        let is_running = |key: &(GroupId, u32)| {
            groups.iter().any(|group| (group.id, group.incarnation()) == *key)
        };
        self.progress.retain(|key, _| is_running(key));
        let (mut memtable_bytes, mut applied) = (0, 0);
        for group in &groups {
            applied += group.state.applied().index();
            memtable_bytes += group.state.store().memtable_bytes();
            if self.health.disk.has_failed() {
                continue;
            }
            self.checkpoint_if_due(group, urgent_threshold).await;
        }
        ::metrics::gauge!(metrics::APPLIED_ENTRIES).set(applied as f64);
        ::metrics::gauge!(metrics::MEMTABLE_BYTES).set(memtable_bytes as f64);
        if self.health.disk.has_failed() {
            return;
        }
        let unheld = self.without_held_logs(&groups);
        self.compact_logs(&unheld).await;
        for group in self.due_snapshots(&unheld) {
            self.snapshot(group).await;
        }
        self.compact_state(&groups).await;
    }

    /// Returns `groups` without those that keep their snapshot and log for a follower that catches
    /// up. A group does so only while its log fits on the disk and in memory.
    fn without_held_logs(&mut self, groups: &[Arc<RaftGroup>]) -> Vec<Arc<RaftGroup>> {
        let mut spare_bytes = self.health.disk.space.max_garbage_bytes();
        let mut unheld = groups.to_vec();
        unheld.retain(|group| {
            let progress = self.progress(group);
            let bytes = progress.bytes_since_snapshot(group);
            let entries = group.state.applied().index().saturating_sub(progress.snapshot_index);
            let is_held = group.is_log_held() && bytes < spare_bytes && entries < MAX_HELD_ENTRIES;
            if is_held {
                spare_bytes -= bytes;
            }
            !is_held
        });
        unheld
    }

    /// Frees the space of deleted and replaced rows, which would otherwise wait for new writes.
    async fn compact_state(&mut self, groups: &[Arc<RaftGroup>]) {
        let space = Arc::clone(&self.health.disk.space);
        if !space.fits(WriteKind::Maintenance, 0) {
            return;
        }
        let (store, limit) = (Arc::clone(&self.replicas.stores.state), space.max_garbage_bytes());
        spawn_blocking(move || store.limit_garbage(limit)).await;
        for group in groups.iter().filter(|_| space.shortage().is_some()) {
            let installs = Some(group.state.snapshot_installs());
            if self.progress(group).swept_installs != installs
                && let Some(_guard) = group.state.write_lock().await
            {
                let rows = group.state.store().clone();
                // The store reports an error through its health.
                if spawn_blocking(move || rows.sweep()).await.unwrap_or(true) {
                    self.progress(group).swept_installs = installs;
                }
            }
        }
    }

    fn progress(&mut self, group: &RaftGroup) -> &mut GroupProgress {
        self.progress.entry((group.id, group.incarnation())).or_insert_with(|| {
            let now = Instant::now();
            let covered = group.state.snapshot_index();
            let (retained, appended) = (group.log.bytes_after(covered), group.log.appended_bytes());
            GroupProgress {
                checkpoint_at: now,
                snapshot_index: covered,
                snapshot_at: now,
                snapshot_log_bytes: appended,
                startup_log_bytes: retained,
                compacted_index: 0,
                swept_installs: None,
            }
        })
    }

    async fn checkpoint_if_due(&mut self, group: &RaftGroup, urgent_threshold: Option<usize>) {
        let now = Instant::now();
        let index = group.state.applied().index();
        let mut config = self.process.config.checkpoint.clone();
        if !self.health.disk.space.fits(WriteKind::Bulk, 0) {
            config.max_age = config.max_age.min(FULL_DISK_CHECKPOINT_AGE);
        }
        // Write the first checkpoint of a new replica immediately. Without a checkpoint, the log is
        // the only evidence that the replica exists, so the node could not detect that the log was
        // lost.
        let is_first = group.state.store().durable_applied().is_none() && index > 0;
        let progress = self.progress(group);
        let is_large = group.state.store().memtable_bytes() > config.max_memtable_bytes
            || urgent_threshold.is_some_and(|bytes| group.state.unflushed_bytes() >= bytes);
        let is_old =
            now - progress.checkpoint_at > config.max_age && index > group.state.checkpoint_index();
        if !is_large && !is_old && !is_first {
            return;
        }
        progress.checkpoint_at = now;
        if let Err(error) = group.state.checkpoint().await
            && self.replicas.stores.log.corruption(group.id).is_none()
        {
            tracing::error!(
                group = group.id.0,
                %error,
                "checkpoint failed, node stays in fail-safe mode until it restarts on a healthy \
                 disk"
            );
        }
        let seconds = (Instant::now() - now).as_secs_f64();
        ::metrics::histogram!(metrics::CHECKPOINT_SECONDS).record(seconds);
    }

    /// Returns the groups that should write a snapshot now.
    ///
    /// If snapshots would free too many bytes in total, the groups that free the most are selected
    /// until the rest is within the limit. Otherwise at most one group is selected, to leave disk
    /// bandwidth for the log: one whose snapshot is old or postponed, or that has many new entries.
    fn due_snapshots<'a>(&mut self, groups: &'a [Arc<RaftGroup>]) -> Vec<&'a Arc<RaftGroup>> {
        let now = Instant::now();
        let config = self.process.config.checkpoint.clone();
        let (mut overdue, mut candidates, mut snapshot_bytes) = (None, Vec::new(), 0);
        for group in groups {
            let (progress, size) = (self.progress(group), group.state.size());
            let is_old = now - progress.snapshot_at > config.max_snapshot_age;
            let entries = group.state.applied().index().saturating_sub(progress.snapshot_index);
            if entries > config.snapshot_entries
                || (is_old && entries > 0)
                || group.state.should_retry_snapshot()
            {
                overdue.get_or_insert(group);
            }
            snapshot_bytes += size.snapshot;
            if entries > 0 {
                let deleted = size.snapshot.saturating_sub(size.rows);
                candidates.push((progress.bytes_since_snapshot(group) + deleted, group));
            }
        }
        let limit = config.snapshot_log_bytes.max(MAX_LOG_TO_STATE_RATIO * snapshot_bytes);
        let limit = self.fit_to_disk(limit);
        let mut total: u64 = candidates.iter().map(|(bytes, _)| bytes).sum();
        candidates.sort_by_key(|(bytes, _)| *bytes);
        let mut due = Vec::new();
        while total > limit
            && let Some((bytes, group)) = candidates.pop()
        {
            total -= bytes;
            due.push(group);
        }
        if due.is_empty() { Vec::from_iter(overdue) } else { due }
    }

    /// Lowers a limit on the size of the log as the disk fills.
    fn fit_to_disk(&self, bytes: u64) -> u64 {
        let min = bytes / (MAX_LOG_TO_STATE_RATIO * FULL_DISK_GARBAGE_DIVISOR);
        self.health.disk.space.max_garbage_bytes().clamp(min, bytes)
    }

    async fn snapshot(&mut self, group: &RaftGroup) {
        if group.is_log_held() {
            tracing::warn!(
                group = group.id.0,
                "log is too large to keep for a replica that is catching up, so its transfer may \
                 start again; raise catch-up-bandwidth or add disk space"
            );
        }
        let (index, log_bytes) = (group.state.applied().index(), group.log.appended_bytes());
        let progress = self.progress(group);
        progress.snapshot_index = index;
        progress.snapshot_at = Instant::now();
        progress.snapshot_log_bytes = log_bytes;
        progress.startup_log_bytes = 0;
        group.trigger_snapshot().await;
    }

    /// Purges log entries that new snapshots cover.
    ///
    /// The tail of each log is kept for followers that lag slightly. openraft limits that tail only
    /// by entry count, and an entry can be 1 MiB. This function also limits it to the group's share
    /// of the byte budget.
    async fn compact_logs(&mut self, groups: &[Arc<RaftGroup>]) {
        let budget = self.fit_to_disk(self.process.config.checkpoint.snapshot_log_bytes);
        let share = budget / groups.len().max(1) as u64;
        for group in groups {
            let covered = group.purgeable_index().unwrap_or(0);
            let progress = self.progress(group);
            if progress.compacted_index == covered {
                continue;
            }
            progress.compacted_index = covered;
            let up_to = group.log.index_before(share).min(covered);
            if group.log.purged_index().unwrap_or(0) < up_to {
                group.purge_log(up_to).await;
            }
        }
    }
}

/// Returns the size of unflushed changes at which a group must write a checkpoint early, or `None`
/// if the `total` of all groups is at most half of `limit`.
///
/// The threshold is the average, so at least one group reaches it. Otherwise a node with many
/// groups could exceed its limit while no single memtable is large.
fn urgent_threshold(total: usize, groups: usize, limit: usize) -> Option<usize> {
    (total > limit / 2).then(|| total / groups)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn many_small_memtables_are_checkpointed_before_limit_is_reached() {
        assert_eq!(urgent_threshold(0, 0, 128), None);
        assert_eq!(urgent_threshold(64, 32, 128), None);
        assert_eq!(urgent_threshold(96, 32, 128), Some(3));
    }
}
