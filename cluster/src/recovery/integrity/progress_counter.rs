//! Detects that a node's disk was rolled back to an older state, using a *progress counter*.
//!
//! Each node stores a counter on its disk. The node increases the counter after each start, and
//! once a second while it applies entries. It reports each value to its peers after the value is
//! durable. A peer responds with the highest value that it has seen from that node. If the response
//! is higher than the value on the node's disk, the disk was rolled back.

use std::{sync::Arc, time::Duration};

use heliograph_storage::{Error, GroupId, LogStore};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::checker::{IntegrityChecker, LocalRecord, replace_record};
use crate::{
    metadata::{
        group_ids::{
            LOCAL_COUNTER_GROUP, METADATA_GROUP, PEER_COUNTERS_GROUP, is_reserved, shard_of,
        },
        group_placement::Replica,
    },
    replication::{
        raft::{GroupLog, RaftGroup, RollbackGate},
        replicas::QuarantineReason,
    },
    rpc::{Call, Request},
    telemetry::metrics,
};

/// Minimum time between two increases of the counter that detects disk rollbacks. Each increase
/// writes one small log record on every node. If a disk is rolled back by less than this time, the
/// rollback may not be detected.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of peers for which a node stores the counter that detects disk rollbacks. Each
/// peer takes up to 18 bytes, and all must fit in one 4 KB log record.
const MAX_PEERS: usize = 220;

/// Reports the sender's progress counter. The response is the highest value that the receiver has
/// seen for the sender's current disk.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReportCounter {
    /// The first 4 bytes of the id of the sender's data directory. If this id changes, the sender
    /// has a new disk, so the receiver forgets the sender's earlier counter values.
    pub(crate) storage_id: u32,
    pub(crate) counter: u64,
}

impl Request for ReportCounter {
    const NAME: &str = "ReportCounter";
    type Handler = IntegrityChecker;
    type Response = u64;

    async fn handle(self, checker: &IntegrityChecker, call: Call) -> Option<u64> {
        let (Self { storage_id, counter }, peer) = (self, call.from);
        let mut counters = checker.counters.lock();
        let entry = counters.peers.get(&peer).copied();
        let highest = entry.filter(|entry| entry.0 == storage_id).map_or(0, |entry| entry.1);
        if counter > highest && (entry.is_some() || counters.peers.len() < MAX_PEERS) {
            counters.peers.insert(peer, (storage_id, counter));
            counters.are_peers_dirty = true;
            checker.changed.notify_one();
        }
        Some(highest.max(counter))
    }
}

/// Sends this node's counter for detecting disk rollbacks to each connected peer that has not
/// confirmed the current value yet.
pub(super) fn report_to_peers(checker: &Arc<IntegrityChecker>) {
    for (peer, _) in checker.membership.peers() {
        if checker.membership.network.peer_info(peer).is_none() {
            continue;
        }
        let is_checked = checker.gate.checked_by.read().contains(&peer);
        let mut counters = checker.counters.lock();
        // In the first report to a peer, send the counter that was on disk at startup. The counter
        // has increased since then, and the higher value could hide a disk rollback from the peer.
        let counter = if is_checked { counters.local.counter } else { counters.at_start };
        if counters.reported.get(&peer) != Some(&counter) && counters.reporting.insert(peer) {
            let report = report_to_peer(Arc::clone(checker), peer, counter);
            checker.process.tasks.spawn_critical("report-counter", report);
        }
    }
}

async fn report_to_peer(checker: Arc<IntegrityChecker>, peer: NodeId, counter: u64) {
    let storage_id = u32::from_be_bytes(
        *checker.process.storage_id.first_chunk().expect("a storage id has 16 bytes"),
    );
    if let Some(highest) = checker.ask(peer, ReportCounter { storage_id, counter }).await {
        let floor = checker.counters.lock().floor;
        if highest > counter.max(floor) {
            tracing::warn!(%peer, counter, highest, "this node's disk was rolled back");
            mark_rolled_back(&checker, highest);
        }
        checker.gate.checked_by.write().insert(peer);
        checker.counters.lock().reported.insert(peer, counter);
    }
    checker.counters.lock().reporting.remove(&peer);
    checker.changed.notify_one();
}

