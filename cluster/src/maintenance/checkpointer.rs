//! The checkpointer: brings changes from memory to disk and keeps the log short (design decisions
//! 8 to 10).

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::{metrics, node::context::Context, raft::RaftGroup};

/// How often the checkpointer looks. A shard at full load fills its overlay in seconds.
const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// How long the log may be for each byte of the state: a snapshot of all of it is written once for as
/// much log. A start reads outlines of all but the end.
const MAX_LOG_TO_STATE_RATIO: u64 = 2;

/// What the checkpointer is told.
pub(crate) enum CheckpointerMessage {
    /// Look at all groups.
    Tick,
}

/// The checkpointer. Owned and supervised by the node actor.
pub(crate) struct CheckpointerActor;

/// What was last done for a group.
struct GroupProgress {
    checkpoint_at: Instant,
    snapshot_index: u64,
    snapshot_at: Instant,
    /// How much had been appended when the last snapshot was written.
    snapshot_log_bytes: u64,
    /// What the log held at the start and no snapshot covers yet: restarts must not make it grow.
    startup_log_bytes: u64,
    /// The end of the snapshot file behind which the log was last shortened.
    compacted_index: u64,
}

impl GroupProgress {
    /// What the log holds of `group` behind its last snapshot.
    fn bytes_since_snapshot(&self, group: &RaftGroup) -> u64 {
        let appended = group.log.appended_bytes().saturating_sub(self.snapshot_log_bytes);
        self.startup_log_bytes + appended
    }
}

pub(crate) struct CheckpointerState {
    context: Arc<Context>,
    progress: BTreeMap<(GroupId, u32), GroupProgress>,
}

impl Actor for CheckpointerActor {
    type Msg = CheckpointerMessage;
    type State = CheckpointerState;
    type Arguments = Arc<Context>;

    async fn pre_start(
        &self,
        myself: ActorRef<CheckpointerMessage>,
        context: Arc<Context>,
    ) -> Result<CheckpointerState, ActorProcessingErr> {
        myself.send_after(TICK_INTERVAL, || CheckpointerMessage::Tick);
        Ok(CheckpointerState { context, progress: BTreeMap::new() })
    }

    async fn handle(
        &self,
        myself: ActorRef<CheckpointerMessage>,
        CheckpointerMessage::Tick: CheckpointerMessage,
        state: &mut CheckpointerState,
    ) -> Result<(), ActorProcessingErr> {
        state.tick().await;
        // The next look starts after this one has ended: at most one message is under way.
        myself.send_after(TICK_INTERVAL, || CheckpointerMessage::Tick);
        Ok(())
    }
}

impl CheckpointerState {
    async fn tick(&mut self) {
        let groups = self.context.all_groups();
        let is_running = |key: &(GroupId, u32)| {
            groups.iter().any(|group| (group.id, group.incarnation()) == *key)
        };
        self.progress.retain(|key, _| is_running(key));
        let (mut memtable_bytes, mut applied) = (0, 0);
        for group in &groups {
            applied += group.state.applied().index();
            memtable_bytes += group.state.store().memtable_bytes();
            if self.context.disk_health.has_failed() {
                continue;
            }
            self.checkpoint_if_due(group).await;
        }
        ::metrics::gauge!(metrics::APPLIED_ENTRIES).set(applied as f64);
        ::metrics::gauge!(metrics::MEMTABLE_BYTES).set(memtable_bytes as f64);
        if self.context.disk_health.has_failed() {
            return;
        }
        self.compact_logs(&groups).await;
        if let Some(group) = self.next_snapshot_group(&groups) {
            self.snapshot(group).await;
        }
    }

