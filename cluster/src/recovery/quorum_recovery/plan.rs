//! Decides which groups have lost their quorum and how to recover them. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use serde::Serialize;

use super::{RecoveryError, ReplicaReport, Survey, splits::add_unknown_splits};
use crate::{
    Topology,
    machine::Split,
    metadata::{
        group_ids::{METADATA_GROUP, group_of},
        group_placement::Replica,
        member::ClusterMember,
        shard_map::SplitStep,
    },
    model::ShardId,
    recovery::integrity::inspect::group_name,
    replication::raft::{RollbackGate, node_of},
};

/// Amount that a quorum recovery adds to the highest Raft term of the surviving nodes, to get the
/// term of its own log entries.
///
/// The lost nodes may have reached higher terms in failed elections while they were isolated. The
/// recovery must not reuse such a term, because a term must never have two leaders.
const FORCED_TERM_OFFSET: u64 = 1_000;

/// The recovery plan for one group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GroupPlan {
    /// The group's display name, such as `shard 3`.
    pub name: String,
    /// The id of the Raft group.
    #[serde(skip)]
    pub group: GroupId,
    /// Whether the group has lost its quorum. If so, the survivors become its only voters.
    pub lost_quorum: bool,
    /// The node of the surviving voter that has the most up-to-date log. After the recovery, the
    /// group continues from this node's log.
    #[serde(rename = "kept_from")]
    pub source_node: NodeId,
    /// The voters that survive.
    pub survivors: Vec<NodeId>,
    /// The nodes that were voters of the group and are not among the survivors.
    pub lost: Vec<NodeId>,
    /// The Raft term of the log entries that the recovery writes without an election.
    pub forced_term: u64,
    /// The state of each surviving replica, with the most up-to-date log first.
    #[serde(rename = "holdings")]
    pub replica_reports: Vec<ReplicaReport>,
    /// The display name of the parent shard, if no survivor has a replica of this shard and the
    /// recovery creates one from the parent.
    pub rebuilt_from: Option<String>,
    /// The splits that the recovery appends to the group's log, oldest first.
    #[serde(skip)]
    pub(super) missing_splits: Vec<Split>,
    /// The Raft ids of the surviving voters.
    #[serde(skip)]
    pub(super) voters: BTreeSet<u64>,
    /// The Raft ids of the surviving learners.
    #[serde(skip)]
    pub(super) learners: BTreeSet<u64>,
    /// Whether the group has a quorum without its outdated and rolled-back replicas.
    #[serde(skip)]
    has_quorum: bool,
}

/// The plan for recovering the whole cluster after a permanent loss of quorum.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct RecoveryPlan {
    /// The nodes that remain in the cluster.
    pub survivors: Vec<NodeId>,
    /// The nodes that are permanently removed from the cluster.
    pub removed: Vec<NodeId>,
    /// The plan for the metadata group, followed by the plans for the shards.
    pub groups: Vec<GroupPlan>,
    /// The cluster topology, including the splits that the surviving metadata has missed.
    #[serde(skip)]
    pub(super) topology: Topology,
    /// The steps that the recovery appends to the metadata log, each with its parent and its child.
    #[serde(skip)]
    pub(super) split_steps: Vec<(ShardId, ShardId, SplitStep)>,
    /// The newest recovery generation of the survivors.
    #[serde(skip)]
    pub(super) generation: u32,
}

impl RecoveryPlan {
    /// Returns the plans of the groups that have lost their quorum.
    pub fn lost_groups(&self) -> impl Iterator<Item = &GroupPlan> {
        self.groups.iter().filter(|group| group.lost_quorum)
    }

    /// Returns the plan for the metadata group.
    pub(super) fn meta(&self) -> &GroupPlan {
        &self.groups[0]
    }

    /// Returns the rollback marks for `node`, if it is outdated. A recovered copy of its directory
    /// may have confirmed entries, so its replicas must not vote where others have a quorum.
    pub(super) fn rollback_marks(&self, node: NodeId) -> BTreeMap<GroupId, u32> {
        let is_outdated = |it: &&ReplicaReport| it.node == node && it.generation < self.generation;
        let mut marks = BTreeMap::new();
        for group in &self.groups {
            if let Some(report) = group.replica_reports.iter().find(is_outdated) {
                marks.insert(RollbackGate::FORGOTTEN_REPLICAS, 0);
                marks.extend(group.has_quorum.then_some((group.group, report.incarnation)));
            }
        }
        marks
    }
}