/// Marks this node's replicas as rolled back to an older disk state, which blocks their Raft RPCs.
///
/// A replica is exempt if it has already voted or appended entries since startup, with peers that
/// could not know of the rollback. Newly accepted messages may exist only on the majority that
/// includes this replica, so the replica must be kept. If another replica later returns with
/// conflicting older entries, that other replica detects the conflict.
fn mark_rolled_back(checker: &IntegrityChecker, highest: u64) {
    ::metrics::counter!(metrics::DISK_ROLLBACKS_TOTAL).increment(1);
    let log = checker.replicas.stores.log.as_ref();
    for group in log.groups().into_iter().filter(|group| !is_reserved(*group)) {
        let is_exempt =
            checker.replicas.group(group).is_some_and(|running| running.has_participated());
        if !is_exempt && let Some(incarnation) = stored_incarnation(log, group) {
            checker.gate.rolled_back.write().insert(group, incarnation);
        }
    }
    checker.gate.rolled_back.write().insert(RollbackGate::FORGOTTEN_REPLICAS, 0);
    let mut counters = checker.counters.lock();
    counters.floor = counters.floor.max(highest);
}

/// Requests a re-seed of each replica that is marked as rolled back. Removes the mark from replicas
/// whose data has already been deleted.
pub(super) fn reseed_rolled_back(checker: &IntegrityChecker) {
    mark_forgotten_replicas(checker);
    let mut rolled_back = checker.gate.rolled_back.read().clone();
    rolled_back.remove(&RollbackGate::FORGOTTEN_REPLICAS);
    for (id, incarnation) in rolled_back {
        let is_on_disk =
            stored_incarnation(checker.replicas.stores.log.as_ref(), id) == Some(incarnation);
        let running = checker.replicas.group(id).filter(|group| group.incarnation() == incarnation);
        match running {
            Some(group) if is_required_for_quorum(&group) => {
                tracing::warn!(
                    group = id.0,
                    "keeping a rolled-back replica because its group has no majority without it \
                     and therefore cannot replace it"
                );
            }
            Some(group) => {
                checker.replicas.quarantine(&group, QuarantineReason::Rollback);
                continue;
            }
            None if is_on_disk || assigned_shard_incarnation(checker, id) == Some(incarnation) => {
                continue;
            }
            None => {}
        }
        checker.gate.rolled_back.write().remove(&id);
    }
}

/// Marks the replicas that a split or a move created on this node after the point in time to which
/// the disk was rolled back. Does nothing until the local metadata is up to date.
fn mark_forgotten_replicas(checker: &IntegrityChecker) {
    let metadata = checker.replicas.group(METADATA_GROUP);
    let is_current = metadata.is_some_and(|it| !it.gate.is_rolled_back() && it.is_up_to_date());
    let topology = checker.membership.topology().filter(|_| is_current);
    let Some(topology) = topology.filter(|_| checker.gate.may_have_forgotten_replicas()) else {
        return;
    };
    let (local, log) = (checker.membership.local_id(), checker.replicas.stores.log.as_ref());
    let mut rolled_back = checker.gate.rolled_back.write();
    for (group, placement) in topology.placements().skip(1) {
        if let Some(Replica { incarnation, .. }) = placement.replica_of(local)
            && !placement.reseeding.contains(&local)
            && stored_incarnation(log, group) != Some(incarnation)
        {
            rolled_back.insert(group, incarnation);
        }
    }
    rolled_back.remove(&RollbackGate::FORGOTTEN_REPLICAS);
}

/// Returns the incarnation of the replica that this node should have of a shard's group.
fn assigned_shard_incarnation(checker: &IntegrityChecker, group: GroupId) -> Option<u32> {
    let replica =
        checker.membership.topology()?.replica_of(checker.membership.local_id(), shard_of(group)?);
    replica.map(|replica| replica.incarnation)
}

