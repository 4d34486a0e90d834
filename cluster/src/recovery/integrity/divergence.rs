//! Checks that a replica and a peer have applied the same log entries, before Raft lets them
//! exchange entries or votes.
//!
//! If their applied entries conflict, the replica does not follow the peer or vote for it. The
//! replica discards its own data only if the peer is a leader with a valid lease, because the lease
//! proves that a majority agrees with the peer.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::checker::IntegrityChecker;
use crate::{
    metadata::group_ids::shard_of,
    replication::{
        raft::{AppliedHistory, GroupLog, RaftGroup, RpcKind, peek_vote},
        replicas::QuarantineReason,
    },
    rpc::{Call, Request},
};

/// Time for which an alarm stays active after two replicas were found to conflict and no majority
/// decided between them. Elections repeat the comparison every few seconds, which renews the alarm.
const DISPUTE_TTL: Duration = Duration::from_secs(15);

/// The result of comparing the log entries that the local replica has applied with the entries of a
/// peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Verdict {
    /// The peer has every log entry that the local replica has applied.
    Contained,
    /// The peer's log lacks an entry that the local replica has applied. The peer may simply be out
    /// of date.
    Missing,
    /// The local replica and the peer have applied different entries, and it is unknown whether a
    /// majority agrees with the peer.
    Disputed,
    /// The local replica has applied log entries that a majority of the group does not have.
    Diverged,
}

/// Returns whether a Raft RPC from `peer` may be passed to the replica.
pub(crate) async fn should_accept_rpc(
    checker: &Arc<IntegrityChecker>,
    group: &RaftGroup,
    peer: NodeId,
    kind: RpcKind,
    body: &[u8],
) -> bool {
    if !group.gate.allows(peer) {
        return false;
    }
    let is_from_leader =
        matches!(kind, RpcKind::Append | RpcKind::SnapshotBegin | RpcKind::SnapshotEnd);
    if !(is_from_leader || kind == RpcKind::Vote) {
        return true;
    }
    let Some(vote) = peek_vote(body) else { return false };
    let term = vote.leader_id.term;
    if *group.checked_leader.lock() == Some((peer, term)) {
        return true;
    }
    let verdict = if is_from_leader && group.log.has_other_leader(&vote) {
        // This replica has already accepted a different leader for the same term. Raft would reject
        // the new leader for the rest of the term, so the replica would never catch up. Therefore
        // treat this as a conflict, even if the replica and the new leader have applied the same
        // entries.
        ask_history(checker, peer, GetHistory { group: group.id, index: 0 })
            .await
            .map(|peer_history| conflict_verdict(&peer_history))
    } else {
        compare_with_peer(checker, group.id, &group.log, peer).await
    };
    let Some(verdict) = verdict else { return false };
    match verdict {
        Verdict::Contained if is_from_leader => {
            *group.checked_leader.lock() = Some((peer, term));
            true
        }
        Verdict::Contained => true,
        // The peer lacks entries that the local replica has applied, so following the peer as a
        // leader would lose data. Vote requests and requests from an older term may pass, because
        // Raft rejects them when they come from such a peer.
        Verdict::Missing => !is_from_leader || term < group.log.term(),
        Verdict::Disputed => {
            checker.disputed.lock().insert(group.id, Instant::now() + DISPUTE_TTL);
            false
        }
        Verdict::Diverged => {
            checker.replicas.quarantine(group, QuarantineReason::Divergence);
            false
        }
    }
}

/// Returns whether a stopped replica has applied entries that its shard's leader lacks. Returns
/// `None` if no confirmed leader responds.
///
/// This check runs before the replica's data is deleted. It is needed because the usual check runs
/// only on RPCs from the leader. A replica that was replaced while its node was down gets no such
/// RPCs.
pub(crate) async fn has_diverged(checker: &IntegrityChecker, group: GroupId) -> Option<bool> {
    let log = GroupLog::open_existing(Arc::clone(&checker.replicas.stores.log), group).ok();
    let Some((shard, log)) = shard_of(group).zip(log) else {
        return Some(false);
    };
    let local = log.history();
    let index = local.last().map_or(0, |last| last.index);
    // Ask every voter instead of the leader in the leader table. That table ignores the real leader
    // if this replica has seen a later term in a history that the majority has lost.
    let topology = checker.membership.topology()?;
    let placement = topology.placement(shard)?;
    let peers: BTreeSet<_> =
        placement.target.iter().chain(&placement.voters).map(|replica| replica.node).collect();
    for peer in peers {
        if !checker.membership.is_live_peer(peer) {
            continue;
        }
        let history = ask_history(checker, peer, GetHistory { group, index }).await;
        if let Some(leader) = history.filter(|history| history.confirmed_term.is_some()) {
            // The replica stopped before this request, so a leader that is confirmed now must have
            // all of its applied entries, even if the leader's term is lower.
            return Some(compare_histories(&local, log.term(), &leader) != Verdict::Contained);
        }
    }
    None
}

/// Compares the applied entries recorded in `log` with the entries of `peer`.
async fn compare_with_peer(
    checker: &IntegrityChecker,
    group: GroupId,
    log: &GroupLog,
    peer: NodeId,
) -> Option<Verdict> {
    // Read the summary of applied entries first and the Raft term second. This order guarantees
    // that no entry in the summary was committed in a term later than `term`.
    let (local, term) = (log.history(), log.term());
    let Some(last) = local.last() else { return Some(Verdict::Contained) };
    let peer_history = ask_history(checker, peer, GetHistory { group, index: last.index }).await?;
    Some(compare_histories(&local, term, &peer_history))
}

