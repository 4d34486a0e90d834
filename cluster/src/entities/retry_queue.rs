//! Tracks the outbox dispatcher's running jobs and their retry backoff.
//!
//! This module does no I/O. The caller passes in the current time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{machine::EntityAddress, model::ShardId};

/// Maximum number of concurrent jobs per shard. Jobs mostly wait for a Raft commit, and concurrent
/// jobs share one log entry.
const MAX_JOBS_PER_SHARD: usize = 64;
/// Base delay for retrying a failed job. The delay doubles with each failure.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// Maximum delay before a failed job is retried.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// Delay before rescanning a shard whose leader lease is not valid, because no quorum responded
/// within the last second.
const RESCAN_DELAY: Duration = Duration::from_millis(500);

/// A unit of dispatch work for a shard that this node leads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DispatchJob {
    /// Sends outbox messages from the first shard to the second.
    Send(ShardId, ShardId),
    /// Passes an entity's inbox messages to its handler.
    Receive(ShardId, EntityAddress),
}

impl DispatchJob {
    pub(super) fn shard(&self) -> ShardId {
        let (Self::Send(shard, _) | Self::Receive(shard, _)) = self;
        *shard
    }
}

/// The result of a dispatch job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// The job processed all of its messages or reached the per-job limit.
    Done,
    /// The job must be retried. Contains the number of times that its first message has failed.
    Failed(u32),
}

/// The running jobs, retry backoffs and scan positions of the outbox dispatcher.
#[derive(Debug, Default)]
pub(super) struct RetryQueue {
    running: BTreeSet<DispatchJob>,
    /// Failure count and retry time of each failed job. The time becomes `None` once the shard is
    /// scanned after the backoff has expired.
    backoffs: BTreeMap<DispatchJob, (u32, Option<Instant>)>,
    /// The entity at which the last scan of each shard stopped.
    cursor: BTreeMap<ShardId, EntityAddress>,
    /// Shards that could not be scanned, with the time of the next attempt.
    postponed: BTreeMap<ShardId, Instant>,
}

impl RetryQueue {
    /// Returns `true` if the shard can run another job.
    pub(super) fn has_capacity(&self, shard: ShardId) -> bool {
        self.running.iter().filter(|job| job.shard() == shard).count() < MAX_JOBS_PER_SHARD
    }

    /// Returns the entity at which the last scan of the shard stopped.
    pub(super) fn cursor(&self, shard: ShardId) -> Option<EntityAddress> {
        self.cursor.get(&shard).cloned()
    }

    /// Records the entity at which a scan of the shard stopped.
    pub(super) fn set_cursor(&mut self, shard: ShardId, entity: Option<EntityAddress>) {
        if let Some(entity) = entity {
            self.cursor.insert(shard, entity);
        }
    }

    /// Marks a job as running and returns it with its failure count. Returns `None` if the job is
    /// already running or in backoff.
    pub(super) fn try_start(
        &mut self,
        job: DispatchJob,
        now: Instant,
    ) -> Option<(DispatchJob, u32)> {
        if self.running.contains(&job) {
            return None;
        }
        let failures = match self.backoffs.get(&job) {
            Some((_, Some(retry_at))) if *retry_at > now => return None,
            Some((failures, _)) => *failures,
            None => 0,
        };
        self.backoffs.remove(&job);
        self.running.insert(job.clone());
        Some((job, failures))
    }

    /// Records a job's outcome, and schedules a retry if the job failed.
    pub(super) fn finish(&mut self, job: &DispatchJob, outcome: JobOutcome, now: Instant) {
        self.running.remove(job);
        if let JobOutcome::Failed(failures) = outcome {
            let backoff = INITIAL_BACKOFF.saturating_mul(1 << failures.min(16)).min(MAX_BACKOFF);
            self.backoffs.insert(job.clone(), (failures, Some(now + backoff)));
        }
    }

    /// Schedules a later scan of the shard, because no other event may wake the dispatcher for it.
    pub(super) fn postpone(&mut self, shard: ShardId, now: Instant) {
        self.postponed.insert(shard, now + RESCAN_DELAY);
    }

