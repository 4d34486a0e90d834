//! Which groups have lost their quorum and what becomes of them. Pure.

use std::collections::BTreeSet;

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use serde::Serialize;

use super::{RecoveryError, ReplicaReport, Survey};
use crate::{
    groups::METADATA_GROUP,
    inspect::group_name,
    raft::{incarnation_of, node_of},
};

/// How far above every term that survivors have heard of the forced term is: lost nodes that were
/// alone may have counted on in vain elections, and one term never has two leaders.
const FORCED_TERM_OFFSET: u64 = 1_000;

/// What becomes of one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupPlan {
    /// `meta` or `shard 3`.
    pub name: String,
    /// The group.
    #[serde(skip)]
    pub group: GroupId,
    /// Whether it has lost its quorum: then its voters are the survivors from now on.
    pub lost_quorum: bool,
    /// The survivor with the longest log: what it holds is what is kept.
    #[serde(rename = "kept_from")]
    pub source_node: NodeId,
    /// The voters that survive.
    pub survivors: Vec<NodeId>,
    /// The voters that are lost.
    pub lost: Vec<NodeId>,
    /// The term of the forced entry.
    pub forced_term: u64,
    /// What each survivor holds, the longest log first.
    #[serde(rename = "holdings")]
    pub replica_reports: Vec<ReplicaReport>,
    /// The survivors' Raft ids.
    #[serde(skip)]
    pub(super) voters: BTreeSet<u64>,
    /// Surviving replicas without a vote, by Raft id.
    #[serde(skip)]
    pub(super) learners: BTreeSet<u64>,
}

/// What becomes of the cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    /// The nodes that go on.
    pub survivors: Vec<NodeId>,
    /// The nodes that are struck out for ever.
    pub removed: Vec<NodeId>,
    /// Meta first, then the shards.
    pub groups: Vec<GroupPlan>,
}

impl RecoveryPlan {
    /// The groups that have lost their quorum.
    pub fn lost_groups(&self) -> impl Iterator<Item = &GroupPlan> {
        self.groups.iter().filter(|group| group.lost_quorum)
    }

    /// What becomes of the registry.
    pub(super) fn meta(&self) -> &GroupPlan {
        &self.groups[0]
    }
}

/// Plans the recovery of a cluster of which `survivors` are left.
///
/// # Errors
/// When it is not needed, or not possible.
pub fn plan(survey: &Survey, survivors: &[NodeId]) -> Result<RecoveryPlan, RecoveryError> {
    let topology = &survey.topology;
    if let Some(unknown) = survivors.iter().find(|node| topology.member(**node).is_none()) {
        return Err(RecoveryError::UnknownNode(*unknown));
    }
    let removed = topology.members.iter().map(|member| member.id);
    let removed: Vec<_> = removed.filter(|node| !survivors.contains(node)).collect();
    let shards = topology.shards().map(crate::groups::group_of);
    let groups: Result<Vec<_>, _> = std::iter::once(METADATA_GROUP)
        .chain(shards)
        .map(|group| group_plan(group, survey.groups.get(&group)))
        .collect();
    let plan = RecoveryPlan { survivors: survivors.to_vec(), removed, groups: groups? };
    if plan.lost_groups().next().is_none() {
        return Err(RecoveryError::QuorumNotLost);
    }
    if !plan.meta().lost_quorum && can_elect_without_source(plan.meta()) {
        return Err(RecoveryError::TooManyMetadataSurvivors);
    }
    Ok(plan)
}

fn group_plan(
    group: GroupId,
    replica_reports: Option<&Vec<ReplicaReport>>,
) -> Result<GroupPlan, RecoveryError> {
    let no_survivor = || RecoveryError::NoSurvivor { group: group_name(group) };
    let replica_reports = replica_reports.ok_or_else(no_survivor)?;
    // Who has no vote by its own word was never part of a quorum: what it holds may be old.
    let is_voter = |report: &&ReplicaReport| {
        report.voters.iter().flatten().any(|voter| node_of(*voter) == report.node)
    };
    let best = replica_reports.iter().find(is_voter).ok_or_else(no_survivor)?;
    let reporting_nodes: BTreeSet<NodeId> =
        replica_reports.iter().map(|report| report.node).collect();
    let survives = |replica: &u64| reporting_nodes.contains(&node_of(*replica));
    let all_voters: BTreeSet<u64> = best.voters.iter().flatten().copied().collect();
    let voters: BTreeSet<u64> = all_voters.iter().copied().filter(survives).collect();
    let term = replica_reports.iter().map(|report| report.term).max().unwrap_or(0);
    let lost: BTreeSet<NodeId> = all_voters
        .iter()
        .filter(|replica| !survives(replica))
        .map(|replica| node_of(*replica))
        .collect();
    Ok(GroupPlan {
        name: group_name(group),
        group,
        lost_quorum: !is_quorum(&best.voters, &voters),
        source_node: best.node,
        survivors: voters.iter().map(|replica| node_of(*replica)).collect(),
        lost: lost.into_iter().collect(),
        forced_term: term + FORCED_TERM_OFFSET,
        learners: best.learners.iter().copied().filter(survives).collect(),
        replica_reports: replica_reports.clone(),
        voters,
    })
}

/// Whether `present` are a majority of each set of voters.
fn is_quorum(voters: &[BTreeSet<u64>], present: &BTreeSet<u64>) -> bool {
    voters.iter().all(|set| set.intersection(present).count() > set.len() / 2)
}

/// Whether the survivors of a group could elect a leader without the one whose log is written to:
/// what is written there could then be outvoted.
fn can_elect_without_source(group: &GroupPlan) -> bool {
    let mut others = group.voters.clone();
    others.retain(|replica| node_of(*replica) != group.source_node);
    let best = group.replica_reports.iter().find(|report| report.node == group.source_node);
    best.is_some_and(|best| is_quorum(&best.voters, &others))
}

impl GroupPlan {
    /// The surviving voters: node and incarnation.
    pub(super) fn surviving_voters(&self) -> Vec<(NodeId, u32)> {
        self.voters.iter().map(|voter| (node_of(*voter), incarnation_of(*voter))).collect()
    }
}

#[cfg(test)]
#[path = "plan_test.rs"]
mod tests;
