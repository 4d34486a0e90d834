//! Background scrubbing, which detects corruption before the data is needed.
//!
//! The scrubber slowly and repeatedly reads everything that this node stores. It also handles log
//! corruption found by other readers, and builds the indexes of log segments.
//!
//! Before a group shrinks to one or two voters, its leader requests a scrub of the replicas that
//! remain. The scrubber then works without its rate limit.
//!
//! Recovery depends on the corrupt data:
//!
//! - Log: the replica is re-seeded.
//! - Snapshot: a new snapshot is written from the state store.
//! - State store: the store stops serving, and the process restarts to rebuild it.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use heliograph_storage::{BlobId, Error, GroupId, ScrubStep, SnapshotInfo};
use tokio::time::{Instant, sleep};

use crate::{
    control::coordination::disk_fail_safe::FailSafe,
    health::NodeHealth,
    metadata::group_ids::METADATA_GROUP,
    process::Process,
    replication::{blobs::LocalBlobs, replicas::Replicas},
    runtime::{spawn_blocking, spawn_blocking_timed},
    telemetry::metrics,
};

/// Interval for checking whether log corruption was reported or a scrub pass is due.
const TICK_INTERVAL: Duration = Duration::from_secs(1);
/// Delay before the scrubber first verifies all stored data, which lets the node finish starting.
/// During startup, only the most recently written data is verified.
const FIRST_PASS_DELAY: Duration = Duration::from_secs(60);
/// Minimum time between two passes if the second one was requested. A leader repeats its request
/// for as long as a replica stays unreadable.
const REQUESTED_PASS_DELAY: Duration = Duration::from_secs(3);
/// Bytes of log or snapshot to read per step. This is a multiple of the block size and takes a few
/// milliseconds.
const STEP_BYTES: usize = 256 * 1024;
/// Number of rows that the scrubber verifies in one step. Together these rows take at most 4 MiB.
/// The number is small because the Raft group cannot write a checkpoint during a step.
const STEP_ROWS: usize = 64;
/// Delay after the scrubber has verified rows, as a multiple of the time that this took.
///
/// This limits the scrubber to 5% of a CPU core. The limit on bytes is enough for files, but many
/// small rows use much CPU time. The delay is at most [`TICK_INTERVAL`], because a step may have
/// spent its time waiting for a checkpoint.
const THROTTLE_FACTOR: u32 = 19;
/// Minimum delay between two steps of the scrubber. Steps on empty groups finish instantly, and
/// without a delay they would keep other tasks from running.
const MIN_STEP_DELAY: Duration = Duration::from_millis(1);

/// A part of the stored data that the scrubber must still verify in its current pass.
enum ScrubTask {
    Log,
    Rows(GroupId),
    /// Scrubs a group's snapshot, continuing at the given byte offset.
    Snapshot(GroupId, Option<(SnapshotInfo, u64)>),
    /// Scrubs a group's blobs, continuing at the given blob and chunk index.
    Blobs(GroupId, BlobId, u32),
}

component! {
    /// The task that reads this node's stored data to detect corruption.
    pub(crate) struct Scrubber {
        process: Arc<Process>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        blobs: Arc<LocalBlobs>,
        fail_safe: Arc<FailSafe>,
    } state {
        /// The parts of the stored data that the scrubber must still verify in its current pass.
        /// Empty between two passes.
        tasks: VecDeque<ScrubTask>,
        /// Whether the current pass covers all replicas, and not only those with a request.
        is_periodic_pass: bool,
        /// The end of the last periodic pass.
        last_pass_end: Instant = Instant::now(),
        next_requested_pass: Instant = last_pass_end,
        next_pass: Instant = last_pass_end + process.config.scrub.interval.min(FIRST_PASS_DELAY),
    }
}

impl Scrubber {
    /// Verifies the stored data in small steps. Never returns.
    pub(crate) async fn run(mut self) {
        sleep(TICK_INTERVAL).await;
        loop {
            self.reseed_corrupt_replicas();
            sleep(self.step().await).await;
        }
    }

    /// Re-seeds every replica in whose log a read, a compaction or the scrubber has found
    /// corruption.
    fn reseed_corrupt_replicas(&self) {
        for group in self.replicas.all_groups() {
            if self.replicas.stores.log.corruption(group.id).is_some() {
                self.replicas.reseed(&group);
            }
        }
    }

    /// Runs the next scrub step and returns the delay until the following one.
    async fn step(&mut self) -> Duration {
        let age = Instant::now() - self.last_pass_end;
        ::metrics::gauge!(metrics::SCRUB_PASS_AGE_SECONDS).set(age.as_secs_f64());
        if self.health.disk.has_failed() {
            // Abandon the current scrub pass. After a disk failure the process restarts, and then
            // reads all data again.
            self.tasks.clear();
            return TICK_INTERVAL;
        }
        if self.build_segment_index().await {
            return MIN_STEP_DELAY;
        }
        let Some(task) = self.tasks.pop_front() else {
            self.start_pass_if_due();
            return TICK_INTERVAL;
        };
        let mut work_time = Duration::ZERO;
        let (bytes, remaining) = match task {
            ScrubTask::Log => self.scrub_log().await,
            ScrubTask::Rows(group) => self.scrub_rows(group, &mut work_time).await,
            ScrubTask::Snapshot(group, cursor) => self.scrub_snapshot(group, cursor).await,
            ScrubTask::Blobs(group, blob, index) => self.scrub_blobs(group, blob, index).await,
        };
        if let Some(remaining) = remaining {
            self.tasks.push_front(remaining);
        } else if self.tasks.is_empty() {
            self.finish_pass();
        }
        ::metrics::counter!(metrics::SCRUB_BYTES_TOTAL).increment(bytes);
        if self.replicas.all_groups().iter().any(|group| group.scrub_request.is_pending()) {
            return MIN_STEP_DELAY;
        }
        let rate = self.process.config.scrub.bytes_per_second.max(1);
        let throttle = (work_time * THROTTLE_FACTOR).min(TICK_INTERVAL);
        Duration::from_secs_f64(bytes as f64 / rate as f64).max(throttle).max(MIN_STEP_DELAY)
    }

