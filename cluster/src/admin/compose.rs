//! The cluster's status out of the registry and what its nodes told. Pure.

use std::{collections::BTreeMap, time::Duration};

use heliograph_contracts::admin::{
    ClusterHealth, ClusterStatus, GroupStatus, Liveness, MoveStatus, NodeState, NodeStatus,
    RebalanceProgress, ReplicaLag, ReplicaStatus, UnhealthyReplica,
};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    reasons::health_reasons,
    upgrade,
    voters::{self, Reports},
    wire::{GroupReport, NodeReport},
};
use crate::{
    groups::METADATA_GROUP,
    inspect::group_name,
    member::{Member, MemberState},
    raft::{incarnation_of, node_of},
    replica::{Placement, Replica},
    topology::Topology,
};

/// A node that was silent for longer is called gone: longer than a restart takes.
const GONE_TIMEOUT: Duration = Duration::from_secs(30);
/// The metadata group needs no more voters than this to be healthy. The controller gives it five
/// only while five nodes are available.
const MIN_META_VOTERS: u8 = 3;

/// What is known of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeObservation {
    /// What it told just now.
    pub(crate) report: Option<NodeReport>,
    /// For how long it has been silent; none when it was never heard.
    pub(crate) silence: Option<Duration>,
}

/// All that is known.
#[derive(Debug)]
pub(crate) struct StatusInputs<'a> {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) local_node: NodeId,
    pub(crate) topology: &'a Topology,
    /// The configured number of replicas of a shard.
    pub(crate) replicas: u8,
    pub(crate) observations: BTreeMap<NodeId, NodeObservation>,
}

/// Composes the status.
pub(crate) fn build_status(inputs: &StatusInputs<'_>) -> ClusterStatus {
    let responses = inputs.observations.iter();
    let responses: Reports<'_> = responses
        .filter_map(|(node, observation)| Some((*node, observation.report.as_ref()?)))
        .collect();
    let placements = inputs.topology.placements();
    let groups: Vec<_> =
        placements.map(|(id, placement)| group_status(inputs, &responses, id, placement)).collect();
    let members = inputs.topology.members.iter();
    let mut nodes: Vec<_> = members.map(|member| node_status(inputs, member, &groups)).collect();
    // The registry has them as they came.
    nodes.sort_by_key(|node| node.id);
    let moves: Vec<_> = groups.iter().filter_map(pending_move).collect();
    let reports =
        inputs.observations.values().filter_map(|observation| observation.report.as_ref());
    let alarms: Vec<_> = reports.flat_map(|report| report.alarms.clone()).collect();
    let reasons = health_reasons(&responses, &nodes, &groups, &moves, &alarms);
    ClusterStatus {
        cluster_id: hex::encode(inputs.cluster_id),
        topology_version: inputs.topology.version,
        reported_by: inputs.local_node.0,
        health: cluster_health(&groups, &reasons),
        progress: move_progress(inputs, &groups),
        nodes,
        groups,
        moves,
        settings: inputs.topology.visible_settings(),
        upgrade: upgrade::pending_upgrade(inputs.topology, &inputs.observations),
        alarms,
        reasons,
    }
}

/// What the leader of meta told.
fn move_progress(inputs: &StatusInputs<'_>, groups: &[GroupStatus]) -> Option<RebalanceProgress> {
    let leader = groups.first()?.leader?;
    inputs.observations.get(&NodeId(leader))?.report.as_ref()?.progress
}

fn cluster_health(groups: &[GroupStatus], reasons: &[String]) -> ClusterHealth {
    if groups.iter().any(|group| group.leader.is_none()) {
        ClusterHealth::Unavailable
    } else if reasons.is_empty() {
        ClusterHealth::Healthy
    } else {
        ClusterHealth::Degraded
    }
}

