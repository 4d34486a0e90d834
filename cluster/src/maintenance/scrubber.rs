//! The scrubber: reads everything this node keeps, slowly and again and again, so that damage is
//! found before the bytes are needed (design decision 11). It also takes note of damage to the log
//! that others ran into, and lets the log write its outlines.
//!
//! What is damaged takes no further part: a replica whose log lost something begins anew, a damaged
//! snapshot is written again from its rows, and damaged rows end the database's service, so that the
//! node's process begins anew and rebuilds them.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use heliograph_storage::{BlobId, Error, GroupId, ScrubStep, SnapshotInfo};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::{
    blobs,
    metadata::group_ids::METADATA_GROUP,
    metrics,
    node::{context::Context, fail_safe},
    raft::spawn_blocking,
};

/// How often the scrubber looks whether somebody ran into damage, or a pass is due.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// The first pass leaves the node this long to start. Opening has read of log and rows only what was
/// written last.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Bytes of log or snapshot a step reads: some milliseconds of a disk, a multiple of a block.
const STEP_BYTES: usize = 256 * 1024;
/// Rows a step reads, at most 4 MiB of them. The group's checkpoints wait meanwhile.
const STEP_ROWS: usize = 64;
/// The scrub pauses so many times as long as a step took: it takes a twentieth of a core at most, since
/// small rows cost time rather than bytes. For [`TICK_INTERVAL`] at most: a step may have waited for a
/// checkpoint.
const THROTTLE_FACTOR: u32 = 19;
/// The least pause between two steps, so that empty groups take no time from others.
const MIN_STEP_DELAY: Duration = Duration::from_millis(1);

/// What the scrubber is told.
pub(crate) enum ScrubberMessage {
    /// Do the next step, or look whether one is due.
    Step,
}

/// The scrubber. Owned and supervised by the node actor.
pub(crate) struct ScrubberActor;

/// A part of a pass.
enum ScrubTask {
    Log,
    Rows(GroupId),
    /// With how far it is read.
    Snapshot(GroupId, Option<(SnapshotInfo, u64)>),
    /// With the next piece.
    Blobs(GroupId, BlobId, u32),
}

pub(crate) struct ScrubberState {
    context: Arc<Context>,
    /// What of the pass is left; empty between passes.
    tasks: VecDeque<ScrubTask>,
    next_pass: Instant,
    last_pass_end: Instant,
}

impl Actor for ScrubberActor {
    type Msg = ScrubberMessage;
    type State = ScrubberState;
    type Arguments = Arc<Context>;

    async fn pre_start(
        &self,
        myself: ActorRef<ScrubberMessage>,
        context: Arc<Context>,
    ) -> Result<ScrubberState, ActorProcessingErr> {
        myself.send_after(TICK_INTERVAL, || ScrubberMessage::Step);
        let now = Instant::now();
        let next_pass = now + context.config.scrub.interval.min(FIRST_PASS_DELAY);
        Ok(ScrubberState { context, tasks: VecDeque::new(), next_pass, last_pass_end: now })
    }

    async fn handle(
        &self,
        myself: ActorRef<ScrubberMessage>,
        ScrubberMessage::Step: ScrubberMessage,
        state: &mut ScrubberState,
    ) -> Result<(), ActorProcessingErr> {
        state.reseed_corrupt_replicas();
        let delay = state.step().await;
        // The next step starts after this one has ended: at most one message is under way.
        myself.send_after(delay, || ScrubberMessage::Step);
        Ok(())
    }
}

impl ScrubberState {
    /// Damage to the log that reads, compaction or the scrub ran into.
    fn reseed_corrupt_replicas(&self) {
        for group in self.context.all_groups() {
            if self.context.stores.log.corruption(group.id).is_some() {
                self.context.reseed(&group);
            }
        }
    }

    /// Does the next step; answers how long to pause after it.
    async fn step(&mut self) -> Duration {
        let age = Instant::now() - self.last_pass_end;
        ::metrics::gauge!(metrics::SCRUB_PASS_AGE_SECONDS).set(age.as_secs_f64());
        if self.context.disk_health.has_failed() {
            // Its process begins anew, and reads everything then.
            self.tasks.clear();
            return TICK_INTERVAL;
        }
        if self.build_segment_index().await {
            return MIN_STEP_DELAY;
        }
        let Some(task) = self.tasks.pop_front() else {
            if Instant::now() >= self.next_pass {
                self.start_pass();
            }
            return TICK_INTERVAL;
        };
        let started = Instant::now();
        let (bytes, remaining) = match task {
            ScrubTask::Log => self.scrub_log().await,
            ScrubTask::Rows(group) => self.scrub_rows(group).await,
            ScrubTask::Snapshot(group, cursor) => self.scrub_snapshot(group, cursor).await,
            ScrubTask::Blobs(group, blob, index) => self.scrub_blobs(group, blob, index).await,
        };
        let elapsed = started.elapsed();
        if let Some(remaining) = remaining {
            self.tasks.push_front(remaining);
        } else if self.tasks.is_empty() {
            self.last_pass_end = Instant::now();
            tracing::debug!("everything on disk was read and compared");
        }
        ::metrics::counter!(metrics::SCRUB_BYTES_TOTAL).increment(bytes);
        let rate = self.context.config.scrub.bytes_per_second.max(1);
        let throttle = (elapsed * THROTTLE_FACTOR).min(TICK_INTERVAL);
        Duration::from_secs_f64(bytes as f64 / rate as f64).max(throttle).max(MIN_STEP_DELAY)
    }

