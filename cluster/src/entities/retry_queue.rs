//! What the courier has to do, and what waits until it is tried again. Pure: time comes in.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::time::Instant;

use crate::{machine::EntityAddress, model::ShardId};

/// Errands of one shard under way. 64: each is mostly waiting for a log entry, which they share.
const MAX_JOBS_PER_SHARD: usize = 64;
/// The first pause after something failed; doubled each time.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
/// The longest pause.
const MAX_BACKOFF: Duration = Duration::from_secs(5);

/// When a shard is looked at again that this node leads and may not act for: a majority did not answer it
/// within the last second.
const RESCAN_DELAY: Duration = Duration::from_millis(500);

/// Something to be done for a shard that this node leads.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DispatchJob {
    /// Send messages to another shard.
    Send(ShardId, ShardId),
    /// Have an entity's domain receive its messages.
    Receive(ShardId, EntityAddress),
}

impl DispatchJob {
    pub(super) fn shard(&self) -> ShardId {
        let (Self::Send(shard, _) | Self::Receive(shard, _)) = self;
        *shard
    }
}

/// How an errand ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum JobOutcome {
    /// All is done, or enough for this time.
    Done,
    /// It could not be done now: its first message has failed so often.
    Failed(u32),
}

/// See the module.
#[derive(Debug, Default)]
pub(super) struct RetryQueue {
    running: BTreeSet<DispatchJob>,
    /// What failed: how often, and until when it rests; `None` once its shard was looked at after that.
    backoffs: BTreeMap<DispatchJob, (u32, Option<Instant>)>,
    /// Up to which entity each shard was looked through last.
    cursor: BTreeMap<ShardId, EntityAddress>,
    /// Shards that could not be looked at, and when they are.
    postponed: BTreeMap<ShardId, Instant>,
}

impl RetryQueue {
    /// Whether the shard may have one more under way.
    pub(super) fn has_capacity(&self, shard: ShardId) -> bool {
        self.running.iter().filter(|job| job.shard() == shard).count() < MAX_JOBS_PER_SHARD
    }

    /// Up to which entity the shard was looked through.
    pub(super) fn cursor(&self, shard: ShardId) -> Option<EntityAddress> {
        self.cursor.get(&shard).cloned()
    }

    /// Notes up to which entity the shard was looked through.
    pub(super) fn set_cursor(&mut self, shard: ShardId, entity: Option<EntityAddress>) {
        if let Some(entity) = entity {
            self.cursor.insert(shard, entity);
        }
    }

    /// Begins an errand, unless it is under way or rests; answers it with how often it has failed.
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

    /// Notes how an errand ended.
    pub(super) fn finish(&mut self, job: &DispatchJob, outcome: JobOutcome, now: Instant) {
        self.running.remove(job);
        if let JobOutcome::Failed(failures) = outcome {
            let backoff = INITIAL_BACKOFF.saturating_mul(1 << failures.min(16)).min(MAX_BACKOFF);
            self.backoffs.insert(job.clone(), (failures, Some(now + backoff)));
        }
    }

    /// Puts off looking at a shard. Nobody else might say that there is something to do.
    pub(super) fn postpone(&mut self, shard: ShardId, now: Instant) {
        self.postponed.insert(shard, now + RESCAN_DELAY);
    }

    /// A shard is looked at. What has rested asks for that only once: it may have been done by others, or find
    /// no room.
    pub(super) fn on_scan_started(&mut self, shard: ShardId, now: Instant) {
        self.postponed.remove(&shard);
        for (_, (_, retry_at)) in self.backoffs.iter_mut().filter(|(job, _)| job.shard() == shard) {
            *retry_at = retry_at.filter(|retry_at| *retry_at > now);
        }
    }

    /// All that there is to do for a shard was found: what has rested and is not under way now is none of it.
    pub(super) fn on_scan_completed(&mut self, shard: ShardId) {
        self.backoffs.retain(|job, (_, retry_at)| job.shard() != shard || retry_at.is_some());
    }

    /// Forgets what rests for a shard that this node does not lead any more.
    pub(super) fn remove_shard(&mut self, shard: ShardId) {
        self.backoffs.retain(|job, _| job.shard() != shard);
        self.cursor.remove(&shard);
    }

    /// When the next errand has rested or the next shard is to be looked at, and which shard that is.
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
        let (retry_at, _) = queue.next_retry().expect("it still rests");
        queue.on_scan_started(ShardId(1), retry_at);
        assert_eq!(queue.next_retry(), None);
        assert_eq!(queue.try_start(job.clone(), retry_at), Some((job.clone(), 3)));
        queue.finish(&job, JobOutcome::Failed(4), now);
        queue.on_scan_started(ShardId(1), retry_at + MAX_BACKOFF);
        queue.on_scan_completed(ShardId(1));
        assert_eq!(queue.try_start(job.clone(), retry_at), Some((job, 0)), "it was done");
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
            assert_eq!(try_start(&mut queue, now), None, "it is under way");
            queue.finish(&job, JobOutcome::Failed(failures + 1), now);
            assert_eq!(try_start(&mut queue, now), None, "it rests");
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
