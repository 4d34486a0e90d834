//! Tracks the followers that need the leader's current snapshot and the log after it.
//!
//! openraft purges the log after each new snapshot, even while it sends an older snapshot. The
//! follower then needs another snapshot. If a transfer takes longer than the time between two
//! snapshots, that repeats forever. The leader therefore postpones snapshots and purges from the
//! start of a transfer until the follower has caught up, as long as the follower makes progress.

use std::{collections::BTreeMap, time::Duration};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Time without progress after which a follower loses its hold. It covers a new connection, and the
/// wait for a chunk's permit at the lowest rate limit.
const STALL_TIMEOUT: Duration = Duration::from_secs(120);

/// The holds on one group's snapshot and log, by the Raft id of the follower.
#[derive(Default)]
pub(crate) struct LogHolds(Mutex<BTreeMap<u64, Hold>>);

struct Hold {
    expires_at: Instant,
    /// The follower's matched index and the leader's last index at the previous check.
    previous: Option<(u64, u64)>,
}

impl LogHolds {
    /// Records that a step of a snapshot transfer to `replica` starts, and may take `timeout`.
    pub(super) fn renew(&self, replica: u64, timeout: Duration) {
        let expires_at = Instant::now() + timeout + STALL_TIMEOUT;
        self.0.lock().insert(replica, Hold { expires_at, previous: None });
    }

    /// Releases the holds that are no longer needed, and returns `true` if any remain. `matched`
    /// returns a follower's matched index, or `None` if this replica does not replicate to it.
    pub(super) fn check(&self, last_index: u64, matched: impl Fn(u64) -> Option<u64>) -> bool {
        let (mut holds, now) = (self.0.lock(), Instant::now());
        holds.retain(|replica, hold| {
            let Some(matched) = matched(*replica) else { return false };
            match hold.previous.replace((matched, last_index)) {
                // Under load, a follower never has the very last entry.
                Some((_, earlier_last)) if matched >= earlier_last => return false,
                Some((earlier, _)) if matched > earlier => hold.expires_at = now + STALL_TIMEOUT,
                _ => {}
            }
            now < hold.expires_at
        });
        !holds.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn holds() -> LogHolds {
        let holds = LogHolds::default();
        holds.renew(7, Duration::ZERO);
        holds
    }

    #[tokio::test(start_paused = true)]
    async fn hold_lasts_while_follower_advances_and_ends_when_it_has_caught_up() {
        let holds = holds();
        for matched in 0..10 {
            assert!(holds.check(100 + matched, |_| Some(matched)));
            tokio::time::advance(STALL_TIMEOUT / 2).await;
        }
        assert!(!holds.check(120, |_| Some(109)));
    }

    #[tokio::test(start_paused = true)]
    async fn stalled_or_removed_follower_loses_its_hold() {
        assert!(!holds().check(100, |_| None));
        let holds = holds();
        assert!(holds.check(100, |_| Some(0)));
        tokio::time::advance(STALL_TIMEOUT).await;
        assert!(!holds.check(100, |_| Some(0)));
    }
}