fn group_status(
    inputs: &StatusInputs<'_>,
    responses: &Reports<'_>,
    group: GroupId,
    placement: &Placement,
) -> GroupStatus {
    let (id, name) = (group.0, group_name(group));
    let replicas = |replicas: &[Replica]| -> Vec<ReplicaStatus> {
        let status = |replica: &Replica| ReplicaStatus {
            node: replica.node.0,
            incarnation: replica.incarnation,
        };
        replicas.iter().map(status).collect()
    };
    let (target, current) = (replicas(&placement.target), replicas(&placement.voters));
    let reports: Vec<(NodeId, &GroupReport)> = inputs
        .observations
        .iter()
        .filter_map(|(node, observation)| {
            let groups = &observation.report.as_ref()?.groups;
            Some((*node, groups.iter().find(|group| group.group == id)?))
        })
        .collect();
    let leader =
        reports.iter().filter(|(_, report)| report.is_active_leader).max_by_key(|(_, r)| r.term);
    let learners = leader
        .map_or_else(Vec::new, |(_, report)| replica_lags(report, &report.learners).collect());
    let followers = leader.map_or_else(Vec::new, |(node, report)| {
        replica_lags(report, &report.voters).filter(|lag| lag.replica.node != node.0).collect()
    });
    let is_current = |node: NodeId| current.iter().any(|replica| replica.node == node.0);
    let is_corrupt = |observation: &NodeObservation| {
        observation.report.as_ref().is_some_and(|report| report.corrupt_groups.contains(&id))
    };
    let corrupt = inputs
        .observations
        .iter()
        .filter(|(node, observation)| is_current(**node) && is_corrupt(observation));
    let unhealthy = voters::unhealthy_voters(responses, group, placement).into_iter();
    let unhealthy = unhealthy.map(|(node, problem)| UnhealthyReplica {
        node: node.0,
        reason: problem.describe().to_owned(),
    });
    let configured = if group == METADATA_GROUP {
        inputs.replicas.min(MIN_META_VOTERS)
    } else {
        inputs.replicas
    };
    GroupStatus {
        id,
        name,
        leader: leader.map(|(node, _)| node.0),
        acting_term: leader.map(|(_, report)| report.term),
        term: reports.iter().map(|(_, report)| report.term).max().unwrap_or(0),
        followers,
        learners,
        commit_index: reports.iter().filter_map(|(_, report)| report.commit_index).max(),
        live: reports
            .iter()
            .filter(|(node, _)| is_current(*node))
            .map(|(node, _)| node.0)
            .collect(),
        corrupt: corrupt.map(|(node, _)| node.0).collect(),
        unhealthy: unhealthy.collect(),
        configured_voters: configured.into(),
        target,
        voters: current,
    }
}

fn replica_lags(
    leader: &GroupReport,
    replicas: &[(u64, Option<u64>)],
) -> impl Iterator<Item = ReplicaLag> {
    let lag = |(id, matched): &(u64, Option<u64>)| ReplicaLag {
        replica: ReplicaStatus { node: node_of(*id).0, incarnation: incarnation_of(*id) },
        behind_entries: matched
            .map(|matched| leader.last_log_index.unwrap_or(matched).saturating_sub(matched)),
    };
    replicas.iter().map(lag)
}

fn pending_move(group: &GroupStatus) -> Option<MoveStatus> {
    let difference =
        |existing: &[ReplicaStatus], candidates: &[ReplicaStatus]| -> Vec<ReplicaStatus> {
            candidates.iter().filter(|replica| !existing.contains(replica)).copied().collect()
        };
    let adding = difference(&group.voters, &group.target);
    let removing = difference(&group.target, &group.voters);
    if adding.is_empty() && removing.is_empty() {
        return None;
    }
    let behind: Option<Vec<u64>> = adding
        .iter()
        .map(|replica| {
            let learner = group.learners.iter().find(|learner| learner.replica == *replica);
            learner.and_then(|learner| learner.behind_entries)
        })
        .collect();
    let behind_entries = behind.map(|behind| behind.into_iter().max().unwrap_or(0));
    Some(MoveStatus { group: group.id, adding, removing, behind_entries })
}

fn node_status(inputs: &StatusInputs<'_>, member: &Member, groups: &[GroupStatus]) -> NodeStatus {
    let observation = inputs.observations.get(&member.id).cloned().unwrap_or_default();
    let liveness = match (&observation.report, observation.silence) {
        (Some(_), _) => Liveness::Live,
        (None, Some(silence)) if silence < GONE_TIMEOUT => Liveness::Suspected,
        (None, _) => Liveness::Gone,
    };
    let silence = observation.silence.filter(|_| liveness != Liveness::Live);
    let count = |predicate: &dyn Fn(&GroupStatus) -> bool| {
        u32::try_from(groups.iter().filter(|group| predicate(group)).count()).unwrap_or(u32::MAX)
    };
    let disk = observation.report.as_ref().and_then(|report| report.disk);
    let reason = match &observation.report {
        Some(report) => report.not_ready_reason.clone(),
        None => Some("it does not answer".to_owned()),
    };
    NodeStatus {
        id: member.id.0,
        address: member.address.clone(),
        zone: member.zone.clone(),
        state: match member.state {
            MemberState::Leaving => NodeState::Leaving,
            _ if !member.admitted => NodeState::Invited,
            MemberState::Invited => NodeState::Invited,
            MemberState::Active => NodeState::Active,
            MemberState::Draining => NodeState::Draining,
            MemberState::Restarting { .. } => NodeState::Restarting,
        },
        liveness,
        silent_ms: silence.map(|time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX)),
        ready: reason.is_none(),
        reason,
        leader_count: count(&|group| group.leader == Some(member.id.0)),
        replica_count: count(&|group| {
            group.voters.iter().any(|replica| replica.node == member.id.0)
        }),
        disk_free_bytes: disk.map(|disk| disk.free_bytes),
        log_bytes: disk.map(|disk| disk.log_bytes),
        certificates: observation
            .report
            .iter()
            .flat_map(|report| report.certificates.clone())
            .collect(),
        version: observation.report.map(|report| report.version),
    }
}

#[cfg(test)]
#[path = "compose_test.rs"]
mod tests;
