//! Reads the logs and cluster metadata of the stopped surviving nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    io,
    sync::Arc,
};

use bytes::Bytes;
use heliograph_storage::{GroupId, GroupState};
use heliograph_transport::NodeId;
use openraft::{EntryPayload, RaftLogReader as _};
use serde::Serialize;

use super::{RecoveryError, splits::SplitProgress};
use crate::{
    Stores, Topology,
    metadata::group_ids::{METADATA_GROUP, is_reserved, shard_of},
    model::ShardId,
    process::{pending_restore::PendingRestore, storage_id},
    recovery::integrity::{
        LocalRecord,
        inspect::group_name,
        replay::{OnSplit, open_stopped, replay},
    },
    replication::raft::{AppliedState, GroupKind, GroupLog, node_of, raft_id},
    runtime::watch,
};

/// A stopped node that remains in the cluster after the recovery.
#[derive(Clone, Debug)]
pub struct Survivor {
    /// The node's id.
    pub node: NodeId,
    /// The node's stores. They must not be open anywhere else.
    pub stores: Stores,
}

/// The state of one survivor's replica of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaReport {
    /// The node that has the replica.
    pub node: NodeId,
    /// The term of the last entry in the replica's log.
    pub last_term: u64,
    /// The index of the last entry in the replica's log.
    pub last_index: u64,
    /// The applied index of the replica's checkpoint or snapshot. Entries up to this index are
    /// committed.
    pub applied_index: u64,
    /// The highest term that the replica has seen.
    pub term: u64,
    /// The Raft ids of the voters in the replica's latest membership. Has two sets during joint
    /// consensus.
    pub voters: Vec<BTreeSet<u64>>,
    /// The Raft ids of the learners in the replica's latest membership.
    pub learners: BTreeSet<u64>,
    /// The incarnation of the stored replica. The membership may list another one for its node.
    #[serde(skip)]
    pub(super) incarnation: u32,
    /// Whether the node has stopped the replica because its disk was rolled back.
    #[serde(skip)]
    pub(super) is_rolled_back: bool,
    /// The recovery generation of the replica's node.
    #[serde(skip)]
    pub(super) generation: u32,
}

impl ReplicaReport {
    pub(super) fn raft_id(&self) -> u64 {
        raft_id(self.node, self.incarnation)
    }

    /// Returns `true` if the replica is a voter according to its own log. Any other replica was
    /// never part of a quorum, so its log may be out of date.
    pub(super) fn is_voter(&self) -> bool {
        self.voters.iter().flatten().any(|voter| node_of(*voter) == self.node)
    }
}

/// The state of all surviving replicas.
#[derive(Clone, Debug)]
pub struct Survey {
    /// The surviving replicas of each group, with the most up-to-date log first.
    pub groups: BTreeMap<GroupId, Vec<ReplicaReport>>,
    /// The cluster topology, according to the most up-to-date surviving metadata log.
    pub topology: Topology,
    /// The splits that the most up-to-date surviving voter of each shard has seen.
    pub(super) splits: BTreeMap<ShardId, SplitProgress>,
    /// The newest recovery generation. A survivor with an older one is outdated.
    pub(super) generation: u32,
}

