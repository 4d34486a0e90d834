//! Applies the definition of a healthy replica ([`crate::replication::readiness::replica_health`])
//! to the reports of nodes.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use futures_util::future::join_all;
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    client::{AdminClient, REPORT_TIMEOUT},
    report::NodeReport,
};
use crate::{
    metadata::group_placement::Placement,
    replication::{
        membership::Membership,
        readiness::replica_health::{HealthProblem, NodeCondition, ReplicaCondition},
    },
};

/// The reports of the nodes that responded.
pub(super) type Reports<'a> = BTreeMap<NodeId, &'a NodeReport>;

/// Returns `true` if `observer` reports that it receives no heartbeats from `peer`.
pub(super) fn is_silent(reports: &Reports<'_>, observer: NodeId, peer: NodeId) -> bool {
    reports.get(&observer).is_some_and(|report| report.silent_peers.contains(&peer))
}

/// Returns the group's unhealthy voters, each with its most serious problem.
pub(super) fn unhealthy_voters(
    reports: &Reports<'_>,
    group: GroupId,
    placement: &Placement,
) -> BTreeMap<NodeId, HealthProblem> {
    let replica = |node: NodeId| reports.get(&node)?.group(group);
    let voters = || placement.voters.iter().map(|voter| voter.node);
    let active_leaders = voters()
        .filter_map(|node| Some((replica(node).filter(|r| r.is_active_leader)?.term, node)));
    let leader = active_leaders.max().map(|(_, node)| node);
    let problem = |node: NodeId| {
        let Some(report) = reports.get(&node) else { return Some(HealthProblem::Unreachable) };
        let health = ReplicaCondition {
            node: node_health(report),
            group,
            is_corrupt: report.corrupt_groups.contains(&group.0),
            has_applied_backlog: replica(node).map(|replica| !replica.is_catching_up),
            is_lagging: leader.and_then(replica).is_some_and(|it| it.lagging.contains(&node)),
        };
        let is_partitioned = leader.is_some_and(|leader| {
            is_silent(reports, leader, node) || is_silent(reports, node, leader)
        });
        let problems = [
            health.problem(),
            placement.reseeding.contains(&node).then_some(HealthProblem::Reseeding),
            is_partitioned.then_some(HealthProblem::DisconnectedFromLeader),
        ];
        problems.into_iter().flatten().min()
    };
    voters().filter_map(|node| Some((node, problem(node)?))).collect()
}

fn node_health(report: &NodeReport) -> NodeCondition<'_> {
    let NodeReport { disk_failed, sync_pending, alarms, .. } = report;
    NodeCondition { disk_failed: *disk_failed, sync_pending: *sync_pending, alarms }
}

/// A planned change of a group's voters.
#[derive(Debug)]
pub(crate) struct VoterChange<'a> {
    pub(crate) group: GroupId,
    pub(crate) placement: &'a Placement,
    /// The voters after the change.
    pub(crate) next: &'a [NodeId],
}

impl VoterChange<'_> {
    fn removed(&self) -> impl Iterator<Item = NodeId> {
        self.placement.voter_nodes().into_iter().filter(|node| !self.next.contains(node))
    }

    /// Returns the unhealthy voters that make this change of voters unsafe, or `None` if the change
    /// is safe.
    ///
    /// A change is unsafe if it removes a healthy voter and the resulting voters have no healthy
    /// majority. It is also unsafe to remove any voter while the group has a lost blob, because the
    /// files may still return to that node. Any other change is harmless, and may be a repair.
    fn blockers(&self, reports: &Reports<'_>) -> Option<Vec<(u16, &'static str)>> {
        let lost = reports.iter().find(|(_, it)| it.lost_blobs().any(|id| id == self.group.0));
        if let Some((node, _)) = lost.filter(|_| self.removed().next().is_some()) {
            return Some(vec![(node.0, "has lost blobs")]);
        }
        let unhealthy = unhealthy_voters(reports, self.group, self.placement);
        if self.removed().all(|node| unhealthy.contains_key(&node)) {
            return None;
        }
        let problem = |node: NodeId| {
            if self.placement.is_voter(node) && !self.placement.reseeding.contains(&node) {
                return unhealthy.get(&node).copied();
            }
            // The node has no up-to-date replica of this group yet. Its new replica becomes a voter
            // only after catching up, so only the health of the node itself matters here.
            reports
                .get(&node)
                .map_or(Some(HealthProblem::Unreachable), |report| node_health(report).problem())
        };
        let problems = self.next.iter().filter_map(|n| Some((n.0, problem(*n)?.describe())));
        let blockers: Vec<_> = problems.collect();
        (blockers.len() * 2 >= self.next.len()).then_some(blockers)
    }
}

component! {
    /// Checks that a change of voters leaves its group with a healthy majority.
    pub(crate) struct VoterCheck {
        membership: Arc<Membership>,
        client: Arc<AdminClient>,
    } state {
        /// Groups whose change of voters waits for a healthy majority. The wait is logged once.
        postponed: Mutex<BTreeSet<GroupId>>,
    }
}

impl VoterCheck {
    /// Returns `true` if `node` is live and may hold a saved copy of a diverged replica. Such a copy
    /// can contain messages that no other node has.
    pub(crate) async fn has_messages_to_salvage(&self, node: NodeId) -> bool {
        if !self.membership.is_live_peer(node) {
            return false;
        }
        let report = self.client.fetch_report(node, Instant::now() + REPORT_TIMEOUT).await;
        report.is_none_or(|it| it.has_diverged_replica())
    }

