//! Tracks the outbox dispatcher's running jobs and their retry backoff.
//!
//! This module does no I/O. The caller passes in the current time.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::time::Instant;

use crate::{machine::EntityAddress, model::ShardId};

/// Maximum number of concurrent jobs per shard that deliver entity messages. These jobs mostly wait
/// for a Raft commit, and concurrent jobs share one log entry.
const MAX_JOBS_PER_SHARD: usize = 64;
/// Number of failed jobs per shard that may wait for their retry before no further job starts. A
/// search of the inbox reads past each of them, so this limits its cost if many entities fail.
const MAX_WAITING_PER_SHARD: usize = 256;
/// Maximum delay before retrying a failed delivery of entity messages.
const MAX_BACKOFF: Duration = Duration::from_secs(5);
/// Delays before retrying a failed delivery of entity messages, indexed by the number of failures.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(50))
    .with_max_delay(MAX_BACKOFF)
    .without_max_times();

/// Delay before a shard is searched for entity messages again, if its leader lease was not valid.
/// The lease is not valid if no quorum responded within the last second.
const RESCAN_DELAY: Duration = Duration::from_millis(500);

/// A job that delivers entity messages for a shard that this node leads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DispatchJob {
    /// Sends waiting entity messages from one shard to another. Contains the sending shard and the
    /// receiving shard.
    Send(ShardId, ShardId),
    /// Passes the messages that wait in the shard's inbox for this entity to the entity's handler.
    Receive(ShardId, EntityAddress),
}

impl DispatchJob {
    pub(super) fn shard(&self) -> ShardId {
        let (Self::Send(shard, _) | Self::Receive(shard, _)) = self;
        *shard
    }
}

/// The result of a job that delivers entity messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// The delivery job processed all waiting messages, or the maximum number of messages for one
    /// job.
    Done,
    /// The delivery job failed and must be retried. Contains the number of failed attempts for the
    /// job's first message.
    Failed(u32),
}

/// Tracks the jobs that deliver entity messages: which jobs are running, when failed jobs are
/// retried, and where the search for new jobs continues.
#[derive(Debug, Default)]
pub(super) struct RetryQueue {
    shards: BTreeMap<ShardId, ShardJobs>,
    /// For each shard, the entity at which the last search for inbox messages stopped.
    cursor: BTreeMap<ShardId, EntityAddress>,
    /// Shards that could not be searched for entity messages, each with the time of the next
    /// attempt.
    postponed: BTreeMap<ShardId, Instant>,
}

/// The running and failed delivery jobs of one shard.
#[derive(Debug, Default)]
struct ShardJobs {
    running: BTreeSet<DispatchJob>,
    /// The time of each failed job's retry, until that time has triggered a search of the shard.
    waiting: BTreeMap<DispatchJob, Instant>,
    /// The number of failures of each job in `waiting`, and of each job that is due for its retry.
    failures: BTreeMap<DispatchJob, u32>,
}

impl RetryQueue {
    /// Returns `true` if the shard may start another job that delivers entity messages.
    pub(super) fn has_capacity(&self, shard: ShardId) -> bool {
        self.shards.get(&shard).is_none_or(|jobs| {
            jobs.running.len() < MAX_JOBS_PER_SHARD && jobs.waiting.len() < MAX_WAITING_PER_SHARD
        })
    }

    /// Returns the entity at which the last search of the shard's inbox stopped.
    pub(super) fn cursor(&self, shard: ShardId) -> Option<EntityAddress> {
        self.cursor.get(&shard).cloned()
    }

    /// Records the entity at which a search of the shard's inbox stopped, so that the next search
    /// continues there.
    pub(super) fn set_cursor(&mut self, shard: ShardId, entity: Option<EntityAddress>) {
        if let Some(entity) = entity {
            self.cursor.insert(shard, entity);
        }
    }

