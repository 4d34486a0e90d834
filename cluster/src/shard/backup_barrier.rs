//! Pauses a shard's messages to other shards while a backup takes its consistent cut.
//!
//! A pause ends early if it expires or the shard's leader changes. Releasing the barrier reports
//! whether the pause lasted.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::handle::Fence;

/// Maximum duration of a backup pause. Freezing all groups takes tens of milliseconds, or longer on
/// a busy disk. Messages to mailboxes are never paused.
pub(crate) const BARRIER_TTL: Duration = Duration::from_secs(10);

/// The shards whose outbox is paused for a backup, each with the leader's term and the expiry time.
#[derive(Debug, Default)]
pub(crate) struct BackupBarrier(Mutex<BTreeMap<crate::model::ShardId, (u64, Instant)>>);

impl BackupBarrier {
    /// Pauses the shard's outbox for up to `BARRIER_TTL`.
    pub(crate) fn acquire(&self, fence: Fence, now: Instant) {
        self.0.lock().insert(fence.shard, (fence.term, now + BARRIER_TTL));
    }

    /// Resumes the shard's outbox. Returns `true` if the pause had not expired and the term is
    /// unchanged.
    pub(crate) fn release(&self, fence: Fence, now: Instant) -> bool {
        let entry = self.0.lock().remove(&fence.shard);
        entry.is_some_and(|(term, expires_at)| term == fence.term && now < expires_at)
    }

    /// Returns `true` if the shard's outbox is paused.
    pub(crate) fn is_held(&self, fence: Fence, now: Instant) -> bool {
        let entries = self.0.lock();
        entries
            .get(&fence.shard)
            .is_some_and(|(term, expires_at)| *term == fence.term && now < *expires_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ShardId;

    #[tokio::test(start_paused = true)]
    async fn barrier_ends_on_expiry_or_term_change() {
        let (barrier, now) = (BackupBarrier::default(), Instant::now());
        let fence = Fence { shard: ShardId(1), term: 2 };
        let next_term = Fence { term: 3, ..fence };
        barrier.acquire(fence, now);
        assert!(barrier.is_held(fence, now) && !barrier.is_held(next_term, now));
        assert!(barrier.release(fence, now) && !barrier.is_held(fence, now));
        assert!(!barrier.release(fence, now), "the barrier should already be released");
        barrier.acquire(fence, now);
        assert!(!barrier.release(next_term, now));
        barrier.acquire(fence, now);
        assert!(
            !barrier.is_held(fence, now + BARRIER_TTL)
                && !barrier.release(fence, now + BARRIER_TTL)
        );
    }
}