/// Plans the recovery of a cluster in which only `survivors` remain.
///
/// # Errors
/// Returns [`RecoveryError::QuorumNotLost`] if no recovery is needed. Returns
/// [`RecoveryError::UnknownNode`], [`RecoveryError::NoSurvivor`], [`RecoveryError::StaleReplica`]
/// or [`RecoveryError::TooManyMetadataSurvivors`] if these survivors cannot be recovered.
pub fn plan(survey: &Survey, survivors: &[NodeId]) -> Result<RecoveryPlan, RecoveryError> {
    let mut topology = survey.topology.clone();
    let is_unknown = |node: &&NodeId| topology.member(**node).is_none_or(ClusterMember::is_barred);
    if let Some(unknown) = survivors.iter().find(is_unknown) {
        return Err(RecoveryError::UnknownNode(*unknown));
    }
    let removed = topology.members.iter().map(|member| member.id);
    let removed: Vec<_> = removed.filter(|node| !survivors.contains(node)).collect();
    let added = add_unknown_splits(&mut topology, &survey.splits);
    let added = added.map_err(|child| no_survivor(group_of(child)))?;
    let mut groups = vec![group_plan(METADATA_GROUP, survey, &topology, &BTreeSet::new())?];
    for shard in topology.shards() {
        groups.push(shard_plan(survey, &topology, shard, &groups)?);
    }
    let forced = added.into_iter().map(|(parent, child)| (parent, child, SplitStep::Force));
    let mut split_steps = Vec::from_iter(forced);
    // A running cluster finishes a split only if both shards have kept their voters.
    if let Some(split) = topology.splitting().filter(|split| split.is_committed)
        && [split.parent, split.child].iter().any(|shard| plan_of(&groups, *shard).lost_quorum)
    {
        split_steps.push((split.parent, split.child, SplitStep::Finish));
    }
    let (survivors, generation) = (survivors.to_vec(), survey.generation);
    let plan = RecoveryPlan { survivors, removed, groups, topology, split_steps, generation };
    if plan.lost_groups().next().is_none() {
        return Err(RecoveryError::QuorumNotLost);
    }
    if !plan.meta().lost_quorum && can_elect_without_source(plan.meta()) {
        return Err(RecoveryError::TooManyMetadataSurvivors);
    }
    Ok(plan)
}

fn no_survivor(group: GroupId) -> RecoveryError {
    RecoveryError::NoSurvivor { group: group_name(group) }
}

/// Returns the plan of `shard` from a list in which the metadata group is first.
fn plan_of(groups: &[GroupPlan], shard: ShardId) -> &GroupPlan {
    &groups[usize::from(shard.0) + 1]
}

/// Plans the recovery of `shard`. `earlier` has the plans of all groups with lower ids, which
/// include the shard's parent.
fn shard_plan(
    survey: &Survey,
    topology: &Topology,
    shard: ShardId,
    earlier: &[GroupPlan],
) -> Result<GroupPlan, RecoveryError> {
    let group = group_of(shard);
    let progress = |shard| survey.splits.get(&shard).cloned().unwrap_or_default();
    let origin = topology.split_of(shard).map(|split| (plan_of(earlier, split.parent), split));
    // If the parent of an unfinished split has a quorum, each of its surviving voters creates its
    // replica of the child after it starts.
    let forking = origin.as_ref().map(|(parent, _)| *parent);
    let forking = forking.filter(|parent| !parent.lost_quorum && topology.is_being_created(shard));
    let mut plan = match origin.filter(|_| !survey.groups.contains_key(&group)) {
        Some((parent, split)) if progress(split.parent).can_fork(&split) => match forking {
            Some(_) => {
                GroupPlan { name: group_name(group), group, rebuilt_from: None, ..parent.clone() }
            }
            None => rebuilt_plan(group, parent),
        },
        _ => {
            group_plan(group, survey, topology, forking.map_or(&BTreeSet::new(), |it| &it.voters))?
        }
    };
    // After an interrupted recovery, a shard's log lists only survivors, but the metadata does not.
    let lacks_quorum = |replicas: &Vec<Replica>| {
        replicas.iter().filter(|it| plan.survivors.contains(&it.node)).count() <= replicas.len() / 2
    };
    let is_interrupted = plan.lost.is_empty()
        && !can_elect_without_source(&plan)
        && topology
            .placement(shard)
            .is_some_and(|it| lacks_quorum(&it.voters) && lacks_quorum(&it.target));
    plan.lost_quorum |= is_interrupted;
    plan.missing_splits = progress(shard).missing_splits(topology, shard);
    Ok(plan)
}

