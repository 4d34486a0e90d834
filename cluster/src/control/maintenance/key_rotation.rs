//! Periodically replaces the keys that encrypt this node's stored data.
//!
//! At the end of each rotation interval (a *key epoch*), the task creates a new key and *retires*
//! the old keys. This makes acknowledged messages unreadable on disk
//! (`docs/design/storage.md#storage-keys`).
//!
//! Retiring the old keys takes three steps:
//!
//! 1. Remove acknowledged messages from the snapshots, the log and the state store.
//! 2. Re-encrypt the remaining data with the new key.
//! 3. Destroy the old keys.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::{Error, GroupId, Keyring, RetirementProgress};
use tokio::time::{Instant, sleep};

use crate::{
    health::disk_space::{DiskSpace, WriteKind},
    process::Process,
    replication::{membership::Membership, raft::RaftGroup, replicas::Replicas},
    runtime::{spawn_blocking, spawn_blocking_timed},
    telemetry::metrics,
};

/// Number of checks for a due storage key rotation within one rotation interval. The resulting time
/// between checks is clamped to the range from `MIN_TICK_INTERVAL` to `MAX_TICK_INTERVAL`.
const TICKS_PER_EPOCH: u32 = 50;
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(5);

/// Maximum number of groups that write a snapshot concurrently. The limit leaves disk bandwidth for
/// the log.
const MAX_CONCURRENT_SNAPSHOTS: usize = 2;
/// Interval for triggering a snapshot or purge again after Raft has postponed it.
const TRIGGER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Interval at which the retirement of old storage keys checks whether a snapshot, a log purge or
/// the log writer has finished.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Minimum time that the retirement of old storage keys waits for snapshots and log purges. The
/// wait is half the key rotation interval if that is longer.
const MIN_PURGE_TIMEOUT: Duration = Duration::from_secs(10);
const PURGE_TIMEOUT_EPOCH_DIVISOR: u32 = 2;
/// Delay after a re-encryption step, as a multiple of the time that the step took.
const THROTTLE_FACTOR: u32 = 3;
/// Minimum delay between two steps of retiring old storage keys, so that other tasks can run.
const MIN_STEP_DELAY: Duration = Duration::from_millis(1);

component! {
    /// The task that rotates and retires storage keys.
    pub(crate) struct KeyRotator {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        space: Arc<DiskSpace>,
    } state {
        keys: Keyring = replicas.stores.keys.clone(),
        epoch: EpochAge = EpochAge::at_start(&keys, process.env.clock.wall_ms()),
        retirement: Option<KeyRetirement>,
    }
}

/// The age of the current storage key. The age at process start comes from the wall clock, and the
/// time since then comes from the monotonic clock.
struct EpochAge {
    since: Instant,
    initial_age: Duration,
}

impl EpochAge {
    fn at_start(keys: &Keyring, now_ms: u64) -> Self {
        let epoch_start_ms = keys.status().map_or(now_ms, |status| status.epoch_start_ms);
        // If the wall clock was set back, the storage key's age starts at 0. The key is then
        // rotated later than planned, but it is still rotated.
        let initial_age = Duration::from_millis(now_ms.saturating_sub(epoch_start_ms));
        Self { since: Instant::now(), initial_age }
    }
}

impl KeyRotator {
    /// Rotates the storage key whenever it is due. Never returns.
    pub(crate) async fn run(mut self) {
        sleep(MIN_TICK_INTERVAL).await;
        loop {
            sleep(self.tick().await).await;
        }
    }

