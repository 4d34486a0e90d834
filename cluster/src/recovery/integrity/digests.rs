//! Detects diverged replicas by comparing hashes (*digests*) of their data in the background.
//!
//! Every checkpoint computes a digest of all rows at no extra cost. Replicas that write a
//! checkpoint at the same log index must get the same digest. Idle replicas all write a checkpoint
//! at the last index. Busy replicas write additional checkpoints at entries that they all choose in
//! the same way (see `ReplicaState::digest_period`).

use std::sync::Arc;

use futures_util::future::join_all;
use heliograph_storage::GroupId;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep};

use super::checker::{CHECK_TIMEOUT, IntegrityChecker};
use crate::{
    replication::{
        raft::{RaftGroup, node_of},
        replicas::QuarantineReason,
    },
    rpc::{Call, Request},
};

/// Requests the digests of a replica's latest checkpoints. The response has pairs of applied index
/// and digest, oldest first.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetDigests {
    pub(crate) group: GroupId,
}

impl Request for GetDigests {
    const NAME: &str = "GetDigests";
    type Handler = IntegrityChecker;
    type Response = Vec<(u64, u128)>;

    async fn handle(self, checker: &IntegrityChecker, _: Call) -> Option<Self::Response> {
        Some(checker.replicas.group(self.group)?.state.digests())
    }
}

/// The result of comparing the hashes (digests) of the local replica's data with the hashes from
/// the other voters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The local replica's data digest matches the digests of all responding voters, or of a
    /// majority.
    Consistent,
    /// Another replica has a different data digest, and no majority agrees on any digest.
    Disputed,
    /// A majority of the voters agrees on a data digest that differs from the local replica's
    /// digest.
    Diverged,
}

/// Compares the digests of all local replicas once per checkpoint interval, until the node stops.
pub(crate) async fn compare_periodically(checker: Arc<IntegrityChecker>) {
    let interval = checker.process.config.checkpoint.max_age;
    loop {
        sleep(interval).await;
        let groups = checker.replicas.all_groups();
        join_all(groups.iter().map(|group| compare_with_peers(&checker, group))).await;
    }
}

async fn compare_with_peers(checker: &IntegrityChecker, group: &RaftGroup) {
    let voters: Vec<u64> = group.raft.voter_ids().collect();
    let deadline = Instant::now() + CHECK_TIMEOUT;
    let peers =
        voters.iter().map(|id| node_of(*id)).filter(|node| *node != checker.membership.local_id());
    // Remove duplicate nodes. While a replica is re-seeded, its node can be listed as a voter under
    // two Raft ids.
    let peers: std::collections::BTreeSet<_> = peers.collect();
    let calls = peers.iter().map(|peer| checker.ask(*peer, GetDigests { group: group.id }));
    let peer_digests: Vec<_> = join_all(calls).await.into_iter().flatten().collect();
    let is_voter = voters.contains(group.raft.node_id());
    match compare_digests(&group.state.digests(), is_voter, &peer_digests, voters.len()) {
        Verdict::Consistent => {}
        Verdict::Disputed => {
            // The replicas differ and no majority decides between them, which raises an alarm. Keep
            // the alarm active until the next periodic comparison can renew it.
            let expires_at = deadline + 2 * checker.process.config.checkpoint.max_age;
            checker.disputed.lock().insert(group.id, expires_at);
        }
        Verdict::Diverged => checker.replicas.quarantine(group, QuarantineReason::Divergence),
    }
}

/// Compares the digests (hashes of all rows) of the local replica with those of its peers. The
/// result is decided at the newest log index for which a majority of the voters has the same
/// digest.
fn compare_digests(
    local: &[(u64, u128)],
    is_voter: bool,
    peers: &[Vec<(u64, u128)>],
    voters: usize,
) -> Verdict {
    let mut verdict = Verdict::Consistent;
    for &(index, digest) in local.iter().rev() {
        let peer_digests = peers.iter().filter_map(|peer| peer.iter().find(|(at, _)| *at == index));
        let peer_digests: Vec<u128> = peer_digests.map(|(_, digest)| *digest).collect();
        let count = |digest: u128| peer_digests.iter().filter(|other| **other == digest).count();
        if count(digest) + usize::from(is_voter) > voters / 2 {
            break;
        }
        if peer_digests.iter().any(|other| count(*other) > voters / 2) {
            return Verdict::Diverged;
        }
        if count(digest) < peer_digests.len() {
            verdict = Verdict::Disputed;
        }
    }
    verdict
}

#[cfg(test)]
mod tests {
    use super::*;

    fn verdict(second: &[(u64, u128)], third: &[(u64, u128)]) -> Verdict {
        compare_digests(&[(5, 50), (9, 90)], true, &[second.to_vec(), third.to_vec()], 3)
    }

    #[test]
    fn digests_at_different_indexes_are_not_compared() {
        assert_eq!(verdict(&[(6, 1)], &[(6, 1)]), Verdict::Consistent);
    }

    #[test]
    fn only_outvoted_replica_has_diverged() {
        assert_eq!(verdict(&[(9, 90)], &[(9, 1)]), Verdict::Consistent);
        assert_eq!(verdict(&[(9, 1)], &[(9, 1)]), Verdict::Diverged);
        assert_eq!(verdict(&[(5, 1), (9, 2)], &[(5, 1)]), Verdict::Diverged);
    }

    #[test]
    fn difference_without_majority_is_disputed() {
        assert_eq!(verdict(&[(9, 1)], &[]), Verdict::Disputed);
        assert_eq!(verdict(&[(9, 1)], &[(9, 2)]), Verdict::Disputed);
        assert_eq!(verdict(&[(5, 50), (9, 1)], &[(5, 50)]), Verdict::Disputed);
    }
}
