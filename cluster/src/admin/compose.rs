//! The cluster's status out of the registry and what its nodes told. Pure.

use std::{collections::BTreeMap, time::Duration};

use heliograph_contracts::admin::{
    ClusterHealth, ClusterStatus, GroupStatus, Liveness, MoveStatus, NodeState, NodeStatus,
    Progress, ReplicaLag, ReplicaStatus, UnhealthyReplica,
};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::{
    reasons::reasons,
    upgrade,
    voters::{self, Reports},
    wire::{GroupReport, NodeReport},
};
use crate::{
    groups::META,
    inspect::group_name,
    member::{Member, MemberState},
    raft::{incarnation_of, node_of},
    replica::{Placement, Replica},
    topology::Topology,
};

/// A node that was silent for longer is called gone: longer than a restart takes.
const GONE_AFTER: Duration = Duration::from_secs(30);
/// The metadata group needs no more voters than this to be healthy. The controller gives it five
/// only while five nodes are available.
const META_VOTERS: u8 = 3;

/// What is known of one node.
#[derive(Clone, Debug, Default)]
pub(crate) struct Heard {
    /// What it told just now.
    pub(crate) report: Option<NodeReport>,
    /// For how long it has been silent; none when it was never heard.
    pub(crate) silence: Option<Duration>,
}

/// All that is known.
#[derive(Debug)]
pub(crate) struct Known<'a> {
    pub(crate) cluster_id: [u8; 16],
    pub(crate) asked: NodeId,
    pub(crate) topology: &'a Topology,
    /// The configured number of replicas of a shard.
    pub(crate) replicas: u8,
    pub(crate) heard: BTreeMap<NodeId, Heard>,
}

/// Composes the status.
pub(crate) fn compose(known: &Known<'_>) -> ClusterStatus {
    let responses = known.heard.iter();
    let responses: Reports<'_> =
        responses.filter_map(|(node, heard)| Some((*node, heard.report.as_ref()?))).collect();
    let placements = known.topology.placements();
    let groups: Vec<_> =
        placements.map(|(id, placement)| group(known, &responses, id, placement)).collect();
    let members = known.topology.members.iter();
    let mut nodes: Vec<_> = members.map(|member| node(known, member, &groups)).collect();
    // The registry has them as they came.
    nodes.sort_by_key(|node| node.id);
    let moves: Vec<_> = groups.iter().filter_map(move_of).collect();
    let reports = known.heard.values().filter_map(|heard| heard.report.as_ref());
    let alarms: Vec<_> = reports.flat_map(|report| report.alarms.clone()).collect();
    let reasons = reasons(&responses, &nodes, &groups, &moves, &alarms);
    ClusterStatus {
        cluster_id: hex::encode(known.cluster_id),
        topology_version: known.topology.version,
        answered_by: known.asked.0,
        health: health(&groups, &reasons),
        progress: progress(known, &groups),
        nodes,
        groups,
        moves,
        settings: known.topology.visible_settings(),
        upgrade: upgrade::unfinished(known.topology, &known.heard),
        alarms,
        reasons,
    }
}

/// What the leader of meta told.
fn progress(known: &Known<'_>, groups: &[GroupStatus]) -> Option<Progress> {
    let leader = groups.first()?.leader?;
    known.heard.get(&NodeId(leader))?.report.as_ref()?.progress
}

fn health(groups: &[GroupStatus], reasons: &[String]) -> ClusterHealth {
    if groups.iter().any(|group| group.leader.is_none()) {
        ClusterHealth::Unavailable
    } else if reasons.is_empty() {
        ClusterHealth::Healthy
    } else {
        ClusterHealth::Degraded
    }
}

