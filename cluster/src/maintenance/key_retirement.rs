//! Retires old storage keys after a rotation.
//!
//! Retirement first removes acknowledged messages from snapshots, the log and the state store. It
//! then re-encrypts the remaining data and finally destroys the old keys.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::{Error, GroupId, RetirementProgress};
use tokio::time::Instant;

use crate::{
    node::context::Context,
    raft::{RaftGroup, spawn_blocking},
};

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

/// State of a key retirement in progress.
pub(crate) struct KeyRetirement {
    started_at: Instant,
    stage: Stage,
}

/// The result of one key retirement step.
#[derive(Debug)]
pub(crate) enum RetirementStep {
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
    pub(crate) fn new(context: &Context) -> KeyRetirement {
        let purge = |group: Arc<RaftGroup>| {
            let up_to = group.state.applied().log_id?.index;
            Some((group.id, PendingPurge { up_to, last_trigger: None }))
        };
        let groups = context.all_groups().into_iter().filter_map(purge).collect();
        KeyRetirement { started_at: Instant::now(), stage: Stage::Purging(groups) }
    }

    /// Runs the next step of the retirement.
    pub(crate) async fn step(&mut self, context: &Context) -> Result<RetirementStep, Error> {
        match &mut self.stage {
            Stage::Purging(groups) => {
                purge_groups(context, groups).await;
                let timeout = context.config.key_epoch / PURGE_TIMEOUT_EPOCH_DIVISOR;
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
                let groups = context.all_groups();
                self.stage = Stage::Sweeping(groups.iter().map(|group| group.id).collect());
                Ok(RetirementStep::ContinueAfter(MIN_STEP_DELAY))
            }
            Stage::Sweeping(groups) => {
                let started = Instant::now();
                match groups.last().map(|group| context.group(*group)) {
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
                let (keys, started) = (context.stores.keys.clone(), Instant::now());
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
async fn purge_groups(context: &Context, groups: &mut BTreeMap<GroupId, PendingPurge>) {
    let mut snapshots = 0;
    let mut done = Vec::new();
    for (id, purge) in groups.iter_mut() {
        let group = context.group(*id);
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