/// Plans to create the only replica of `group` from the replica that its parent continues from.
fn rebuilt_plan(group: GroupId, parent: &GroupPlan) -> GroupPlan {
    let mut plan = parent.clone();
    plan.voters.retain(|voter| node_of(*voter) == parent.source_node);
    plan.replica_reports.retain(|report| report.node == parent.source_node);
    GroupPlan {
        name: group_name(group),
        group,
        lost_quorum: true,
        survivors: vec![parent.source_node],
        // The copy includes the entries that the recovery appends to the parent's log.
        forced_term: parent.forced_term + FORCED_TERM_OFFSET,
        rebuilt_from: Some(parent.name.clone()),
        learners: BTreeSet::new(),
        ..plan
    }
}

/// Plans the recovery of a group from its surviving replicas. `expected` has the Raft ids of the
/// replicas that a split will create after the survivors start.
///
/// Only the replicas that their nodes would run count toward a quorum. The other replicas may still
/// hold accepted messages, so a recovery keeps them and makes their nodes run them again.
fn group_plan(
    group: GroupId,
    survey: &Survey,
    topology: &Topology,
    expected: &BTreeSet<u64>,
) -> Result<GroupPlan, RecoveryError> {
    let replica_reports = survey.groups.get(&group).ok_or_else(|| no_survivor(group))?;
    let best = replica_reports.iter().find(|report| report.is_voter());
    let best = best.ok_or_else(|| no_survivor(group))?;
    let voter_nodes = BTreeSet::from_iter(best.voters.iter().flatten().copied().map(node_of));
    // Such a replica may have followed the lost nodes since an earlier recovery.
    let missed_recovery =
        |it: &ReplicaReport| it.generation < best.generation && it.last_term < best.last_term;
    let is_stale = |it: &ReplicaReport| it.is_rolled_back || missed_recovery(it);
    let stored = replica_reports.iter().map(ReplicaReport::raft_id);
    let (voters, others): (BTreeSet<u64>, BTreeSet<u64>) =
        stored.partition(|replica| voter_nodes.contains(&node_of(*replica)));
    let survivors = Vec::from_iter(voters.iter().copied().map(node_of));
    let would_run = |report: &&ReplicaReport| {
        let assigned = topology.placement_of(group).and_then(|it| it.replica_of(report.node));
        assigned.is_some_and(|it| it.incarnation == report.incarnation)
            && !report.is_rolled_back
            && report.generation == survey.generation
    };
    let running = replica_reports.iter().filter(would_run).map(ReplicaReport::raft_id);
    let has_quorum = is_quorum(&best.voters, &running.chain(expected.iter().copied()).collect());
    let rivals = replica_reports.iter().filter(|it| it.node != best.node);
    let electors = rivals.clone().filter(|it| !has_quorum || is_stale(it));
    let electors = BTreeSet::from_iter(electors.map(ReplicaReport::raft_id));
    let can_win =
        |it: &&ReplicaReport| is_stale(it) && it.is_voter() && is_quorum(&it.voters, &electors);
    if let Some(stale) = rivals.rev().find(can_win) {
        return Err(RecoveryError::StaleReplica { group: group_name(group), node: stale.node });
    }
    let term = replica_reports.iter().map(|report| report.term).max().unwrap_or(0);
    let mut plan = GroupPlan {
        name: group_name(group),
        group,
        lost_quorum: false,
        source_node: best.node,
        lost: voter_nodes.into_iter().filter(|node| !survivors.contains(node)).collect(),
        survivors,
        forced_term: term + FORCED_TERM_OFFSET,
        learners: &best.learners & &others,
        replica_reports: replica_reports.clone(),
        rebuilt_from: None,
        missing_splits: Vec::new(),
        voters,
        has_quorum,
    };
    plan.lost_quorum = !has_quorum && !can_elect_without_source(&plan);
    if plan.lost_quorum {
        // A voter that has diverged could block the group, and could then never be replaced.
        for report in replica_reports.iter().filter(|it| missed_recovery(it)) {
            plan.voters.remove(&report.raft_id());
            plan.survivors.retain(|node| *node != report.node);
        }
    }
    Ok(plan)
}