    /// Starts the periodic pass over all replicas, or a pass over those with a request.
    fn start_pass_if_due(&mut self) {
        let (now, mut groups) = (Instant::now(), self.replicas.all_groups());
        self.is_periodic_pass = now >= self.next_pass;
        if self.is_periodic_pass {
            self.next_pass = now + self.process.config.scrub.interval;
        } else {
            groups.retain(|group| group.scrub_request.is_pending());
            if groups.is_empty() || now < self.next_requested_pass {
                return;
            }
        }
        self.tasks.push_back(ScrubTask::Log);
        for group in groups {
            group.scrub_request.start();
            self.tasks.push_back(ScrubTask::Rows(group.id));
            self.tasks.push_back(ScrubTask::Snapshot(group.id, None));
            if group.id != METADATA_GROUP {
                self.tasks.push_back(ScrubTask::Blobs(group.id, BlobId([0; 16]), 0));
            }
        }
    }

    fn finish_pass(&mut self) {
        self.replicas.all_groups().iter().for_each(|group| group.scrub_request.finish());
        self.next_requested_pass = Instant::now() + REQUESTED_PASS_DELAY;
        if self.is_periodic_pass {
            self.last_pass_end = Instant::now();
            tracing::debug!("scrub pass completed");
        }
    }

    /// Builds part of the index for recently written log segments. With the index, the next startup
    /// does not need to read those segments in full. Returns `false` if nothing was indexed.
    async fn build_segment_index(&self) -> bool {
        let log = Arc::clone(&self.replicas.stores.log);
        match spawn_blocking(move || log.build_indexes(STEP_BYTES)).await {
            Ok(bytes) => bytes > 0,
            Err(error) => {
                tracing::warn!(%error, "failed to index log segment, so the next startup must read the whole \
                     segment; check the disk");
                false
            }
        }
    }

    async fn scrub_log(&self) -> (u64, Option<ScrubTask>) {
        let log = Arc::clone(&self.replicas.stores.log);
        match spawn_blocking(move || log.scrub(STEP_BYTES)).await {
            Ok(step) => {
                count_corruptions(step.corruptions);
                (step.bytes, (!step.is_last).then_some(ScrubTask::Log))
            }
            Err(error) => {
                count_corruptions(1);
                tracing::error!(%error, "failed to read the log while scrubbing; check the disk");
                self.replicas.all_groups().iter().for_each(|group| group.scrub_request.cancel());
                (0, None)
            }
        }
    }

    /// Verifies the next rows of a group, and adds the time that this took to `work_time`.
    async fn scrub_rows(&self, id: GroupId, work_time: &mut Duration) -> (u64, Option<ScrubTask>) {
        // The replica may have been removed from this node since the scrub pass started. There is
        // then nothing to verify.
        let Some(group) = self.replicas.group(id) else { return (0, None) };
        let state = group.state.store().clone();
        let (step, elapsed) = spawn_blocking_timed(move || state.scrub(STEP_ROWS)).await;
        *work_time += elapsed;
        match step {
            Ok(step) => (step.bytes, (!step.is_last).then_some(ScrubTask::Rows(id))),
            Err(error) => {
                count_corruptions(1);
                tracing::error!(group = id.0, %error, "state store is corrupt; check the disk");
                group.scrub_request.cancel();
                // A corrupt state store rejects all further requests. Make the node stop its
                // replicas (fail-safe mode) until the store is rebuilt.
                self.fail_safe.check_stores();
                (0, None)
            }
        }
    }

    async fn scrub_snapshot(
        &self,
        id: GroupId,
        cursor: Option<(SnapshotInfo, u64)>,
    ) -> (u64, Option<ScrubTask>) {
        let Some(group) = self.replicas.group(id) else { return (0, None) };
        let snapshots = Arc::clone(&self.replicas.stores.snapshots);
        let Some((info, offset)) = cursor.or_else(|| Some((snapshots.current(id)?, 0))) else {
            return (0, None);
        };
        let target = info.clone();
        match spawn_blocking(move || snapshots.scrub(&target, offset, STEP_BYTES)).await {
            Ok(ScrubStep { bytes, is_last: true, .. }) => (bytes, None),
            Ok(step) => {
                (step.bytes, Some(ScrubTask::Snapshot(id, Some((info, offset + step.bytes)))))
            }
            // A newer snapshot replaced this one while it was being verified. The newer snapshot
            // was just written, so it does not need verifying yet.
            Err(Error::SnapshotSuperseded) => (0, None),
            Err(error) => {
                count_corruptions(1);
                tracing::error!(group = id.0, %error, "snapshot is corrupt, writing a new one");
                group.scrub_request.cancel();
                // Replace the corrupt snapshot with a new one, built from the state store. This
                // cannot copy corrupt rows unnoticed, because building the snapshot verifies the
                // state store's checksum.
                group.trigger_snapshot().await;
                (0, None)
            }
        }
    }

    /// Verifies one blob chunk. A corrupt chunk is fetched again from another replica.
    async fn scrub_blobs(&self, id: GroupId, blob: BlobId, index: u32) -> (u64, Option<ScrubTask>) {
        let Some(group) = self.replicas.group(id) else { return (0, None) };
        let Some(read) = self.blobs.scrub(&group, (blob, index)).await else {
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
