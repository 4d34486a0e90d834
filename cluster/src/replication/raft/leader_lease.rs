//! The leader lease, during which a leader may deliver messages.
//!
//! A follower does not vote for another candidate soon after it has heard from its leader. The lease
//! therefore starts when the leader *sends* a request to which a majority later responds.
//!
//! A closed tripwire ends that promise early, so a second leader may exist until the lease expires.
//! Anything that must be current also needs [`super::read_index`].
//! `docs/design/replication.md#confirmed-reads` lists the uses of each.
//!
//! openraft's `last_quorum_acked` cannot be used for this. It matches responses to requests by log
//! position. With pipelining, a response thus also counts for a later request without entries, which
//! the follower may never receive.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Duration of the leader lease. A partitioned leader stops acting as leader when it expires.
const LEADER_LEASE_TTL: Duration = Duration::from_secs(1);

/// The term and the send time of the newest request that each follower has accepted, by Raft id.
#[derive(Debug, Default)]
pub(crate) struct LeaderLease(Mutex<BTreeMap<u64, (u64, Instant)>>);

impl LeaderLease {
    /// Records that `follower` has accepted this replica as the leader of `term`, in its response to
    /// a request that was sent at `sent_at`.
    pub(super) fn on_response(&self, follower: u64, term: u64, sent_at: Instant) {
        let mut followers = self.0.lock();
        let newest = followers.entry(follower).or_insert((term, sent_at));
        *newest = (*newest).max((term, sent_at));
    }

    /// Returns `true` if the replica `leader` holds the lease in `term`. `voter_sets` has two
    /// elements during joint consensus, and the lease then needs a majority of each.
    pub(super) fn is_held(&self, leader: u64, term: u64, voter_sets: &[BTreeSet<u64>]) -> bool {
        let (followers, now) = (self.0.lock(), Instant::now());
        let is_recent =
            |(of, sent_at): &(u64, Instant)| *of == term && now < *sent_at + LEADER_LEASE_TTL;
        has_majority(voter_sets, |voter| {
            voter == leader || followers.get(&voter).is_some_and(is_recent)
        })
    }
}

/// Returns `true` if a majority of each set of voters `agrees`.
pub(super) fn has_majority(voter_sets: &[BTreeSet<u64>], agrees: impl Fn(u64) -> bool) -> bool {
    voter_sets.iter().all(|set| set.iter().filter(|voter| agrees(**voter)).count() > set.len() / 2)
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn lease_runs_from_the_send_time_of_the_newest_accepted_request() {
        let (lease, voters) = (LeaderLease::default(), [BTreeSet::from([1, 2, 3])]);
        let first = Instant::now();
        sleep(LEADER_LEASE_TTL / 4).await;
        let second = Instant::now();
        sleep(LEADER_LEASE_TTL / 2).await;
        assert!(!lease.is_held(1, 7, &voters));
        lease.on_response(2, 7, second);
        lease.on_response(2, 7, first);
        sleep(LEADER_LEASE_TTL / 4).await;
        assert!(lease.is_held(1, 7, &voters));
        assert!(!lease.is_held(1, 8, &voters), "a response counts only in its own term");
        sleep(LEADER_LEASE_TTL / 4).await;
        assert!(!lease.is_held(1, 7, &voters));
    }

    #[tokio::test(start_paused = true)]
    async fn joint_consensus_needs_a_majority_of_old_and_new_voters() {
        let (lease, voters) = (LeaderLease::default(), [[1, 2, 3].into(), [3, 4, 5].into()]);
        assert!(lease.is_held(1, 7, &[[1].into()]), "a sole voter needs no responses");
        for follower in [2, 4, 6] {
            lease.on_response(follower, 7, Instant::now());
            assert!(!lease.is_held(1, 7, &voters));
        }
        lease.on_response(5, 7, Instant::now());
        assert!(lease.is_held(1, 7, &voters));
    }
}