/// Returns `true` if `present` contains a majority of each voter set.
fn is_quorum(voters: &[BTreeSet<u64>], present: &BTreeSet<u64>) -> bool {
    voters.iter().all(|set| set.intersection(present).count() > set.len() / 2)
}

/// Returns `true` if the survivors could elect a leader without the vote of `source_node`, whose
/// log receives the recovery's entries. Such a leader could overwrite those entries.
fn can_elect_without_source(group: &GroupPlan) -> bool {
    let mut others = group.voters.clone();
    others.retain(|replica| node_of(*replica) != group.source_node);
    is_quorum(&group.source().voters, &others)
}

impl GroupPlan {
    /// Returns the state of the replica from whose log the group continues.
    pub fn source(&self) -> &ReplicaReport {
        let source = self.replica_reports.iter().find(|report| report.node == self.source_node);
        source.expect("the source node has a replica")
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        metadata::{
            group_placement::Placement, member::ClusterMember, settings::ClusterSettings,
            topology::Topology,
        },
        replication::raft::raft_id,
    };

    fn node(id: u16) -> NodeId {
        NodeId(id)
    }

    fn raft_ids(nodes: &[u16]) -> BTreeSet<u64> {
        nodes.iter().map(|id| raft_id(node(*id), 0)).collect()
    }

    fn replica_report(id: u16, last: (u64, u64), voters: &[u16]) -> ReplicaReport {
        ReplicaReport {
            node: node(id),
            last_term: last.0,
            last_index: last.1,
            applied_index: 1,
            term: last.0,
            voters: vec![raft_ids(voters)],
            learners: BTreeSet::new(),
            incarnation: 0,
            is_rolled_back: false,
            generation: 0,
        }
    }

    /// Returns a survey of five nodes, with the metadata group on all of them and one shard on
    /// nodes 1 to 3.
    fn survey(meta: Vec<ReplicaReport>, shard: Vec<ReplicaReport>) -> Survey {
        let ids: Vec<_> = (1..=5).map(node).collect();
        let member = |id: &NodeId| ClusterMember::initial(*id, format!("n{id}:1"), String::new());
        let topology = Topology {
            version: 1,
            members: ids.iter().map(member).collect(),
            metadata: Placement::initial(&ids),
            shards: vec![Placement::initial(&ids[..3])],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        };
        let mut groups = BTreeMap::from([(METADATA_GROUP, meta)]);
        if !shard.is_empty() {
            groups.insert(GroupId(1), shard);
        }
        Survey { groups, topology, splits: Default::default(), generation: 0 }
    }

    const ALL_NODES: [u16; 5] = [1, 2, 3, 4, 5];

    #[test]
    fn lost_group_recovers_from_longest_log() {
        let meta =
            vec![replica_report(2, (4, 9), &ALL_NODES), replica_report(1, (4, 8), &ALL_NODES)];
        let shard =
            vec![replica_report(1, (7, 50), &[1, 2, 3]), replica_report(2, (7, 49), &[1, 2, 3])];
        let plan = plan(&survey(meta, shard), &[node(1), node(2)]).unwrap();
        assert_eq!(plan.removed, [node(3), node(4), node(5)]);
        let meta = plan.meta();
        assert!(meta.lost_quorum);
        assert_eq!((meta.source_node, meta.forced_term), (node(2), 4 + FORCED_TERM_OFFSET));
        assert_eq!(meta.survivors, [node(1), node(2)]);
        assert_eq!(meta.lost, [node(3), node(4), node(5)]);
        let shard = &plan.groups[1];
        assert!(!shard.lost_quorum, "two of the shard's three voters survive");
        assert_eq!(plan.lost_groups().count(), 1);
    }

