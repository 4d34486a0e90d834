//! Periodic storage key rotation.
//!
//! At the end of each key epoch, the actor creates a new key, re-encrypts live data and destroys
//! the old keys. This makes acknowledged messages unreadable on disk (ADR 3).
//!
//! Retirement first removes acknowledged messages from snapshots, the log and the state store. It
//! then re-encrypts the remaining data and finally destroys the old keys.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::{Error, GroupId, Keyring, RetirementProgress};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::time::Instant;

use crate::{
    membership::Membership,
    metrics,
    process::Process,
    raft::{RaftGroup, spawn_blocking},
    replicas::Replicas,
};

/// Number of rotation checks per key epoch. The resulting interval is clamped to the bounds below.
const TICKS_PER_EPOCH: u32 = 50;
const MIN_TICK_INTERVAL: Duration = Duration::from_millis(50);
const MAX_TICK_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum time that key retirement waits for shards to open after startup. Only open shards can
/// drop acknowledged messages instead of re-encrypting them.
const SHARD_OPEN_TIMEOUT: Duration = Duration::from_secs(120);

/// Maximum number of groups that write a snapshot concurrently. The limit leaves disk bandwidth for
/// the log.
const MAX_CONCURRENT_SNAPSHOTS: usize = 2;
/// Interval for triggering a snapshot or purge again after Raft has postponed it.
const TRIGGER_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// Polling interval while waiting for a snapshot, a purge or the log writer.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Lower bound of the timeout for snapshots and purges, which is otherwise half the key rotation
/// interval.
const MIN_PURGE_TIMEOUT: Duration = Duration::from_secs(10);
const PURGE_TIMEOUT_EPOCH_DIVISOR: u32 = 2;
/// Delay after a re-encryption step, as a multiple of the time that the step took.
const THROTTLE_FACTOR: u32 = 3;
/// Minimum delay between retirement steps, so that other tasks can run.
const MIN_STEP_DELAY: Duration = Duration::from_millis(1);

/// Messages for the key rotation actor.
pub(crate) enum KeyRotationMessage {
    /// Rotates the keys if due, or continues a retirement.
    Tick,
}

/// Actor that rotates and retires storage keys. The node actor supervises it.
pub(crate) struct KeyRotationActor;

pub(crate) struct KeyRotationState {
    process: Arc<Process>,
    membership: Arc<Membership>,
    replicas: Arc<Replicas>,
    keys: Keyring,
    started_at: Instant,
    epoch: EpochAge,
    retirement: Option<KeyRetirement>,
}

/// Age of the current key epoch. The wall clock is used only for the time before this process
/// started.
struct EpochAge {
    since: Instant,
    initial_age: Duration,
}

impl Actor for KeyRotationActor {
    type Msg = KeyRotationMessage;
    type State = KeyRotationState;
    type Arguments = KeyRotationState;

    async fn pre_start(
        &self,
        myself: ActorRef<KeyRotationMessage>,
        state: KeyRotationState,
    ) -> Result<KeyRotationState, ActorProcessingErr> {
        myself.send_after(MIN_TICK_INTERVAL, || KeyRotationMessage::Tick);
        Ok(state)
    }

    async fn handle(
        &self,
        myself: ActorRef<KeyRotationMessage>,
        KeyRotationMessage::Tick: KeyRotationMessage,
        state: &mut KeyRotationState,
    ) -> Result<(), ActorProcessingErr> {
        let delay = state.tick().await;
        // Schedule the next tick only after this one has finished, so that ticks never queue up.
        myself.send_after(delay, || KeyRotationMessage::Tick);
        Ok(())
    }
}

impl KeyRotationState {
    pub(crate) fn new(
        process: &Arc<Process>,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
    ) -> Self {
        let keys = replicas.stores.keys.clone();
        let (since, now_ms) = (Instant::now(), process.env.clock.wall_ms());
        let epoch_start_ms = keys.status().map_or(now_ms, |status| status.epoch_start_ms);
        // If the wall clock was set back, the age starts at 0. The epoch then lasts longer but
        // still ends.
        let initial_age = Duration::from_millis(now_ms.saturating_sub(epoch_start_ms));
        let epoch = EpochAge { since, initial_age };
        Self {
            process: Arc::clone(process),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            keys,
            started_at: since,
            epoch,
            retirement: None,
        }
    }