fn group(
    known: &Known<'_>,
    responses: &Reports<'_>,
    group: GroupId,
    placement: &Placement,
) -> GroupStatus {
    let (id, name) = (group.0, group_name(group));
    let replicas = |replicas: &[Replica]| -> Vec<ReplicaStatus> {
        let status =
            |one: &Replica| ReplicaStatus { node: one.node.0, incarnation: one.incarnation };
        replicas.iter().map(status).collect()
    };
    let (target, held) = (replicas(&placement.target), replicas(&placement.held));
    let reports: Vec<(NodeId, &GroupReport)> = known
        .heard
        .iter()
        .filter_map(|(node, heard)| {
            let groups = &heard.report.as_ref()?.groups;
            Some((*node, groups.iter().find(|group| group.group == id)?))
        })
        .collect();
    let leader = reports.iter().filter(|(_, report)| report.acts).max_by_key(|(_, r)| r.term);
    let learners =
        leader.map_or_else(Vec::new, |(_, report)| lags(report, &report.learners).collect());
    let followers = leader.map_or_else(Vec::new, |(node, report)| {
        lags(report, &report.voters).filter(|lag| lag.replica.node != node.0).collect()
    });
    let is_held = |node: NodeId| held.iter().any(|replica| replica.node == node.0);
    let is_damaged =
        |heard: &Heard| heard.report.as_ref().is_some_and(|report| report.damaged.contains(&id));
    let damaged = known.heard.iter().filter(|(node, heard)| is_held(**node) && is_damaged(heard));
    let unhealthy = voters::unhealthy(responses, group, placement).into_iter();
    let unhealthy = unhealthy.map(|(node, problem)| UnhealthyReplica {
        node: node.0,
        reason: problem.describe().to_owned(),
    });
    let configured = if group == META { known.replicas.min(META_VOTERS) } else { known.replicas };
    GroupStatus {
        id,
        name,
        leader: leader.map(|(node, _)| node.0),
        acting_term: leader.map(|(_, report)| report.term),
        term: reports.iter().map(|(_, report)| report.term).max().unwrap_or(0),
        followers,
        learners,
        commit_index: reports.iter().filter_map(|(_, report)| report.committed).max(),
        live: reports.iter().filter(|(node, _)| is_held(*node)).map(|(node, _)| node.0).collect(),
        damaged: damaged.map(|(node, _)| node.0).collect(),
        unhealthy: unhealthy.collect(),
        configured_voters: configured.into(),
        target,
        held,
    }
}

fn lags(leader: &GroupReport, replicas: &[(u64, Option<u64>)]) -> impl Iterator<Item = ReplicaLag> {
    let lag = |(id, matching): &(u64, Option<u64>)| ReplicaLag {
        replica: ReplicaStatus { node: node_of(*id).0, incarnation: incarnation_of(*id) },
        behind_entries: matching
            .map(|matching| leader.last.unwrap_or(matching).saturating_sub(matching)),
    };
    replicas.iter().map(lag)
}

fn move_of(group: &GroupStatus) -> Option<MoveStatus> {
    let lacking = |of: &[ReplicaStatus], all: &[ReplicaStatus]| -> Vec<ReplicaStatus> {
        all.iter().filter(|replica| !of.contains(replica)).copied().collect()
    };
    let adding = lacking(&group.held, &group.target);
    let removing = lacking(&group.target, &group.held);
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

fn node(known: &Known<'_>, member: &Member, groups: &[GroupStatus]) -> NodeStatus {
    let heard = known.heard.get(&member.id).cloned().unwrap_or_default();
    let liveness = match (&heard.report, heard.silence) {
        (Some(_), _) => Liveness::Live,
        (None, Some(silence)) if silence < GONE_AFTER => Liveness::Suspected,
        (None, _) => Liveness::Gone,
    };
    let silence = heard.silence.filter(|_| liveness != Liveness::Live);
    let count = |is: &dyn Fn(&GroupStatus) -> bool| {
        u32::try_from(groups.iter().filter(|group| is(group)).count()).unwrap_or(u32::MAX)
    };
    let disk = heard.report.as_ref().and_then(|report| report.disk);
    let reason = match &heard.report {
        Some(report) => report.not_ready.clone(),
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
        leads: count(&|group| group.leader == Some(member.id.0)),
        holds: count(&|group| group.held.iter().any(|replica| replica.node == member.id.0)),
        disk_free_bytes: disk.map(|disk| disk.free_bytes),
        log_bytes: disk.map(|disk| disk.log_bytes),
        certificates: heard.report.iter().flat_map(|report| report.certificates.clone()).collect(),
        version: heard.report.map(|report| report.version),
    }
}

#[cfg(test)]
#[path = "compose_test.rs"]
mod tests;
