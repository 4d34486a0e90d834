//! Decides whether the cluster would survive the loss of a zone. Performs no I/O.
//!
//! The status, the console and the metrics all show the result of [`evaluate_loss`].

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::admin::Survival;
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use super::voter_health::{self, Reports, is_silent};
use crate::{
    metadata::{
        group_placement::{Placement, Replica},
        topology::Topology,
    },
    replication::readiness::replica_health::HealthProblem,
};

/// The voters that a Raft group has at this moment, and their health.
#[derive(Debug)]
struct GroupVoters {
    id: GroupId,
    /// A quorum is a majority of each of these sets. There are several while the voters change.
    sets: Vec<Vec<NodeId>>,
    unhealthy: BTreeMap<NodeId, HealthProblem>,
}

impl GroupVoters {
    fn observe(reports: &Reports<'_>, id: GroupId, placement: &Placement) -> Self {
        // The metadata learns of a change of voters only after the change, so prefer the Raft
        // membership of the most recent replica.
        let replicas = reports.values().filter_map(|report| report.group(id));
        let newest = replicas
            .filter(|replica| !replica.voter_sets.is_empty())
            .max_by_key(|replica| (replica.is_active_leader, replica.commit_index));
        let sets = newest
            .map_or_else(|| vec![placement.voter_nodes()], |replica| replica.voter_sets.clone());
        let voters = sets.iter().flatten().map(|node| Replica { node: *node, incarnation: 0 });
        let actual = Placement { voters: voters.collect(), ..placement.clone() };
        let mut unhealthy = voter_health::unhealthy_voters(reports, id, &actual);
        // The present leader may be lost with its zone, so `has_quorum` checks the connections of
        // every possible leader instead.
        unhealthy.retain(|_, problem| *problem != HealthProblem::DisconnectedFromLeader);
        Self { id, sets, unhealthy }
    }

    /// Returns `true` if one of the remaining voters is connected to a quorum of remaining voters.
    fn has_quorum(
        &self,
        remains: impl Fn(NodeId) -> bool,
        are_connected: impl Fn(NodeId, NodeId) -> bool,
    ) -> bool {
        self.sets.iter().flatten().filter(|leader| remains(**leader)).any(|leader| {
            self.sets.iter().all(|set| {
                let follows = |node: &&NodeId| remains(**node) && are_connected(*leader, **node);
                set.iter().filter(follows).count() * 2 > set.len()
            })
        })
    }
}

/// The voters of all Raft groups, with their zones and their health.
#[derive(Debug)]
pub(super) struct Voters<'a> {
    reports: &'a Reports<'a>,
    zones: BTreeMap<NodeId, &'a str>,
    /// The metadata group comes first.
    groups: Vec<GroupVoters>,
}

impl<'a> Voters<'a> {
    pub(super) fn observe(topology: &'a Topology, reports: &'a Reports<'a>) -> Self {
        let zones = topology.members.iter().map(|member| (member.id, member.zone.as_str()));
        let groups = topology
            .placements()
            .map(|(id, placement)| GroupVoters::observe(reports, id, placement));
        Self { reports, zones: zones.collect(), groups: groups.collect() }
    }

    /// Returns `true` if no quorum of the metadata group responded. The reporting node then cannot
    /// tell whether the other nodes are down, or work without it.
    pub(super) fn may_be_cut_off(&self) -> bool {
        let responded = |node| self.reports.contains_key(&node);
        self.groups.first().is_none_or(|metadata| !metadata.has_quorum(responded, |_, _| true))
    }

    /// Returns the voters that have no zone.
    pub(super) fn without_zone(&self) -> BTreeSet<u16> {
        let voters = self.groups.iter().flat_map(|group| group.sets.iter().flatten());
        voters.filter(|node| self.zone_of(**node).is_empty()).map(|node| node.0).collect()
    }

    /// Returns the nodes that have an unhealthy voter.
    pub(super) fn unhealthy(&self) -> BTreeSet<u16> {
        self.groups.iter().flat_map(|group| group.unhealthy.keys()).map(|node| node.0).collect()
    }

    fn zone_of(&self, node: NodeId) -> &str {
        self.zones.get(&node).copied().unwrap_or_default()
    }
}

/// The effect that the loss of one zone would have.
#[derive(Debug)]
pub(super) struct ZoneLoss {
    pub(super) survival: Survival,
    /// The groups that are not certain to keep a quorum.
    pub(super) at_risk: Vec<GroupId>,
    /// The groups that would be at risk even if all nodes were healthy and connected.
    pub(super) badly_spread: Vec<GroupId>,
}

/// Returns what would happen if all nodes of `zone` failed now.
///
/// Survival is promised only on evidence. A node without a zone may be in the lost zone, and a node
/// that did not respond may be down. If the result depends on such a node, it is unknown.
pub(super) fn evaluate_loss(zone: &str, voters: &Voters<'_>) -> ZoneLoss {
    let reports = voters.reports;
    let is_outside = |node| ![zone, ""].contains(&voters.zone_of(node));
    let are_connected = |a, b| !is_silent(reports, a, b) && !is_silent(reports, b, a);
    let may_be_cut_off = voters.may_be_cut_off();
    let may_be_running = |node| {
        may_be_cut_off || reports.keys().any(|observer| !is_silent(reports, *observer, node))
    };

    let mut loss =
        ZoneLoss { survival: Survival::Yes, at_risk: Vec::new(), badly_spread: Vec::new() };
    for group in &voters.groups {
        let remains = |node| is_outside(node) && !group.unhealthy.contains_key(&node);
        if group.has_quorum(remains, are_connected) {
            continue;
        }
        loss.at_risk.push(group.id);
        if !group.has_quorum(is_outside, |_, _| true) {
            loss.badly_spread.push(group.id);
        }
        let may_remain = |node: NodeId| {
            voters.zone_of(node) != zone
                && group.unhealthy.get(&node).is_none_or(|problem| {
                    *problem == HealthProblem::Unreachable && may_be_running(node)
                })
        };
        let is_lost = loss.survival == Survival::No || !group.has_quorum(may_remain, are_connected);
        loss.survival = if is_lost { Survival::No } else { Survival::Unknown };
    }
    loss
}