/// Sends `request` to `peer`. Returns `None` if the peer does not respond, or belongs to another
/// cluster with the same id, such as one that formed on empty disks. Its log proves nothing.
pub(super) async fn ask_history(
    checker: &IntegrityChecker,
    peer: NodeId,
    request: GetHistory,
) -> Option<PeerHistory> {
    checker.ask(peer, request).await.filter(|it| it.is_comparable(instance_id(checker)))
}

fn instance_id(checker: &IntegrityChecker) -> Option<[u8; 16]> {
    checker.membership.topology()?.instance_id()
}

/// Requests a summary of the log entries that a peer's replica has applied.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetHistory {
    pub(crate) group: GroupId,
    /// The last log index that the sender has applied.
    pub(crate) index: u64,
}

/// Information about a peer's replica that shows whether it has applied the same log entries as the
/// local replica.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PeerHistory {
    /// A compact summary of the log entries that the peer's replica has applied.
    pub(crate) history: AppliedHistory,
    /// The peer's Raft term if its replica is the leader and a majority has just confirmed that, and
    /// otherwise `None`.
    pub(crate) confirmed_term: Option<u64>,
    /// The last index in the replica's log.
    pub(crate) last_index: u64,
    /// The term of the peer's log entry at the requested index. Set only if the peer has that entry
    /// in its log but has not applied it yet.
    pub(crate) term_at_index: Option<u64>,
    /// The instance id of the peer's cluster, if the peer knows it yet.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) instance_id: Option<[u8; 16]>,
}

impl PeerHistory {
    fn is_comparable(&self, local_instance_id: Option<[u8; 16]>) -> bool {
        self.instance_id.zip(local_instance_id).is_none_or(|(peer, local)| peer == local)
    }
}

impl Request for GetHistory {
    const NAME: &str = "GetHistory";
    type Handler = IntegrityChecker;
    type Response = PeerHistory;

    async fn handle(self, checker: &IntegrityChecker, _: Call) -> Option<PeerHistory> {
        let (group, index) = (checker.replicas.group(self.group)?, self.index);
        let (confirmed_term, history) = (group.confirmed_term().await, group.log.history());
        let last_index = group.log.last_index().unwrap_or(0);
        let is_applied = history.last().is_some_and(|last| last.index >= index);
        let term_at_index = if is_applied { None } else { group.log.term_at(index).await.ok()? };
        let instance_id = instance_id(checker);
        Some(PeerHistory { history, confirmed_term, last_index, term_at_index, instance_id })
    }
}

/// Decides who is wrong when the local replica and a peer have applied different entries. If the
/// peer is the confirmed leader, the local replica has diverged. Otherwise the conflict stays
/// undecided.
fn conflict_verdict(peer: &PeerHistory) -> Verdict {
    if peer.confirmed_term.is_some() { Verdict::Diverged } else { Verdict::Disputed }
}

fn compare_histories(local: &AppliedHistory, local_term: u64, peer: &PeerHistory) -> Verdict {
    if local.conflicts_with(&peer.history) {
        return conflict_verdict(peer);
    }
    let is_missing = local.last().is_some_and(|last| {
        peer.last_index < last.index || peer.term_at_index.is_some_and(|term| term != last.term)
    });
    match is_missing {
        // Raft guarantees that a leader has all entries committed up to its term. This leader lacks
        // an entry that the local replica applied, so the local replica has diverged.
        true if peer.confirmed_term >= Some(local_term) => Verdict::Diverged,
        true => Verdict::Missing,
        false => Verdict::Contained,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: [(u64, &str); 3] = [(1, ""), (2, ""), (2, "a")];

    fn verdict(applied: &[(u64, &str)], log: (u64, Option<u64>), lease: Option<u64>) -> Verdict {
        let (history, (last_index, term_at_index)) = (AppliedHistory::from_entries(applied), log);
        let peer = PeerHistory {
            history,
            confirmed_term: lease,
            last_index,
            term_at_index,
            instance_id: None,
        };
        compare_histories(&AppliedHistory::from_entries(&LOCAL), 2, &peer)
    }

    #[test]
    fn history_of_another_cluster_instance_is_not_compared() {
        let peer = PeerHistory { instance_id: Some([1; 16]), ..PeerHistory::default() };
        assert!(!peer.is_comparable(Some([2; 16])));
        assert!(peer.is_comparable(Some([1; 16])) && peer.is_comparable(None));
    }

    #[test]
    fn new_leader_with_unapplied_entries_is_followed() {
        assert_eq!(verdict(&LOCAL[..1], (4, Some(2)), None), Verdict::Contained);
    }

    #[test]
    fn replica_yields_only_to_leader_with_lease() {
        let other = [(1, ""), (3, "")];
        assert_eq!(verdict(&other, (2, None), None), Verdict::Disputed);
        assert_eq!(verdict(&other, (2, None), Some(3)), Verdict::Diverged);
    }

    #[test]
    fn current_leader_with_shorter_log_proves_divergence() {
        assert_eq!(verdict(&LOCAL[..2], (2, None), Some(2)), Verdict::Diverged);
    }

    #[test]
    fn deposed_or_unconfirmed_leader_does_not_prove_divergence() {
        assert_eq!(verdict(&LOCAL[..1], (1, None), Some(1)), Verdict::Missing);
        assert_eq!(verdict(&LOCAL[..1], (3, Some(3)), None), Verdict::Missing);
    }
}
