//! Finds local replicas that the cluster has forgotten.
//!
//! If the metadata group returns to an older state, it forgets the shards that later splits created
//! and the replicas that later moves created. No leader contacts such a replica, so the comparison
//! of histories never runs for it.

use std::sync::Arc;

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    checker::IntegrityChecker,
    divergence::{GetHistory, ask_history},
};
use crate::{
    metadata::{
        group_ids::{METADATA_GROUP, is_reserved},
        group_placement::Placement,
        topology::Topology,
    },
    replication::raft::{GroupLog, RaftGroup},
};

/// Returns the group and the incarnation of each replica on this node's disk.
fn stored_replicas(checker: &IntegrityChecker) -> Vec<(GroupId, u32)> {
    let log = checker.replicas.stores.log.as_ref();
    let groups = log.groups().into_iter().filter(|group| !is_reserved(*group));
    groups
        .filter_map(|group| Some((group, GroupLog::stored_incarnation(log, group).ok()??)))
        .collect()
}

/// Returns `true` if the replica on `node` with this incarnation is newer than `placement`.
fn is_newer(placement: Option<&Placement>, node: NodeId, incarnation: u32) -> bool {
    placement.is_none_or(|placement| match placement.replica_of(node) {
        Some(assigned) => assigned.incarnation < incarnation,
        None => placement.version < u64::from(incarnation),
    })
}

/// Returns the group and the incarnation of each local shard replica that the cluster has
/// forgotten. Returns none until the metadata leader has confirmed that `topology` is current.
pub(crate) async fn forgotten_replicas(
    checker: &IntegrityChecker,
    topology: &Arc<Topology>,
) -> Vec<(GroupId, u32)> {
    let mut replicas = stored_replicas(checker);
    replicas.retain(|(group, incarnation)| {
        *group != METADATA_GROUP
            && is_newer(topology.placement_of(*group), checker.membership.local_id(), *incarnation)
    });
    // A replica is also newer than metadata that merely lags, for example during a split.
    let is_confirmed = !replicas.is_empty()
        && has_whole_metadata_log(checker).await == Some(true)
        && checker.membership.topology().as_ref() == Some(topology);
    if is_confirmed { replicas } else { Vec::new() }
}

/// Returns `true` if this node has applied every entry in the log of a confirmed metadata
/// leader. Those entries include all that were committed before the call.
async fn has_whole_metadata_log(checker: &IntegrityChecker) -> Option<bool> {
    let metadata = checker.replicas.group(METADATA_GROUP)?;
    let last_index = match metadata.confirmed_term().await {
        Some(_) => metadata.log.last_index()?,
        None => {
            let (leader, term) = (*metadata.checked_leader.lock())?;
            let history =
                ask_history(checker, leader, GetHistory { group: METADATA_GROUP, index: 0 })
                    .await?;
            (history.confirmed_term == Some(term)).then_some(history.last_index)?
        }
    };
    Some(metadata.state.applied().index() >= last_index)
}

/// Returns `true` if the replica leads its group, or follows a leader that has all of its entries.
pub(crate) fn is_in_active_group(replica: &RaftGroup) -> bool {
    replica.leased_term().is_some() || replica.checked_leader.lock().is_some()
}

/// Returns `true` if each local replica either agrees with its group or has been quarantined. Until
/// then, the node may save further copies.
pub(super) fn has_checked_all_replicas(checker: &IntegrityChecker) -> bool {
    let Some(topology) = checker.membership.topology() else { return false };
    let are_checked = stored_replicas(checker).into_iter().all(|(group, _)| {
        let is_active = checker.replicas.group(group).is_some_and(|it| is_in_active_group(&it));
        is_active && topology.placement_of(group).is_some()
            || checker.replicas.corrupt.lock().contains_key(&group)
    });
    are_checked && checker.copying.lock().is_empty()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn replica_is_forgotten_only_if_placement_never_assigned_it() {
        let [assigned, other] = [1, 4].map(NodeId);
        let mut placement = Placement::initial(&[1, 2, 3].map(NodeId));
        placement.reseed(NodeId(2)).unwrap();
        assert!(is_newer(None, assigned, 0));
        assert_eq!([0, 1].map(|it| is_newer(Some(&placement), assigned, it)), [false, true]);
        assert_eq!([1, 2].map(|it| is_newer(Some(&placement), other, it)), [false, true]);
    }
}