    /// Clears the shard's expired retry times at the start of a scan.
    ///
    /// An expired backoff must trigger only one scan, because the job may no longer exist or may
    /// find no capacity.
    pub(super) fn on_scan_started(&mut self, shard: ShardId, now: Instant) {
        self.postponed.remove(&shard);
        for (_, (_, retry_at)) in self.backoffs.iter_mut().filter(|(job, _)| job.shard() == shard) {
            *retry_at = retry_at.filter(|retry_at| *retry_at > now);
        }
    }

    /// Removes the shard's expired backoffs after a full scan. A job that the scan did not restart
    /// has no work left.
    pub(super) fn on_scan_completed(&mut self, shard: ShardId) {
        self.backoffs.retain(|job, (_, retry_at)| job.shard() != shard || retry_at.is_some());
    }

    /// Removes the backoffs and the scan cursor of a shard that this node no longer leads.
    pub(super) fn remove_shard(&mut self, shard: ShardId) {
        self.backoffs.retain(|job, _| job.shard() != shard);
        self.cursor.remove(&shard);
    }

    /// Returns the time and shard of the earliest scheduled retry or postponed scan.
    pub(super) fn next_retry(&self) -> Option<(Instant, ShardId)> {
        let backoffs = self.backoffs.iter();
        let backoffs =
            backoffs.filter_map(|(job, (_, retry_at))| Some(((*retry_at)?, job.shard())));
        let postponed = self.postponed.iter().map(|(shard, retry_at)| (*retry_at, *shard));
        backoffs.chain(postponed).min()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn postponed_shard_is_rescanned() {
        let (mut queue, now) = (RetryQueue::default(), Instant::now());
        queue.postpone(ShardId(3), now);
        assert_eq!(queue.next_retry(), Some((now + RESCAN_DELAY, ShardId(3))));
        queue.on_scan_started(ShardId(3), now);
        assert_eq!(queue.next_retry(), None);
    }

    #[test]
    fn expired_backoff_triggers_only_one_scan() {
        let (mut queue, now) = (RetryQueue::default(), Instant::now());
        let job = DispatchJob::Send(ShardId(1), ShardId(2));
        queue.try_start(job.clone(), now);
        queue.finish(&job, JobOutcome::Failed(3), now);
        queue.on_scan_started(ShardId(1), now);
        queue.on_scan_completed(ShardId(1));
        let (retry_at, _) = queue.next_retry().expect("the job should still be in backoff");
        queue.on_scan_started(ShardId(1), retry_at);
        assert_eq!(queue.next_retry(), None);
        assert_eq!(queue.try_start(job.clone(), retry_at), Some((job.clone(), 3)));
        queue.finish(&job, JobOutcome::Failed(4), now);
        queue.on_scan_started(ShardId(1), retry_at + MAX_BACKOFF);
        queue.on_scan_completed(ShardId(1));
        assert_eq!(
            queue.try_start(job.clone(), retry_at),
            Some((job, 0)),
            "a full scan should clear the failure count"
        );
    }

    #[test]
    fn backoff_doubles_up_to_limit() {
        let (mut queue, mut now) = (RetryQueue::default(), Instant::now());
        let job = DispatchJob::Send(ShardId(1), ShardId(2));
        let mut backoffs = Vec::new();
        let try_start = |queue: &mut RetryQueue, now| {
            queue.try_start(job.clone(), now).map(|(_, failures)| failures)
        };
        for failures in 0..9 {
            assert_eq!(try_start(&mut queue, now), Some(failures));
            assert_eq!(try_start(&mut queue, now), None, "a running job should not start again");
            queue.finish(&job, JobOutcome::Failed(failures + 1), now);
            assert_eq!(try_start(&mut queue, now), None, "a job in backoff should not start");
            let (retry_at, shard) = queue.next_retry().unwrap();
            assert_eq!(shard, ShardId(1));
            backoffs.push((retry_at - now).as_millis());
            now = retry_at;
        }
        assert_eq!(backoffs, [100, 200, 400, 800, 1600, 3200, 5000, 5000, 5000]);
        queue.remove_shard(ShardId(1));
        assert_eq!((queue.next_retry(), try_start(&mut queue, now)), (None, Some(0)));
        queue.finish(&job, JobOutcome::Done, now);
        assert_eq!(try_start(&mut queue, now), Some(0));
    }
}
