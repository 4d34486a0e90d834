//! Shards whose messages to other shards wait while a backup is cut. A hold ends by itself, and with its leader:
//! whoever asked for it learns whether it lasted.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::Fence;

/// How long a hold lasts at most: freezing all groups takes some ten milliseconds, and longer where a disk is
/// busy. Messages to mailboxes never wait.
pub(crate) const BARRIER_TTL: Duration = Duration::from_secs(10);

/// By licence, until when.
#[derive(Debug, Default)]
pub(crate) struct BackupBarrier(Mutex<BTreeMap<crate::model::ShardId, (u64, Instant)>>);

impl BackupBarrier {
    /// Begins a hold.
    pub(crate) fn acquire(&self, fence: Fence, now: Instant) {
        self.0.lock().insert(fence.shard, (fence.term, now + BARRIER_TTL));
    }

    /// Ends a hold; answers whether it was one until now, under one licence.
    pub(crate) fn release(&self, fence: Fence, now: Instant) -> bool {
        let entry = self.0.lock().remove(&fence.shard);
        entry.is_some_and(|(term, expires_at)| term == fence.term && now < expires_at)
    }

    /// Whether messages of the shard wait.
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
        assert!(!barrier.release(fence, now), "it has ended");
        barrier.acquire(fence, now);
        assert!(!barrier.release(next_term, now));
        barrier.acquire(fence, now);
        assert!(
            !barrier.is_held(fence, now + BARRIER_TTL)
                && !barrier.release(fence, now + BARRIER_TTL)
        );
    }
}