    /// Rotates the keys if due and runs one retirement step. Returns the delay until the next tick.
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
            // Restart any retirement in progress, because its purge targets predate this rotation.
            self.retirement = None;
        }
        let replicas = &self.replicas;
        let retirement = self.retirement.get_or_insert_with(|| KeyRetirement::new(replicas));
        match retirement.step(replicas, epoch_length).await {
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
                    "failed to retire storage keys, acknowledged messages stay readable on this \
                     disk"
                );
                MAX_TICK_INTERVAL
            }
        }
    }

    /// Returns `true` if the shards are open or the wait for them has timed out.
    fn should_proceed(&self) -> bool {
        self.replicas.has_opened_shards(&self.membership)
            || self.started_at.elapsed() > SHARD_OPEN_TIMEOUT
    }
}

/// State of a key retirement in progress.
struct KeyRetirement {
    started_at: Instant,
    stage: Stage,
}

/// The result of one key retirement step.
#[derive(Debug)]
enum RetirementStep {
    /// The next step should run after this delay.
    ContinueAfter(Duration),
    /// The old keys are destroyed. Contains the total duration of the retirement.
    Complete(Duration),
}

enum Stage {
    Purging(BTreeMap<GroupId, PendingPurge>),
    Sweeping(Vec<GroupId>),
    Reencrypting,
}

/// A group whose log is to be purged.
struct PendingPurge {
    /// Log index to purge up to: the group's applied index when the keys were rotated.
    up_to: u64,
    /// The action last triggered in Raft, and the time of the trigger.
    last_trigger: Option<(Trigger, Instant)>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Trigger {
    Snapshot,
    Purge,
}

impl KeyRetirement {
    /// Starts a retirement that purges each group's log up to its current applied index.
    fn new(replicas: &Replicas) -> KeyRetirement {
        let purge = |group: Arc<RaftGroup>| {
            let up_to = group.state.applied().log_id?.index;
            Some((group.id, PendingPurge { up_to, last_trigger: None }))
        };
        let groups = replicas.all_groups().into_iter().filter_map(purge).collect();
        KeyRetirement { started_at: Instant::now(), stage: Stage::Purging(groups) }
    }

    /// Runs the next step of the retirement.
    async fn step(
        &mut self,
        replicas: &Replicas,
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
                        "log purge timed out, acknowledged messages stay readable until the \
                         next key rotation"
                    );
                }
                let groups = replicas.all_groups();
                self.stage = Stage::Sweeping(groups.iter().map(|group| group.id).collect());
                Ok(RetirementStep::ContinueAfter(MIN_STEP_DELAY))
            }
            Stage::Sweeping(groups) => {
                let started = Instant::now();
                match groups.last().map(|group| replicas.group(*group)) {
                    None => self.stage = Stage::Reencrypting,
                    Some(None) => drop(groups.pop()),
                    Some(Some(group)) => {
                        let state = group.state.store().clone();
                        if spawn_blocking(move || state.sweep()).await? {
                            groups.pop();
                        }
                    }
                }
                Ok(throttle(started))
            }
            Stage::Reencrypting => {
                let (keys, started) = (replicas.stores.keys.clone(), Instant::now());
                match spawn_blocking(move || keys.retire_step()).await? {
                    RetirementProgress::Complete | RetirementProgress::Destroyed(_) => {
                        Ok(RetirementStep::Complete(self.started_at.elapsed()))
                    }
                    RetirementProgress::Waiting => Ok(RetirementStep::ContinueAfter(POLL_INTERVAL)),
                    RetirementProgress::Reencrypted(_) => Ok(throttle(started)),
                }
            }
        }
    }
}

fn throttle(started: Instant) -> RetirementStep {
    RetirementStep::ContinueAfter((started.elapsed() * THROTTLE_FACTOR).max(MIN_STEP_DELAY))
}

/// Triggers the next snapshot or log purge for each group, and removes finished groups from
/// `groups`.
async fn purge_groups(replicas: &Replicas, groups: &mut BTreeMap<GroupId, PendingPurge>) {
    let mut snapshots = 0;
    let mut done = Vec::new();
    for (id, purge) in groups.iter_mut() {
        let group = replicas.group(*id);
        let Some(group) = group.filter(|group| group.log.purged_index() < Some(purge.up_to)) else {
            done.push(*id);
            continue;
        };
        let snapshot = group.state.current_snapshot().ok().flatten();
        let covered = snapshot.and_then(|(meta, _)| meta.last_log_id).map(|last| last.index);
        let action = if covered >= Some(purge.up_to) { Trigger::Purge } else { Trigger::Snapshot };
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
            tracing::warn!(group = id.0, %error, "failed to trigger snapshot or log purge, Raft has stopped");
            done.push(*id);
        }
    }
    for id in done {
        groups.remove(&id);
    }
}