    #[test]
    fn metadata_with_quorum_is_forced_only_if_source_cannot_be_outvoted() {
        let shard = || vec![replica_report(1, (7, 50), &[1, 2, 3])];
        let three = || [1, 4, 5].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let plan_of = |survey: &Survey, nodes: &[u16]| {
            plan(survey, &nodes.iter().map(|id| node(*id)).collect::<Vec<_>>())
        };
        let recovered = plan_of(&survey(three(), shard()), &[1, 4, 5]).unwrap();
        assert!(!recovered.meta().lost_quorum);
        assert!(recovered.groups[1].lost_quorum);
        let mut four = three();
        four.push(replica_report(3, (4, 9), &ALL_NODES));
        let mut survey = survey(four, shard());
        survey.groups.insert(GroupId(1), vec![replica_report(3, (1, 1), &[1, 2, 3])]);
        let rejected = plan_of(&survey, &[1, 3, 4, 5]);
        assert!(matches!(rejected, Err(RecoveryError::TooManyMetadataSurvivors)), "{rejected:?}");
    }

    #[test]
    fn unnecessary_or_impossible_recovery_is_rejected() {
        let three = || [1, 2, 3].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let shard = || [1, 2].map(|id| replica_report(id, (1, 1), &[1, 2, 3])).to_vec();
        let nodes = [node(1), node(2), node(3)];
        let not_needed = plan(&survey(three(), shard()), &nodes);
        assert!(matches!(not_needed, Err(RecoveryError::QuorumNotLost)), "{not_needed:?}");
        let no_survivor = plan(&survey(three(), vec![]), &nodes);
        assert!(matches!(no_survivor, Err(RecoveryError::NoSurvivor { .. })), "{no_survivor:?}");
        let unknown = plan(&survey(three(), shard()), &[node(1), node(9)]);
        assert!(matches!(unknown, Err(RecoveryError::UnknownNode(NodeId(9)))), "{unknown:?}");
    }

    #[test]
    fn shard_that_interrupted_recovery_has_forced_is_recovered_again() {
        let meta = vec![replica_report(1, (4, 8), &ALL_NODES)];
        let shard = vec![replica_report(1, (1007, 52), &[1])];
        assert!(plan(&survey(meta, shard), &[node(1)]).unwrap().groups[1].lost_quorum);
    }

    #[test]
    fn replica_that_awaits_a_reseed_is_no_part_of_a_quorum_but_keeps_its_log() {
        let meta = [1, 2, 4].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let shard =
            vec![replica_report(2, (7, 50), &[1, 2, 3]), replica_report(1, (7, 49), &[1, 2, 3])];
        let mut survey = survey(meta, shard);
        survey.topology.shards[0].reseed(node(2)).unwrap();
        let plan = plan(&survey, &[1, 2, 4].map(node)).unwrap();
        assert!(plan.groups[1].lost_quorum);
        assert_eq!(plan.groups[1].source_node, node(2));
    }

    #[test]
    fn node_that_an_earlier_recovery_declared_lost_is_not_a_survivor() {
        let meta = [1, 2].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let mut survey = survey(meta, vec![replica_report(1, (7, 50), &[1, 2, 3])]);
        survey.topology.members[1].token_hash = Some([0; 32]);
        assert!(survey.topology.members[1].is_barred());
        let rejected = plan(&survey, &[node(1), node(2)]);
        assert!(matches!(rejected, Err(RecoveryError::UnknownNode(NodeId(2)))), "{rejected:?}");
    }

    #[test]
    fn new_incarnation_does_not_count_as_the_voter_that_it_replaces() {
        let meta = [1, 2, 4].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let new = ReplicaReport { incarnation: 1, ..replica_report(2, (7, 49), &[1, 2, 3]) };
        let mut survey = survey(meta, vec![replica_report(1, (7, 50), &[1, 2, 3]), new]);
        survey.topology.shards[0].reseed(node(2)).unwrap();
        let plan = plan(&survey, &[1, 2, 4].map(node)).unwrap();
        assert!(plan.groups[1].lost_quorum);
        assert_eq!(
            plan.groups[1].voters,
            BTreeSet::from([raft_id(node(1), 0), raft_id(node(2), 1)])
        );
    }