    /// Marks a message delivery job as running, and returns the job with its failure count. Returns
    /// `None` if the job is already running or must still wait before its retry.
    pub(super) fn try_start(
        &mut self,
        job: DispatchJob,
        now: Instant,
    ) -> Option<(DispatchJob, u32)> {
        let jobs = self.shards.entry(job.shard()).or_default();
        if jobs.running.contains(&job) || jobs.waiting.get(&job).is_some_and(|at| *at > now) {
            return None;
        }
        jobs.waiting.remove(&job);
        let failures = jobs.failures.remove(&job).unwrap_or(0);
        jobs.running.insert(job.clone());
        Some((job, failures))
    }

    /// Records the outcome of a message delivery job, and schedules a retry if the job failed.
    pub(super) fn finish(&mut self, job: &DispatchJob, outcome: JobOutcome, now: Instant) {
        let jobs = self.shards.entry(job.shard()).or_default();
        jobs.running.remove(job);
        if let JobOutcome::Failed(failures) = outcome {
            let backoff = BACKOFF.build().nth(failures as usize).unwrap_or(MAX_BACKOFF);
            jobs.waiting.insert(job.clone(), now + backoff);
            jobs.failures.insert(job.clone(), failures);
        }
    }

    /// Schedules a later search of the shard for entity messages. The timer is needed because there
    /// may be no other event that triggers a search.
    pub(super) fn postpone(&mut self, shard: ShardId, now: Instant) {
        self.postponed.insert(shard, now + RESCAN_DELAY);
    }

    /// Called when a search of the shard for entity messages starts. Clears the retry times of the
    /// shard's failed jobs, if those times have passed.
    ///
    /// This makes each retry time trigger only one search. Otherwise a failed job that is not
    /// restarted would trigger searches endlessly. A job is not restarted if it has no work left,
    /// or if too many jobs are running.
    pub(super) fn on_scan_started(&mut self, shard: ShardId, now: Instant) {
        self.postponed.remove(&shard);
        self.shards.entry(shard).or_default().waiting.retain(|_, retry_at| *retry_at > now);
    }

    /// Called after the whole shard was searched for entity messages. Forgets each failed job that
    /// was due for a retry but was not restarted by the search, because such a job has no work
    /// left.
    pub(super) fn on_scan_completed(&mut self, shard: ShardId) {
        let jobs = self.shards.entry(shard).or_default();
        jobs.failures.retain(|job, _| jobs.waiting.contains_key(job));
    }

    /// Forgets the failed delivery jobs and the search position of a shard that this node no longer
    /// leads.
    pub(super) fn remove_shard(&mut self, shard: ShardId) {
        let jobs = self.shards.entry(shard).or_default();
        (jobs.waiting, jobs.failures) = Default::default();
        self.cursor.remove(&shard);
    }

    /// Returns the earliest time at which a shard must be searched for entity messages again, and
    /// that shard. Both retries of failed jobs and postponed searches count.
    pub(super) fn next_retry(&self) -> Option<(Instant, ShardId)> {
        let backoffs = self.shards.values().flat_map(|jobs| &jobs.waiting);
        let backoffs = backoffs.map(|(job, retry_at)| (*retry_at, job.shard()));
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
            "a complete search of the shard should reset the failure count of a job that has no \
             work left"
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
            assert_eq!(
                try_start(&mut queue, now),
                None,
                "a failed job should not start again before its retry time"
            );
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

    #[test]
    fn many_failing_jobs_pause_only_their_shard_and_keep_their_failure_counts() {
        let (mut queue, now) = (RetryQueue::default(), Instant::now());
        let job = |to| DispatchJob::Send(ShardId(1), ShardId(to));
        let mut started = 0;
        while started < 10_000 && queue.has_capacity(ShardId(1)) {
            queue.try_start(job(started), now).unwrap();
            queue.finish(&job(started), JobOutcome::Failed(2), now);
            started += 1;
        }
        assert_eq!(usize::from(started), MAX_WAITING_PER_SHARD);
        assert!(queue.has_capacity(ShardId(2)));
        let (retry_at, shard) = queue.next_retry().unwrap();
        queue.on_scan_started(shard, retry_at);
        assert!(queue.has_capacity(shard));
        assert_eq!(queue.try_start(job(0), retry_at), Some((job(0), 2)));
    }
}