/// Returns `true` if the group needs this replica's vote to form a majority. Such a replica cannot
/// be re-seeded.
fn is_required_for_quorum(group: &RaftGroup) -> bool {
    let voters: Vec<u64> = group.raft.voter_ids().collect();
    voters.len() <= 2 && voters.contains(group.raft.node_id())
}

fn stored_incarnation(log: &dyn LogStore, group: GroupId) -> Option<u32> {
    GroupLog::stored_incarnation(log, group).ok().flatten()
}

/// Increases and saves the counters that detect disk rollbacks. There is only one instance, which
/// the background task `run_monitor` owns.
#[derive(Debug, Default)]
pub(super) struct CounterWriter {
    /// The sum of the applied log indexes of all local replicas, recorded at the last increase of
    /// the rollback detection counter. The counter increases again only after this sum changes.
    applied: u64,
    advanced_at: Option<Instant>,
}

impl CounterWriter {
    /// Saves the counters that detect disk rollbacks. This node's counter is increased first if
    /// that is due. The peers' counters are written only if they have changed.
    pub(super) async fn save(&mut self, checker: &IntegrityChecker) -> Result<(), Error> {
        let log = checker.replicas.stores.log.as_ref();
        // Get the counter first, and read the list of rolled-back replicas second. After a
        // rollback, the counter is raised to the value that peers remember. Saving that value
        // without the list would hide the rollback.
        let counter = self.next_counter(checker);
        let own = LocalRecord { counter, rolled_back: checker.gate.rolled_back.read().clone() };
        if own != checker.counters.lock().local {
            replace_record(log, LOCAL_COUNTER_GROUP, &own).await?;
            checker.counters.lock().local = own;
        }
        let peers = {
            let mut counters = checker.counters.lock();
            if counters.peers.len() == MAX_PEERS {
                let current = checker.membership.peers();
                counters.peers.retain(|peer, _| current.iter().any(|(node, _)| node == peer));
            }
            std::mem::take(&mut counters.are_peers_dirty).then(|| counters.peers.clone())
        };
        match peers {
            Some(peers) => replace_record(log, PEER_COUNTERS_GROUP, &peers).await,
            None => Ok(()),
        }
    }

    fn next_counter(&mut self, checker: &IntegrityChecker) -> u64 {
        let (current, is_start) = {
            let counters = checker.counters.lock();
            let current = counters.local.counter.max(counters.floor);
            (current, current == counters.at_start)
        };
        if checker.gate.checked_by.read().is_empty() {
            return current;
        }
        let groups = checker.replicas.all_groups();
        let with_leader = groups.iter().filter(|group| group.has_leader_commit());
        let applied = with_leader.map(|group| group.state.applied().index()).sum();
        let is_due = self.advanced_at.is_none_or(|at| at.elapsed() >= ADVANCE_INTERVAL);
        if is_due && applied != self.applied {
            *self = Self { applied, advanced_at: Some(Instant::now()) };
            // Keep the counter at least as high as the wall clock. After a rollback, a node may
            // continue to work as part of a majority. The wall clock then soon takes its counter
            // past the values that peers remember. Otherwise the node's next restart would look
            // like a new rollback, and the majority would lose the node.
            return current.saturating_add(1).max(checker.process.env.clock.wall_ms());
        }
        current.saturating_add(u64::from(is_start))
    }
}

#[cfg(test)]
mod tests {
    use heliograph_storage::MAX_VOTE_BYTES;

    use super::*;
    use crate::recovery::integrity::checker::PeerRecord;

    #[test]
    fn largest_records_fit_in_vote_record() {
        let nodes = (u16::MAX - 1000..).take(MAX_PEERS).map(NodeId);
        let peers: PeerRecord = nodes.map(|node| (node, (u32::MAX, u64::MAX))).collect();
        assert!(rmp_serde::to_vec(&peers).unwrap().len() <= MAX_VOTE_BYTES);
        let rolled_back = (0..=256).map(|group| (GroupId(group), u32::MAX)).collect();
        let own = LocalRecord { counter: u64::MAX, rolled_back };
        assert!(rmp_serde::to_vec(&own).unwrap().len() <= MAX_VOTE_BYTES);
    }
}