    #[test]
    fn rolled_back_replicas_that_could_elect_a_leader_must_be_left_out() {
        let meta = vec![replica_report(1, (4, 9), &ALL_NODES)];
        let stale =
            |id| ReplicaReport { is_rolled_back: true, ..replica_report(id, (7, 9), &[1, 2, 3]) };
        let shard = vec![replica_report(1, (7, 50), &[1, 2, 3]), stale(2), stale(3)];
        let error = plan(&survey(meta, shard), &[1, 2, 3].map(node)).unwrap_err().to_string();
        assert!(error.contains("leave out the data directory of node 3"), "{error}");
    }

    /// Returns a survey in which all survivors except node 1 have a newer recovery generation.
    fn mixed_survey(meta: &[u16], shard: &[u16]) -> Survey {
        let report = |id: u16, voters: &[u16]| ReplicaReport {
            generation: if id == 1 { 0 } else { 5 },
            ..replica_report(id, (7, 50), voters)
        };
        let meta = meta.iter().map(|id| report(*id, &ALL_NODES)).collect();
        let shard = shard.iter().map(|id| report(*id, &[1, 2, 3])).collect();
        Survey { generation: 5, ..survey(meta, shard) }
    }

    #[test]
    fn outdated_directory_is_not_recovered_if_the_others_have_a_quorum() {
        let survey = mixed_survey(&[2, 3, 4, 1], &[2, 3, 1]);
        let error = plan(&survey, &[1, 2, 3, 4].map(node)).unwrap_err().to_string();
        assert!(error.contains("move it aside and replace the node"), "{error}");
    }

    #[test]
    fn group_that_needs_an_outdated_replica_for_its_quorum_is_recovered() {
        let plan = plan(&mixed_survey(&[2, 4, 1], &[1, 2]), &[1, 2, 4].map(node)).unwrap();
        assert_eq!(plan.lost_groups().count(), 2);
        assert_eq!(plan.groups[1].source_node, node(1));
    }

    #[test]
    fn outdated_replica_of_an_intact_group_is_marked_as_rolled_back() {
        let plan = plan(&mixed_survey(&[2, 3, 1], &[2, 3, 1]), &[1, 2, 3].map(node)).unwrap();
        let marks = BTreeMap::from([(GroupId(1), 0), (RollbackGate::FORGOTTEN_REPLICAS, 0)]);
        assert_eq!(plan.rollback_marks(node(1)), marks);
        assert!(plan.rollback_marks(node(2)).is_empty());
    }

    #[test]
    fn replica_that_missed_a_recovery_is_no_longer_a_voter() {
        let meta = vec![replica_report(1, (4, 9), &ALL_NODES)];
        let recovered = ReplicaReport { generation: 5, ..replica_report(1, (1007, 52), &[1, 3]) };
        let shard = vec![recovered, replica_report(3, (8, 90), &[1, 2, 3])];
        let survey = Survey { generation: 5, ..survey(meta, shard) };
        let plan = plan(&survey, &[node(1), node(3)]).unwrap();
        assert!(plan.groups[1].lost_quorum);
        assert_eq!(plan.groups[1].voters, raft_ids(&[1]));
    }

    #[test]
    fn non_voter_is_not_chosen_as_source() {
        let meta = vec![replica_report(1, (4, 8), &ALL_NODES)];
        let shard =
            vec![replica_report(4, (9, 99), &[1, 2, 3]), replica_report(1, (7, 50), &[1, 2, 3])];
        let plan = plan(&survey(meta, shard), &[node(1), node(4)]).unwrap();
        assert_eq!(plan.groups[1].source_node, node(1));
        assert_eq!(plan.groups[1].survivors, [node(1)]);
    }

    #[test]
    fn joint_consensus_needs_majority_of_both_voter_sets() {
        let mut joint = replica_report(1, (7, 50), &[1, 2, 3]);
        joint.voters.push(raft_ids(&[1, 4, 5]));
        let second = ReplicaReport { node: node(2), ..joint.clone() };
        let meta = [1, 2].map(|id| replica_report(id, (4, 9), &ALL_NODES)).to_vec();
        let plan = plan(&survey(meta, vec![joint, second]), &[node(1), node(2)]).unwrap();
        assert!(plan.groups[1].lost_quorum);
    }
}