    fn start_pass(&mut self) {
        self.next_pass = Instant::now() + self.context.config.scrub.interval;
        self.tasks.push_back(ScrubTask::Log);
        for group in self.context.all_groups() {
            self.tasks.push_back(ScrubTask::Rows(group.id));
            self.tasks.push_back(ScrubTask::Snapshot(group.id, None));
            if group.id != METADATA_GROUP {
                self.tasks.push_back(ScrubTask::Blobs(group.id, BlobId([0; 16]), 0));
            }
        }
    }

    /// Reads a part of what the log has written last, so that the next start need not; `false` where
    /// nothing is left to do.
    async fn build_segment_index(&self) -> bool {
        let log = Arc::clone(&self.context.stores.log);
        match spawn_blocking(move || log.build_indexes(STEP_BYTES)).await {
            Ok(bytes) => bytes > 0,
            Err(error) => {
                tracing::warn!(%error, "a part of the log has to be read at the next start: check this disk");
                false
            }
        }
    }

    async fn scrub_log(&self) -> (u64, Option<ScrubTask>) {
        let log = Arc::clone(&self.context.stores.log);
        match spawn_blocking(move || log.scrub(STEP_BYTES)).await {
            Ok(step) => {
                count_corruptions(step.corruptions);
                (step.bytes, (!step.is_last).then_some(ScrubTask::Log))
            }
            Err(error) => {
                tracing::error!(%error, "the log cannot be read: check this disk");
                (0, None)
            }
        }
    }

    async fn scrub_rows(&self, id: GroupId) -> (u64, Option<ScrubTask>) {
        // A replica that went meanwhile has nothing to scrub.
        let Some(group) = self.context.group(id) else { return (0, None) };
        let state = group.state.store().clone();
        match spawn_blocking(move || state.scrub(STEP_ROWS)).await {
            Ok(step) => (step.bytes, (!step.is_last).then_some(ScrubTask::Rows(id))),
            Err(error) => {
                count_corruptions(1);
                tracing::error!(group = id.0, %error, "rows are damaged: check this disk");
                // The database has given up, and the node with it until it is rebuilt.
                fail_safe::check_stores(&self.context);
                (0, None)
            }
        }
    }

    async fn scrub_snapshot(
        &self,
        id: GroupId,
        cursor: Option<(SnapshotInfo, u64)>,
    ) -> (u64, Option<ScrubTask>) {
        let Some(group) = self.context.group(id) else { return (0, None) };
        let snapshots = Arc::clone(&self.context.stores.snapshots);
        let Some((info, offset)) = cursor.or_else(|| Some((snapshots.current(id)?, 0))) else {
            return (0, None);
        };
        let target = info.clone();
        match spawn_blocking(move || snapshots.scrub(&target, offset, STEP_BYTES)).await {
            Ok(ScrubStep { bytes, is_last: true, .. }) => (bytes, None),
            Ok(step) => {
                (step.bytes, Some(ScrubTask::Snapshot(id, Some((info, offset + step.bytes)))))
            }
            // A newer one was written: it is as good as new.
            Err(Error::SnapshotSuperseded) => (0, None),
            Err(error) => {
                count_corruptions(1);
                tracing::error!(group = id.0, %error, "a snapshot is damaged: writing another");
                // From the rows, which are compared with their digest on the way.
                group.trigger_snapshot().await;
                (0, None)
            }
        }
    }
}

impl ScrubberState {
    /// Reads a piece of a blob. One that is damaged is fetched again from another replica.
    async fn scrub_blobs(&self, id: GroupId, blob: BlobId, index: u32) -> (u64, Option<ScrubTask>) {
        let Some(group) = self.context.group(id) else { return (0, None) };
        let Some(read) = blobs::scrub(&self.context, &group, (blob, index)).await else {
            return (0, None);
        };
        count_corruptions(u32::from(read.is_corrupt));
        let (blob, index) = read.next;
        (read.bytes, Some(ScrubTask::Blobs(id, blob, index)))
    }
}

fn count_corruptions(count: u32) {
    ::metrics::counter!(metrics::SCRUB_CORRUPTIONS_TOTAL).increment(u64::from(count));
}