    fn progress(&mut self, group: &RaftGroup) -> &mut GroupProgress {
        self.progress.entry((group.id, group.incarnation())).or_insert_with(|| {
            let now = Instant::now();
            let snapshot = group.state.current_snapshot().ok().flatten();
            let covered = snapshot.and_then(|(meta, _)| meta.last_log_id);
            let covered = covered.map_or(0, |last| last.index);
            let (retained, appended) = (group.log.bytes_after(covered), group.log.appended_bytes());
            GroupProgress {
                checkpoint_at: now,
                snapshot_index: covered,
                snapshot_at: now,
                snapshot_log_bytes: appended,
                startup_log_bytes: retained,
                compacted_index: 0,
            }
        })
    }

    async fn checkpoint_if_due(&mut self, group: &RaftGroup) {
        let now = Instant::now();
        let index = group.state.applied().index();
        let config = self.context.config.checkpoint.clone();
        // Of a new replica nothing but its log tells yet: if that is lost, nobody could say that it was there.
        let is_first = group.state.store().durable_applied().is_none() && index > 0;
        let progress = self.progress(group);
        let is_large = group.state.store().memtable_bytes() > config.max_memtable_bytes;
        let is_old =
            now - progress.checkpoint_at > config.max_age && index > group.state.checkpoint_index();
        if !is_large && !is_old && !is_first {
            return;
        }
        progress.checkpoint_at = now;
        if let Err(error) = group.state.checkpoint().await
            && self.context.stores.log.corruption(group.id).is_none()
        {
            tracing::error!(
                group = group.id.0,
                %error,
                "a checkpoint failed: the node is fail-safe until it restarts on a sound disk"
            );
        }
        let seconds = (Instant::now() - now).as_secs_f64();
        ::metrics::histogram!(metrics::CHECKPOINT_SECONDS).record(seconds);
    }

    /// The group to write a snapshot of: one that is old or has many entries, or, where the log of
    /// all groups together has grown too long, the one with the largest part in it. One at a time
    /// keeps the disk free for the log.
    fn next_snapshot_group<'a>(
        &mut self,
        groups: &'a [Arc<RaftGroup>],
    ) -> Option<&'a Arc<RaftGroup>> {
        let now = Instant::now();
        let config = self.context.config.checkpoint.clone();
        let (mut total_growth, mut snapshot_bytes) = (0, 0);
        let mut largest: Option<(u64, &Arc<RaftGroup>)> = None;
        for group in groups {
            let progress = self.progress(group);
            let growth = progress.bytes_since_snapshot(group);
            let is_old = now - progress.snapshot_at > config.max_snapshot_age;
            let entries = group.state.applied().index().saturating_sub(progress.snapshot_index);
            if entries > config.snapshot_entries || (is_old && entries > 0) {
                return Some(group);
            }
            total_growth += growth;
            snapshot_bytes += group.state.snapshot_bytes();
            if largest.is_none_or(|(max, _)| growth > max) {
                largest = Some((growth, group));
            }
        }
        let threshold = config.snapshot_log_bytes.max(MAX_LOG_TO_STATE_RATIO * snapshot_bytes);
        largest.filter(|_| total_growth > threshold).map(|(_, group)| group)
    }

    async fn snapshot(&mut self, group: &RaftGroup) {
        let (index, log_bytes) = (group.state.applied().index(), group.log.appended_bytes());
        let progress = self.progress(group);
        progress.snapshot_index = index;
        progress.snapshot_at = Instant::now();
        progress.snapshot_log_bytes = log_bytes;
        progress.startup_log_bytes = 0;
        group.trigger_snapshot().await;
    }

    /// Purges what new snapshots cover. A part of each log stays for followers that are a little
    /// behind: Raft keeps a number of entries, which may be of a MiB each, and this its share of
    /// the bytes.
    async fn compact_logs(&mut self, groups: &[Arc<RaftGroup>]) {
        let share = self.context.config.checkpoint.snapshot_log_bytes / groups.len().max(1) as u64;
        for group in groups {
            let covered = group.state.current_snapshot().ok().flatten();
            let covered = covered.and_then(|(meta, _)| meta.last_log_id);
            let covered = covered.map_or(0, |last| last.index);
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
