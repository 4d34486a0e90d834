//! Pauses a shard's messages to other shards while a backup captures the state of all shards.
//!
//! A pause ends early if it expires or if the shard's leader changes. When the backup ends the
//! pause, it learns whether the pause was in effect the whole time.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use super::handle::Fence;

/// Maximum time for which a backup may pause the messages between shards. Capturing the state of
/// all groups takes tens of milliseconds, or longer on a busy disk. Messages to mailboxes are never
/// paused.
pub(crate) const BARRIER_TTL: Duration = Duration::from_secs(10);

/// The shards that have stopped sending messages to other shards for a backup. Each pause is stored
/// with the leader's term and the time at which it expires.
#[derive(Debug, Default)]
pub(crate) struct BackupBarrier(Mutex<BTreeMap<crate::model::ShardId, (u64, Instant)>>);

impl BackupBarrier {
    /// Stops the shard from sending messages to other shards, for at most `BARRIER_TTL`.
    pub(crate) fn acquire(&self, fence: Fence, now: Instant) {
        self.0.lock().insert(fence.shard, (fence.term, now + BARRIER_TTL));
    }

    /// Lets the shard send messages to other shards again. Returns `true` if the pause was still in
    /// effect, which means that it had not expired and the leader's term is unchanged.
    pub(crate) fn release(&self, fence: Fence, now: Instant) -> bool {
        let entry = self.0.lock().remove(&fence.shard);
        entry.is_some_and(|(term, expires_at)| term == fence.term && now < expires_at)
    }

    /// Returns `true` if a backup has currently paused the shard's messages to other shards.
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
        assert!(
            !barrier.release(fence, now),
            "a second release should report that the pause is no longer in effect"
        );
        barrier.acquire(fence, now);
        assert!(!barrier.release(next_term, now));
        barrier.acquire(fence, now);
        assert!(
            !barrier.is_held(fence, now + BARRIER_TTL)
                && !barrier.release(fence, now + BARRIER_TTL)
        );
    }
}
