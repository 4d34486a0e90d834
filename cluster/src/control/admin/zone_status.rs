//! Builds the part of the cluster status that describes zones. Performs no I/O.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::admin::{
    LinkState, Liveness, NodeState, NodeStatus, RaftGroupStatus, Survival, ZoneLink, ZoneStatus,
};
use heliograph_transport::NodeId;

use super::{
    desired::name_nodes,
    health_reasons::{format_groups, zone_reasons},
    report::median,
    voter_health::Reports,
    zone_survival::{Voters, ZoneLoss, evaluate_loss},
};
use crate::metadata::topology::Topology;

/// With fewer zones or fewer replicas than this, one zone holds at least half of a group's voters.
const MIN_SPREAD: usize = 3;

/// The status of all zones. It is empty if no node has a zone.
#[derive(Debug, Default)]
pub(super) struct Zones {
    pub(super) zones: Vec<ZoneStatus>,
    pub(super) links: Vec<ZoneLink>,
    pub(super) summary: Option<String>,
}

/// A zone's name and its nodes.
type Zone<'a> = (&'a str, Vec<&'a NodeStatus>);

/// Builds the status of all zones, ordered by name.
pub(super) fn zone_status(
    topology: &Topology,
    reports: &Reports<'_>,
    nodes: &[NodeStatus],
    groups: &[RaftGroupStatus],
) -> Zones {
    let mut members = BTreeMap::<_, Vec<_>>::new();
    for node in nodes.iter().filter(|node| !node.zone.is_empty()) {
        if node.replica_count > 0 || !matches!(node.state, NodeState::Invited | NodeState::Leaving)
        {
            members.entry(node.zone.as_str()).or_default().push(node);
        }
    }
    if members.is_empty() {
        return Zones::default();
    }
    let members: Vec<Zone<'_>> = members.into_iter().collect();
    let mut links = Vec::new();
    for (index, from) in members.iter().enumerate() {
        links.extend(members[index + 1..].iter().map(|to| link(reports, from, to)));
    }
    let voters = Voters::observe(topology, reports);
    let losses: Vec<_> = members.iter().map(|(name, _)| evaluate_loss(name, &voters)).collect();
    let zones = members.iter().zip(&losses);
    let zones: Vec<_> = zones.map(|(zone, loss)| describe(topology, zone, loss, &links)).collect();

    let mut sentences = verdict(&zones);
    if losses.iter().any(|loss| loss.at_risk.len() > loss.badly_spread.len()) {
        sentences.push(health_advice(&voters, &zones, &links));
    }
    let badly_spread: BTreeSet<_> =
        losses.iter().flat_map(|loss| &loss.badly_spread).map(|group| group.0).collect();
    let groups: Vec<_> = groups.iter().filter(|group| badly_spread.contains(&group.id)).collect();
    if !groups.is_empty() {
        sentences.push(layout_advice(topology, &voters, zones.len(), &groups));
    }
    Zones { zones, links, summary: Some(sentences.join(" ")) }
}

fn describe(
    topology: &Topology,
    (name, nodes): &Zone<'_>,
    loss: &ZoneLoss,
    links: &[ZoneLink],
) -> ZoneStatus {
    let live = nodes.iter().filter(|node| node.liveness == Liveness::Live);
    let live: Vec<_> = live.map(|node| node.id).collect();
    let is_connected = |link: &ZoneLink| {
        link.state == LinkState::Connected && (link.from == *name || link.to == *name)
    };
    let position = topology.leader_zones().iter().position(|zone| zone == name);
    ZoneStatus {
        name: (*name).to_owned(),
        nodes: nodes.iter().map(|node| node.id).collect(),
        unreachable: live.is_empty() && !links.iter().any(is_connected),
        live,
        leader_count: nodes.iter().map(|node| node.leader_count).sum(),
        leader_preference: position.map(|index| index + 1),
        survives_loss: loss.survival,
        groups_at_risk: loss.at_risk.len(),
    }
}