    /// Returns the members from which no live peer of this node receives heartbeats. Returns `None`
    /// if no peer responds.
    pub(crate) async fn silent_for_all_peers(&self) -> Option<Vec<NodeId>> {
        let topology = self.membership.topology()?;
        let mut peers = Vec::from_iter(topology.members.iter().map(|member| member.id));
        peers.retain(|node| self.membership.is_live_peer(*node));
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let reports =
            join_all(peers.iter().map(|node| self.client.fetch_report(*node, deadline))).await;
        reports.into_iter().flatten().map(|report| report.silent_peers).reduce(|mut all, silent| {
            all.retain(|node| silent.contains(node));
            all
        })
    }

    /// Checks which of the planned changes of Raft voters are safe to make now. Returns one value
    /// per change, which is `true` if the change is safe. Logs the reason when a change is
    /// postponed.
    pub(crate) async fn check(&self, changes: &[VoterChange<'_>]) -> Vec<bool> {
        let mut nodes = BTreeSet::new();
        for change in changes.iter().filter(|change| change.removed().next().is_some()) {
            nodes.extend(change.removed().chain(change.next.iter().copied()));
        }
        // Request health reports only from live nodes. Waiting for a node that is known to be down
        // would delay every change that repairs a group.
        nodes.retain(|node| self.membership.is_live(*node));
        let deadline = Instant::now() + REPORT_TIMEOUT;
        let responses =
            join_all(nodes.iter().map(|node| self.client.fetch_report(*node, deadline))).await;
        let responses = nodes.iter().zip(&responses);
        let reports =
            responses.filter_map(|(node, report)| Some((*node, report.as_ref()?))).collect();
        let is_safe = |change: &VoterChange<'_>| {
            let Some(unhealthy) = change.blockers(&reports) else {
                self.postponed.lock().remove(&change.group);
                return true;
            };
            if self.postponed.lock().insert(change.group) {
                tracing::warn!(
                    group = change.group.0,
                    ?unhealthy,
                    "replica move postponed because of unhealthy replicas"
                );
            }
            false
        };
        changes.iter().map(is_safe).collect()
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::{Alarm, AlarmKind};

    use super::*;
    use crate::control::admin::report::GroupReport;

    /// Returns whether a group on nodes 1 to 3 must wait before it changes to the voters `next`.
    fn is_postponed(next: &[u16], impaired: &[(u16, AlarmKind, Option<u32>)]) -> bool {
        let report = |node: u16| {
            let alarms = impaired.iter().filter(|(other, ..)| *other == node);
            let alarms = alarms.map(|&(node, kind, group)| Alarm {
                node,
                kind,
                group,
                detail: String::new(),
            });
            let groups = vec![GroupReport { group: 1, ..GroupReport::default() }];
            NodeReport { alarms: alarms.collect(), groups, ..NodeReport::default() }
        };
        let reports = [1, 2, 3, 4].map(report);
        let placement = Placement::initial(&[1, 2, 3].map(NodeId));
        let next: Vec<_> = next.iter().copied().map(NodeId).collect();
        let change = VoterChange { group: GroupId(1), placement: &placement, next: &next };
        change.blockers(&(1..).map(NodeId).zip(&reports).collect()).is_some()
    }

    #[test]
    fn healthy_voter_is_removed_only_if_healthy_majority_remains() {
        let lacks_blobs = |node| (node, AlarmKind::BlobsMissing, Some(1));
        let stalled = |node| (node, AlarmKind::DiskStalled, None);
        assert!(!is_postponed(&[1, 2, 4], &[]));
        assert!(!is_postponed(&[1, 2, 4], &[lacks_blobs(1)]));
        assert!(is_postponed(&[1, 2, 4], &[lacks_blobs(1), lacks_blobs(2)]));
        assert!(is_postponed(&[1, 2, 4], &[lacks_blobs(1), stalled(4)]));
        assert!(is_postponed(&[1], &[lacks_blobs(1)]));
        assert!(
            !is_postponed(&[1, 2, 4], &[lacks_blobs(1), lacks_blobs(4)]),
            "missing blobs on a learner must not postpone the change"
        );
    }

    #[test]
    fn voter_that_may_have_the_files_of_a_lost_blob_is_not_removed() {
        let lost = (3, AlarmKind::BlobsLost, Some(1));
        assert!(is_postponed(&[1, 2, 4], &[lost]));
        assert!(is_postponed(&[1, 2, 4], &[lost, (3, AlarmKind::CannotRestart, None)]));
        assert!(!is_postponed(&[1, 2, 3, 4], &[lost]));
        // The leaving node may be restarting, and then reports nothing.
        assert!(is_postponed(&[1, 2, 4], &[(4, AlarmKind::BlobsLost, Some(1))]));
        assert!(!is_postponed(&[1, 2, 4], &[(3, AlarmKind::BlobsLost, Some(2))]));
    }

    #[test]
    fn repair_of_group_without_healthy_majority_is_not_postponed() {
        let impaired = [1, 2, 3].map(|node| (node, AlarmKind::BlobsMissing, Some(1)));
        assert!(!is_postponed(&[1, 2, 4], &impaired));
        assert!(!is_postponed(&[1, 2, 3, 4], &impaired));
    }
}
