//! What stopped nodes hold.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt::Display,
    sync::Arc,
};

use bytes::Bytes;
use heliograph_storage::{GroupId, GroupState};
use heliograph_transport::NodeId;
use openraft::{EntryPayload, RaftLogReader as _};
use serde::Serialize;

use super::RecoveryError;
use crate::{
    Stores, Topology,
    integrity::inspect::group_name,
    metadata::group_ids::{METADATA_GROUP, is_reserved},
    raft::{AppliedState, GroupKind, GroupLog, Proposer, ReplicaState},
    watch,
};

/// A stopped node that is to go on.
#[derive(Clone, Debug)]
pub struct Survivor {
    /// Which.
    pub node: NodeId,
    /// Its stores, opened by nobody else.
    pub storages: Stores,
}

/// What one survivor holds of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ReplicaReport {
    /// Whose.
    pub node: NodeId,
    /// The term of the last entry of its log.
    pub last_term: u64,
    /// The index of the last entry of its log.
    pub last_index: u64,
    /// Up to where its checkpoint has applied the log: surely committed.
    pub applied_index: u64,
    /// The highest term it has heard of.
    pub term: u64,
    /// The voters of the group as it knows them, by Raft id; two sets while they were changing.
    pub voters: Vec<BTreeSet<u64>>,
    /// The group's replicas without a vote as it knows them, by Raft id.
    pub learners: BTreeSet<u64>,
}

/// What all survivors hold.
#[derive(Clone, Debug)]
pub struct Survey {
    /// By group.
    pub groups: BTreeMap<GroupId, Vec<ReplicaReport>>,
    /// The registry, as the survivor with the longest log of it has it.
    pub topology: Topology,
}

/// Looks at all survivors; writes nothing but what their next start would.
///
/// # Errors
/// When a store cannot be read, or there is no registry.
pub async fn survey(survivors: &[Survivor]) -> Result<Survey, RecoveryError> {
    let mut groups: BTreeMap<GroupId, Vec<ReplicaReport>> = BTreeMap::new();
    for survivor in survivors {
        let stored = survivor.storages.log.groups().into_iter();
        for group in stored.filter(|group| !is_reserved(*group)) {
            if let Some(report) = inspect_replica(survivor, group).await? {
                groups.entry(group).or_default().push(report);
            }
        }
    }
    for reports in groups.values_mut() {
        // The best first: what Raft itself would elect.
        reports.sort_by_key(|report| {
            std::cmp::Reverse((report.last_term, report.last_index, report.node))
        });
    }
    let best = groups.get(&METADATA_GROUP).and_then(|reports| reports.first());
    let best = best.ok_or(RecoveryError::NotFormed)?.node;
    let source = survivors.iter().find(|survivor| survivor.node == best);
    let topology = load_topology(source.expect("holdings are of survivors")).await?;
    Ok(Survey { groups, topology })
}

async fn inspect_replica(
    survivor: &Survivor,
    group: GroupId,
) -> Result<Option<ReplicaReport>, RecoveryError> {
    let storages = &survivor.storages;
    let to_error = |error: &dyn Display| storage_error(survivor.node, group, error);
    let log = GroupLog::open_existing(Arc::clone(&storages.log), group);
    let mut log = log.map_err(|error| to_error(&error))?;
    let (rows, snapshot) = read_applied(storages, group).map_err(|error| to_error(&error))?;
    // A snapshot may have arrived that the log does not reach: what is added comes behind it.
    log.align_with_snapshot(snapshot.log_id, rows.log_id)
        .await
        .map_err(|error| to_error(&error))?;
    let Some(last) = log.state().last else { return Ok(None) };
    let applied = if snapshot.log_id > rows.log_id { snapshot } else { rows };
    let vote = log.read_vote().await.map_err(|error| to_error(&error))?;
    let mut membership = applied.membership.membership().clone();
    let entries = log.try_get_log_entries(applied.index() + 1..).await;
    for entry in entries.map_err(|error| to_error(&error))? {
        if let EntryPayload::Membership(newer) = entry.payload {
            membership = newer;
        }
    }
    Ok(Some(ReplicaReport {
        node: survivor.node,
        last_term: last.term,
        last_index: last.index,
        applied_index: applied.index(),
        term: vote.map_or(0, |vote| vote.leader_id.term).max(last.term),
        voters: membership.get_joint_config().clone(),
        learners: membership.learner_ids().collect(),
    }))
}

pub(super) fn storage_error(node: NodeId, group: GroupId, error: &dyn Display) -> RecoveryError {
    let reason = format!("{}: {error}", group_name(group)).into();
    RecoveryError::Storage { node, reason }
}

/// The registry as `survivor` has it, all of its log applied.
async fn load_topology(survivor: &Survivor) -> Result<Topology, RecoveryError> {
    let storages = &survivor.storages;
    let to_error = |error: &dyn Display| storage_error(survivor.node, METADATA_GROUP, error);
    let state = GroupState::open(Arc::clone(&storages.state), METADATA_GROUP);
    let state = state.map_err(|error| to_error(&error))?;
    let topology_tx = watch::Sender::new(None);
    let kind = GroupKind::Meta(topology_tx.clone());
    let log = GroupLog::open_existing(Arc::clone(&storages.log), METADATA_GROUP);
    let mut log = log.map_err(|error| to_error(&error))?;
    let replica_state = ReplicaState::open(
        kind,
        state,
        METADATA_GROUP,
        Arc::clone(&storages.snapshots),
        log.clone(),
        Arc::default(),
    );
    let replica_state = replica_state.await.map_err(|error| to_error(&error))?;
    let entries = log.try_get_log_entries(replica_state.applied().index() + 1..).await;
    for entry in entries.map_err(|error| to_error(&error))? {
        replica_state.apply(entry, Proposer::Remote).map_err(|error| to_error(&error))?;
    }
    let topology = topology_tx.borrow().clone().ok_or(RecoveryError::NotFormed)?;
    Ok(Topology::clone(&topology))
}

/// How far rows and snapshot reach.
fn read_applied(
    storages: &Stores,
    group: GroupId,
) -> Result<(AppliedState, AppliedState), std::io::Error> {
    let state = GroupState::open(Arc::clone(&storages.state), group);
    let rows = state.map_err(std::io::Error::other)?.durable_applied();
    let snapshot = storages.snapshots.current(group).map(|info| info.applied);
    let decode = |bytes: Option<Bytes>| bytes.map(|bytes| AppliedState::decode(&bytes)).transpose();
    Ok((decode(rows)?.unwrap_or_default(), decode(snapshot)?.unwrap_or_default()))
}