/// Combines what the nodes of two zones report about each other.
fn link(reports: &Reports<'_>, from: &Zone<'_>, to: &Zone<'_>) -> ZoneLink {
    let (mut times, mut responding_zones, mut is_cut) = (Vec::new(), 0, false);
    for ((_, observers), (peer_zone, peers)) in [(from, to), (to, from)] {
        let observers = observers.iter().filter_map(|node| reports.get(&NodeId(node.id)));
        let observers: Vec<_> = observers.collect();
        if observers.is_empty() {
            continue;
        }
        responding_zones += 1;
        times.extend(observers.iter().filter_map(|it| it.round_trips_us.get(*peer_zone).copied()));
        // If only one direction is cut, the other zone still reports its last measurement.
        is_cut |= observers
            .iter()
            .all(|it| peers.iter().all(|peer| it.silent_peers.contains(&NodeId(peer.id))));
    }
    let round_trip_us = median(times).filter(|_| !is_cut);
    let state = match round_trip_us {
        Some(_) => LinkState::Connected,
        None if is_cut || responding_zones == 1 => LinkState::Unreachable,
        None => LinkState::Unknown,
    };
    ZoneLink { from: from.0.to_owned(), to: to.0.to_owned(), state, round_trip_us }
}

/// Returns the sentences that name the zones whose loss the cluster might not survive.
fn verdict(zones: &[ZoneStatus]) -> Vec<String> {
    let sentence = |survival: Survival, start: &str| {
        let zones = zones.iter().filter(|zone| zone.survives_loss == survival);
        let names: Vec<_> = zones.map(|zone| zone.name.as_str()).collect();
        Some(match names.split_last()? {
            (only, []) => format!("{start} the loss of zone {only}."),
            (last, others) => format!("{start} the loss of zone {} or {last}.", others.join(", ")),
        })
    };
    let sentences = [
        sentence(Survival::No, "The cluster would not survive"),
        sentence(Survival::Unknown, "It is unknown whether the cluster would survive"),
    ];
    match sentences {
        [None, None] => vec!["The cluster would survive the loss of any one zone.".to_owned()],
        sentences => sentences.into_iter().flatten().collect(),
    }
}

/// Explains which present failure puts groups at risk, and what to do.
fn health_advice(voters: &Voters<'_>, zones: &[ZoneStatus], links: &[ZoneLink]) -> String {
    if voters.may_be_cut_off() {
        return "This node reaches no majority, so it may be cut off while the other zones work. \
                Check the status in another zone."
            .to_owned();
    }
    let (reasons, unhealthy) = (zone_reasons(zones, links), Vec::from_iter(voters.unhealthy()));
    let problem = match (reasons.as_slice(), unhealthy.as_slice()) {
        ([], []) => "some nodes cannot reach each other".to_owned(),
        ([], nodes) => format!("replicas on {} are unhealthy", name_nodes(nodes)),
        (reasons, _) => reasons.join(", and "),
    };
    format!("At present, {problem}. Repair this first, and stop no other node until then.")
}

/// Explains why the voters of `groups` are not spread over enough zones, and what to do.
fn layout_advice(
    topology: &Topology,
    voters: &Voters<'_>,
    zones: usize,
    groups: &[&RaftGroupStatus],
) -> String {
    let without_zone = Vec::from_iter(voters.without_zone());
    if !without_zone.is_empty() {
        format!(
            "A node without a zone may fail together with any zone. Set the zone of {} with \
             `heliograph cluster apply`.",
            name_nodes(&without_zone)
        )
    } else if zones == 1 {
        "All nodes are in one zone. To survive its loss, spread the nodes over three zones."
            .to_owned()
    } else if zones < MIN_SPREAD {
        "Two zones are not enough, because one of them always holds at least half of a group's \
         voters. Add a node in a third zone, or take frequent backups."
            .to_owned()
    } else if usize::from(topology.settings.replicas) < MIN_SPREAD {
        "Each shard has fewer than three replicas. Set `replicas = 3` with `heliograph cluster \
         apply`."
            .to_owned()
    } else {
        format!(
            "One zone holds at least half of the voters of {}. If the replicas do not move by \
             themselves, add nodes to the smaller zones.",
            format_groups(groups)
        )
    }
}