    /// Creates a new storage key if a rotation is due, and runs one step of retiring the old keys.
    /// Returns the delay until the next call.
    async fn tick(&mut self) -> Duration {
        let epoch_length = self.process.config.key_rotation_interval;
        let delay = (epoch_length / TICKS_PER_EPOCH).clamp(MIN_TICK_INTERVAL, MAX_TICK_INTERVAL);
        let now_ms = self.process.env.clock.wall_ms();
        self.keys.record_metrics(now_ms);
        let Some(status) = self.keys.status() else { return MAX_TICK_INTERVAL };
        if !self.should_proceed() {
            return delay;
        }
        if !status.is_retiring() {
            let age = self.epoch.since.elapsed().saturating_add(self.epoch.initial_age);
            if age < epoch_length {
                return delay;
            }
            let keys = self.keys.clone();
            if let Err(error) = spawn_blocking(move || keys.rotate(now_ms)).await {
                tracing::error!(%error, "failed to create storage key, continuing with the old key");
                return MAX_TICK_INTERVAL;
            }
            self.epoch = EpochAge { since: Instant::now(), initial_age: Duration::ZERO };
            // Restart the retirement of old storage keys. A retirement that began earlier would not
            // purge the log entries that were written between its start and this rotation.
            self.retirement = None;
        }
        let replicas = &self.replicas;
        let retirement = self.retirement.get_or_insert_with(|| KeyRetirement::new(replicas));
        match retirement.step(replicas, &self.space, epoch_length).await {
            Ok(RetirementStep::ContinueAfter(delay)) => delay,
            Ok(RetirementStep::Complete(elapsed)) => {
                ::metrics::histogram!(metrics::KEY_RETIREMENT_SECONDS)
                    .record(elapsed.as_secs_f64());
                self.retirement = None;
                self.keys.record_metrics(now_ms);
                delay
            }
            Err(error) => {
                tracing::error!(
                    %error,
                    "failed to retire storage keys, so acknowledged messages stay readable on \
                     this disk until a retry succeeds"
                );
                MAX_TICK_INTERVAL
            }
        }
    }

    /// Returns `true` if all of this node's shards are open and no replica is corrupt.
    ///
    /// Only an open shard can delete its acknowledged messages. A shard that does not open may also
    /// have its real files on an unmounted volume, which needs the old keys.
    fn should_proceed(&self) -> bool {
        self.replicas.has_opened_shards(&self.membership) && self.replicas.corrupt.lock().is_empty()
    }
}

/// The progress of retiring old storage keys, which re-encrypts the data that uses them and then
/// destroys them.
struct KeyRetirement {
    started_at: Instant,
    stage: Stage,
}

/// The result of one step of retiring the old storage keys.
#[derive(Debug)]
enum RetirementStep {
    /// The old storage keys are not destroyed yet. The next step of retiring them should run after
    /// this delay.
    ContinueAfter(Duration),
    /// The old storage keys are destroyed. Contains the total time that it took to retire them.
    Complete(Duration),
}

enum Stage {
    Purging(BTreeMap<GroupId, PendingPurge>),
    Sweeping(Vec<GroupId>),
    Reencrypting,
}

/// A Raft group whose old log entries must be purged before the old storage keys are destroyed.
struct PendingPurge {
    /// The last log index to purge. It is the index that the group had applied when the storage
    /// keys were rotated.
    up_to: u64,
    /// The last action that was requested from Raft (a snapshot or a log purge), and the time of
    /// the request.
    last_trigger: Option<(Trigger, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Snapshot,
    Purge,
}

impl KeyRetirement {
    /// Starts retiring the old storage keys. Records each group's currently applied log index,
    /// because the first stage purges the group's log up to that index.
    fn new(replicas: &Replicas) -> KeyRetirement {
        let purge = |group: Arc<RaftGroup>| {
            let up_to = group.state.applied().log_id?.index;
            Some((group.id, PendingPurge { up_to, last_trigger: None }))
        };
        let groups = replicas.all_groups().into_iter().filter_map(purge).collect();
        KeyRetirement { started_at: Instant::now(), stage: Stage::Purging(groups) }
    }

