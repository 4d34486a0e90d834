//! The delays of elections and leadership transfers. Each is a constant that suits a LAN, plus the
//! round trips that it must cover.

use std::time::Duration;

/// Delay before the first-ranked follower campaigns. By then, its peers on a LAN have also detected
/// the leader's failure.
pub(super) const FIRST_CAMPAIGN_DELAY: Duration = Duration::from_millis(15);
/// Time between the campaigns of successive followers on a LAN. It covers the disk syncs of a vote
/// on a busy machine.
const DELAY_PER_RANK: Duration = Duration::from_millis(150);
/// Number of failed terms before campaigns back off. A split vote or a lost message can cost two.
const TERMS_BEFORE_BACKOFF: u64 = 2;
/// Maximum number of times that the backoff doubles. It then exceeds Raft's election timeout.
const MAX_DOUBLINGS: u64 = 4;
/// Time that a leadership transfer may take on a LAN, where it normally takes a few milliseconds.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(700);

/// The delays for a cluster with this round-trip time.
#[derive(Clone, Copy, Debug)]
pub(super) struct ElectionDelays {
    pub(super) round_trip: Duration,
}

impl ElectionDelays {
    /// Returns the time between the campaigns of successive followers, which avoids split votes.
    ///
    /// A candidate's vote request arrives 1.5 round trips after its pre-vote started, and cancels
    /// any pre-vote of the receiver. The next follower's pre-vote takes one round trip, and that
    /// follower may have detected the failure half a round trip earlier.
    pub(super) fn per_rank(self) -> Duration {
        DELAY_PER_RANK + self.round_trip
    }

    /// Returns the time between two campaigns of one follower. It covers a pre-vote and a vote, and
    /// lets the first two followers take turns.
    pub(super) fn retry(self) -> Duration {
        self.per_rank() * 2
    }

    /// Returns the delay before a voter of a leaderless group campaigns. `failed_terms` is the number
    /// of terms that have begun since the voter last heard from a leader.
    ///
    /// On slow disks or a busy machine, a vote takes longer than the normal delay, so each campaign
    /// would depose the winner of the previous one. The delay therefore grows exponentially.
    pub(super) fn leaderless(self, rank: u32, failed_terms: u64) -> Duration {
        match failed_terms.saturating_sub(TERMS_BEFORE_BACKOFF).min(MAX_DOUBLINGS) {
            0 => FIRST_CAMPAIGN_DELAY + self.per_rank() * rank,
            doublings => self.retry() * (rank + 1) * (1 << doublings),
        }
    }

    /// Returns the time until a voter learns the result of an election that has reached it. That
    /// takes one round trip, and another if the leader's first request finds the wrong log position.
    pub(super) fn result(self) -> Duration {
        self.round_trip * 2
    }

    /// Returns the maximum time to wait until a majority of the voters reports the leader's
    /// failure. Distant voters receive the leader's last heartbeat later, and report later.
    pub(super) fn agreement(self) -> Duration {
        self.round_trip * 2
    }

    /// Returns the pause after an attempt to elect the first leader of a new shard.
    pub(super) fn split_retry(self, attempt: u32) -> Duration {
        FIRST_CAMPAIGN_DELAY * attempt + self.round_trip
    }

    /// Returns the time after which a leadership transfer is retried. The transferee catches up in
    /// up to two round trips, and its vote request takes one more to reach the old leader.
    pub(super) fn transfer_timeout(self) -> Duration {
        TRANSFER_TIMEOUT + self.round_trip * 3
    }
}