/// Reads the state of all survivors. Makes no changes other than those that their next start would
/// make.
///
/// # Errors
/// Returns [`RecoveryError::Storage`] if a store cannot be read,
/// [`RecoveryError::ReplacedDisk`] if the cluster no longer accepts a survivor's disk,
/// [`RecoveryError::UnusedRestore`] if a survivor holds only a restored backup, and
/// [`RecoveryError::NotBootstrapped`] if no survivor has cluster metadata.
pub async fn survey(survivors: &[Survivor]) -> Result<Survey, RecoveryError> {
    let mut groups: BTreeMap<GroupId, Vec<ReplicaReport>> = BTreeMap::new();
    for survivor in survivors {
        if PendingRestore::load(survivor.stores.log.as_ref()).is_some() {
            return Err(RecoveryError::UnusedRestore(survivor.node));
        }
        let stored = survivor.stores.log.groups().into_iter();
        let is_replica = |group: &GroupId| {
            !is_reserved(*group)
                && !GroupLog::holds_incomplete_fork(survivor.stores.log.as_ref(), *group)
        };
        for group in stored.filter(is_replica) {
            let report = inspect_replica(survivor, group).await;
            if let Some(report) =
                report.map_err(|error| storage_error(survivor.node, group, &error))?
            {
                groups.entry(group).or_default().push(report);
            }
        }
    }
    for reports in groups.values_mut() {
        // Sort the most up-to-date log first, by the same rule as a Raft election.
        reports.sort_by_key(|report| {
            std::cmp::Reverse((report.last_term, report.last_index, report.node))
        });
    }
    let best = groups.get(&METADATA_GROUP).and_then(|reports| reports.first());
    let best = best.ok_or(RecoveryError::NotBootstrapped)?.node;
    let topology = load_topology(&find_survivor(survivors, best).stores).await;
    let topology = topology.map_err(|error| storage_error(best, METADATA_GROUP, &error))?;
    let topology = topology.ok_or(RecoveryError::NotBootstrapped)?;
    let mut splits = BTreeMap::new();
    for (group, reports) in &groups {
        let best = reports.iter().find(|report| report.is_voter());
        let Some((shard, best)) = shard_of(*group).zip(best) else { continue };
        let stores = &find_survivor(survivors, best.node).stores;
        let progress = SplitProgress::read(stores, &topology, shard).await;
        splits.insert(shard, progress.map_err(|error| storage_error(best.node, *group, &error))?);
    }
    let generation = survivors.iter().map(|it| storage_id::generation(&it.stores)).max();
    let survey = Survey { groups, topology, splits, generation: generation.unwrap_or(0) };
    let replaced = survivors.iter().find(|survivor| is_replaced(survivor, &survey));
    replaced.map_or(Ok(survey), |survivor| Err(RecoveryError::ReplacedDisk(survivor.node)))
}

/// Returns `true` if the survivor's replicas are on a disk that the cluster has replaced. The node
/// cannot join with that disk, so its replicas must not count toward a quorum.
fn is_replaced(Survivor { node, stores }: &Survivor, survey: &Survey) -> bool {
    let Some(member) = survey.topology.member(*node) else { return false };
    let mut groups = Vec::from_iter(survey.groups.values());
    groups.retain(|reports| reports.iter().any(|it| it.node == *node));
    let is_other_voter = |report: &ReplicaReport| report.node != *node && report.is_voter();
    let is_replaced = match member.storage_id {
        Some(admitted) => storage_id::load(stores).is_some_and(|id| id != admitted),
        // Until a new disk joins, a recovery can admit the old disk again. Accept the old disk
        // only if a group has no other voter.
        None => member.incarnation > 0 && groups.iter().all(|it| it.iter().any(is_other_voter)),
    };
    is_replaced && !groups.is_empty()
}

pub(super) fn find_survivor(survivors: &[Survivor], node: NodeId) -> &Survivor {
    let survivor = survivors.iter().find(|survivor| survivor.node == node);
    survivor.expect("every replica report comes from a surviving node")
}