    /// Runs the next step of retiring the old storage keys.
    async fn step(
        &mut self,
        replicas: &Replicas,
        space: &Arc<DiskSpace>,
        epoch_length: Duration,
    ) -> Result<RetirementStep, Error> {
        match &mut self.stage {
            Stage::Purging(groups) => {
                purge_groups(replicas, groups).await;
                let timeout = epoch_length / PURGE_TIMEOUT_EPOCH_DIVISOR;
                let has_timed_out = self.started_at.elapsed() > timeout.max(MIN_PURGE_TIMEOUT);
                if !groups.is_empty() && !has_timed_out {
                    return Ok(RetirementStep::ContinueAfter(POLL_INTERVAL));
                }
                for group in groups.keys() {
                    tracing::warn!(
                        group = group.0,
                        "log purge timed out, so acknowledged messages stay readable on this \
                         disk until the next key rotation"
                    );
                }
                let groups = replicas.all_groups();
                self.stage = Stage::Sweeping(groups.iter().map(|group| group.id).collect());
                Ok(RetirementStep::ContinueAfter(MIN_STEP_DELAY))
            }
            Stage::Sweeping(groups) => {
                match groups.last().map(|group| replicas.group(*group)) {
                    None => self.stage = Stage::Reencrypting,
                    Some(None) => drop(groups.pop()),
                    Some(Some(group)) => {
                        let state = group.state.store().clone();
                        let (is_done, work_time) =
                            spawn_blocking_timed(move || state.sweep()).await;
                        if is_done? {
                            groups.pop();
                        }
                        return Ok(throttle(work_time));
                    }
                }
                Ok(RetirementStep::ContinueAfter(MIN_STEP_DELAY))
            }
            Stage::Reencrypting => {
                let keys = replicas.stores.keys.clone();
                // The largest step rewrites one snapshot.
                let groups = replicas.all_groups();
                let bytes = groups.iter().map(|group| group.state.snapshot_bytes()).max();
                let Some(reservation) = space.reserve(WriteKind::Maintenance, bytes.unwrap_or(0))
                else {
                    return Ok(RetirementStep::ContinueAfter(TRIGGER_RETRY_INTERVAL));
                };
                let (progress, work_time) = spawn_blocking_timed(move || keys.retire_step()).await;
                let progress = progress?;
                reservation.release();
                match progress {
                    RetirementProgress::Complete | RetirementProgress::Destroyed(_) => {
                        Ok(RetirementStep::Complete(self.started_at.elapsed()))
                    }
                    RetirementProgress::Waiting => Ok(RetirementStep::ContinueAfter(POLL_INTERVAL)),
                    RetirementProgress::Reencrypted(_) => Ok(throttle(work_time)),
                }
            }
        }
    }
}

fn throttle(work_time: Duration) -> RetirementStep {
    RetirementStep::ContinueAfter((work_time * THROTTLE_FACTOR).max(MIN_STEP_DELAY))
}

/// Removes the log entries that were written with the old storage keys. Requests a snapshot or a
/// log purge from each group in `groups`, and removes the groups whose log has been purged.
async fn purge_groups(replicas: &Replicas, groups: &mut BTreeMap<GroupId, PendingPurge>) {
    let mut snapshots = 0;
    let mut done = Vec::new();
    for (id, purge) in groups.iter_mut() {
        let group = replicas.group(*id);
        let Some(group) = group.filter(|group| group.log.purged_index() < Some(purge.up_to)) else {
            done.push(*id);
            continue;
        };
        let is_covered = group.purgeable_index() >= Some(purge.up_to);
        let action = if is_covered { Trigger::Purge } else { Trigger::Snapshot };
        if action == Trigger::Snapshot {
            if snapshots == MAX_CONCURRENT_SNAPSHOTS {
                continue;
            }
            snapshots += 1;
        }
        let is_recent = |(triggered, at): (Trigger, Instant)| {
            triggered == action && at.elapsed() < TRIGGER_RETRY_INTERVAL
        };
        if purge.last_trigger.is_some_and(is_recent) {
            continue;
        }
        purge.last_trigger = Some((action, Instant::now()));
        let trigger = group.raft.trigger();
        let triggered = match action {
            Trigger::Purge => trigger.purge_log(purge.up_to).await,
            Trigger::Snapshot => trigger.snapshot().await,
        };
        if let Err(error) = triggered {
            tracing::warn!(group = id.0, %error, "failed to trigger snapshot or log purge because Raft has stopped");
            done.push(*id);
        }
    }
    for id in done {
        groups.remove(&id);
    }
}