async fn inspect_replica(survivor: &Survivor, group: GroupId) -> io::Result<Option<ReplicaReport>> {
    let stores = &survivor.stores;

    let mut log = GroupLog::open_existing(Arc::clone(&stores.log), group)?;
    let (rows, snapshot) = read_applied(stores, group)?;
    // The node may have received a snapshot that is newer than the end of its log. Make the log
    // start after that snapshot, so that the entries written by the recovery follow the snapshot.
    log.align_with_snapshot(snapshot.log_id, rows.log_id).await?;
    let Some(last) = log.state().last else { return Ok(None) };
    let applied = if snapshot.log_id > rows.log_id { snapshot } else { rows };
    let vote = log.read_vote().await?;
    let mut membership = applied.membership.membership().clone();
    for entry in log.try_get_log_entries(applied.next_index()..).await? {
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = newer;
        }
    }
    let rolled_back = LocalRecord::load(stores.log.as_ref()).rolled_back;
    Ok(Some(ReplicaReport {
        node: survivor.node,
        last_term: last.term,
        last_index: last.index,
        applied_index: applied.index(),
        term: vote.map_or(0, |vote| vote.leader_id.term).max(last.term),
        voters: membership.get_joint_config().clone(),
        learners: membership.non_write_voter_ids().collect(),
        incarnation: log.incarnation(),
        is_rolled_back: rolled_back.get(&group) == Some(&log.incarnation()),
        generation: storage_id::generation(stores),
    }))
}

pub(super) fn storage_error(node: NodeId, group: GroupId, error: &dyn Display) -> RecoveryError {
    let reason = format!("{}: {error}", group_name(group)).into();
    RecoveryError::Storage { node, reason }
}

/// Returns the cluster topology after applying the whole metadata log in `stores`.
async fn load_topology(stores: &Stores) -> io::Result<Option<Topology>> {
    let topology = watch::Sender::new(None);
    let state = open_stopped(stores, METADATA_GROUP, GroupKind::Meta(topology.clone())).await?;
    replay(&state, |_| OnSplit::Apply).await?;
    Ok(topology.borrow().as_deref().cloned())
}

/// Returns a group's last applied log id and membership from two sources. The first value comes
/// from the group's checkpoint, and the second from its snapshot.
fn read_applied(stores: &Stores, group: GroupId) -> io::Result<(AppliedState, AppliedState)> {
    let state = GroupState::open(Arc::clone(&stores.state), group);
    let rows = state.map_err(io::Error::other)?.durable_applied();
    let snapshot = stores.snapshots.current(group).map(|info| info.applied);
    let decode = |bytes: Option<Bytes>| bytes.map(|bytes| AppliedState::decode(&bytes)).transpose();
    Ok((decode(rows)?.unwrap_or_default(), decode(snapshot)?.unwrap_or_default()))
}

#[cfg(test)]
mod tests {
    use heliograph_storage::{
        Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryLog, MemoryLogDisk, MemorySnapshotDisk,
        MemoryStateDisk, MemoryStore, SnapshotStore,
    };

    use super::*;
    use crate::replication::raft::forced_membership;

    #[tokio::test]
    async fn replica_that_has_applied_nothing_is_a_voter_by_its_first_entry() {
        let store = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| {})));
        let stores = Stores {
            log: store.clone(),
            state: Arc::new(MemoryStore::open(&MemoryStateDisk::new())),
            snapshots: Arc::new(SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap()),
            blobs: Arc::new(MemoryBlobStore::open(&MemoryBlobDisk::new())),
            keys: Keyring::unencrypted(),
        };
        let (node, voter) = (NodeId(1), raft_id(NodeId(1), 0));
        let membership = forced_membership(&BTreeSet::from([voter]), &BTreeSet::new());
        let log = GroupLog::new(Arc::clone(&stores.log), METADATA_GROUP, 0);
        let entries = vec![EntryPayload::Membership(membership)];
        let mut append = Box::pin(log.force_append(voter, 1, entries));
        loop {
            tokio::select! {
                biased; // Check whether the append has finished before syncing the log again.
                result = &mut append => break result.unwrap(),
                () = tokio::task::yield_now() => { store.sync(); }
            }
        }
        let report = inspect_replica(&Survivor { node, stores }, METADATA_GROUP).await;
        let report = report.unwrap().unwrap();
        assert!(report.last_index == 0 && report.is_voter(), "{report:?}");
    }
}
