//! The rules for changing the desired state, and its comparison with the actual state.
//!
//! Once a node list exists, it always says which members stay. A command that adds or removes a
//! single node therefore also updates the list.

use std::collections::{BTreeMap, BTreeSet};

use heliograph_cluster_api::{
    SettingValues,
    admin::{
        Comparison, DesiredState, DesiredStateError, MAX_DESIRED_NODES, NodeNumber, format_nodes,
        format_zones, plan_id,
    },
};
use heliograph_transport::NodeId;

use super::{
    command::MetadataOutcome,
    group_placement::Placement,
    leader_zones,
    member::{ClusterMember, MemberState},
    topology::{Extensions, Topology},
};

/// Number of voters with which the metadata group counts as fully replicated, even if shards have
/// five replicas.
const MIN_METADATA_VOTERS: usize = 3;

/// Returns the values in force, in the form of a desired state.
pub fn current_state(topology: &Topology) -> DesiredState {
    let mut zones: BTreeMap<_, _> =
        topology.members.iter().map(|member| (member.id.0, member.zone.clone())).collect();
    zones.extend(topology.extensions.desired.zones.clone().into_iter().flatten());
    DesiredState {
        replicas: Some(topology.settings.replicas),
        nodes: Some(wanted_nodes(topology)),
        zones: Some(zones),
        settings: Some(topology.settings.all()),
        leader_zones: Some(topology.leader_zones().to_vec()),
        scope: None,
        confirm_single_replica: None,
    }
}

/// Stores the values of `desired`, and puts its replica count, zones and settings in force. The
/// placement controller then moves replicas and removes nodes.
///
/// The node that proposes `desired` must check its settings with [`DesiredState::validate`].
///
/// # Errors
/// Returns a [`DesiredStateError`] if the result would be invalid or unsafe. The caller must then
/// discard `topology`, which may be partly changed.
pub fn apply(topology: &mut Topology, desired: &DesiredState) -> Result<(), DesiredStateError> {
    desired.validate_placement()?;
    let previous_size = (wanted_nodes(topology), topology.settings.replicas);
    let Extensions { scopes, desired: stored, .. } = &mut topology.extensions;
    let desired = scopes.merge(desired, stored, &previous_size.0, &topology.members)?;
    let DesiredState {
        replicas,
        nodes,
        zones,
        settings,
        leader_zones,
        scope,
        confirm_single_replica,
    } = desired.clone();
    if nodes.as_ref().is_some_and(|nodes| nodes.len() > usize::from(MAX_DESIRED_NODES)) {
        return Err(DesiredStateError::NodeList);
    }
    if replicas == Some(1) && topology.settings.replicas > 1 {
        let plan = single_replica_plan(topology);
        if confirm_single_replica.as_ref() != Some(&plan) {
            let from = topology.settings.replicas;
            return Err(DesiredStateError::SingleReplicaUnconfirmed { from, plan });
        }
        topology.extensions.single_replica_confirmations += 1;
    }
    topology.settings.replicas = replicas.unwrap_or(topology.settings.replicas);
    if let Some(settings) = &settings {
        replace_settings(topology, settings);
    }
    topology.settings.check_consistency()?;
    let stored = std::mem::take(&mut topology.extensions.desired);
    topology.extensions.desired = DesiredState {
        replicas: replicas.or(stored.replicas),
        nodes: nodes.or(stored.nodes),
        zones: zones.or(stored.zones),
        settings: settings.or(stored.settings),
        leader_zones: leader_zones.or(stored.leader_zones),
        scope: None,
        confirm_single_replica: None,
    };
    let size = (wanted_nodes(topology), topology.settings.replicas);
    // A cluster may already have too few nodes, for example after a quorum recovery. That must not
    // prevent other changes. Scopes apply their documents in any order, so one of them may rely on
    // nodes that the others have not listed yet.
    let is_checked =
        if scope.is_some() { size.0.len() < previous_size.0.len() } else { size != previous_size };
    if is_checked && size.0.len() < usize::from(size.1) {
        return Err(DesiredStateError::TooFewNodes { nodes: size.0.len(), replicas: size.1 });
    }
    if let Some((node, _)) = desired.zones.iter().flatten().find(|(id, _)| !size.0.contains(*id)) {
        return Err(DesiredStateError::ZoneOfUnlistedNode(*node));
    }
    for member in &mut topology.members {
        if member.state == MemberState::Leaving
            && size.0.contains(&member.id.0)
            && !member.is_barred()
        {
            member.state = MemberState::Active;
        }
    }
    enforce_zones(topology);
    Ok(())
}

/// Returns the plan id that confirms lowering the replica count to 1.
pub fn single_replica_plan(topology: &Topology) -> String {
    let extensions = &topology.extensions;
    plan_id(&(extensions.first_storage_id, extensions.single_replica_confirmations))
}

/// Puts `settings` in force. A setting that only the previous list contained returns to its value
/// in `replaced_settings`, so that applying an earlier document undoes a later one.
///
/// The default would be the wrong value for that: it could open a registration that was closed.
fn replace_settings(topology: &mut Topology, settings: &SettingValues) {
    let mut values = SettingValues::from(topology.settings.stored.clone());
    let replaced = &mut topology.extensions.replaced_settings;
    for (name, listed) in topology.extensions.desired.settings.iter().flat_map(|it| &it.0) {
        // Deleting a setting must not undo a `cluster set` that is still in force.
        if values.0.get(name) != Some(listed) && !settings.0.contains_key(name) {
            continue;
        }
        values.0.remove(name);
        // A setting that was added after the cluster was formed may have had no stored value.
        values.0.extend(replaced.0.remove_entry(name));
    }
    replaced.clone_from(&values);
    replaced.0.retain(|name, _| settings.0.contains_key(name));
    values.0.extend(settings.0.clone());
    topology.settings.stored = values.into();
}

/// Fails if a command has brought back a node of a removed range, which `before` did not have.
pub(super) fn check_removed_ranges(
    topology: &Topology,
    before: &Topology,
) -> Result<(), MetadataOutcome> {
    let (old, new) = (staying_nodes(&before.members), staying_nodes(&topology.members));
    let removed =
        new.difference(&old).find_map(|node| topology.extensions.scopes.removed_range(*node));
    removed.map_or(Ok(()), |range| Err(MetadataOutcome::RangeRemoved(range)))
}

/// Updates the desired state after a command has changed the members from `before`.
pub(super) fn follow_members(topology: &mut Topology, before: &Topology) {
    if let Some(nodes) = &mut topology.extensions.desired.nodes {
        let (old, new) = (staying_nodes(&before.members), staying_nodes(&topology.members));
        nodes.extend(new.difference(&old));
        nodes.retain(|node| new.contains(node) || !old.contains(node));
    }
    enforce_zones(topology);
}

/// Starts to move the replicas away from each of `nodes` that is still unwanted.
pub(super) fn start_leaving(
    topology: &mut Topology,
    nodes: &[NodeId],
) -> Result<(), MetadataOutcome> {
    let mut unwanted = nodes_to_evacuate(topology).into_iter().filter(|it| nodes.contains(it));
    unwanted.try_for_each(|node| topology.set_state(node, MemberState::Leaving, &[]))
}

/// Returns the unwanted members whose replicas are not moving away yet.
pub fn nodes_to_evacuate(topology: &Topology) -> Vec<NodeId> {
    let wanted = wanted_nodes(topology);
    let members = topology.members.iter().filter(|member| must_start_leaving(member, &wanted));
    members.map(|member| member.id).collect()
}

fn must_start_leaving(member: &ClusterMember, wanted: &BTreeSet<NodeNumber>) -> bool {
    !wanted.contains(&member.id.0)
        && !matches!(member.state, MemberState::Leaving | MemberState::Invited)
}

/// Returns `true` if the placement controller may remove `node` from the list of members.
pub fn is_removable(topology: &Topology, node: NodeId) -> bool {
    let is_on_its_way_out = match (topology.member(node), topology.wants_node(node)) {
        (Some(member), Some(is_wanted)) => {
            member.state == MemberState::Leaving
                || (member.state == MemberState::Invited && !is_wanted)
        }
        _ => false,
    };
    is_on_its_way_out && topology.placements().all(|(_, placement)| !placement.involves(node))
}

/// Returns the node list, or the members that are not leaving if no list was applied.
fn wanted_nodes(topology: &Topology) -> BTreeSet<NodeNumber> {
    topology.extensions.desired.nodes.clone().unwrap_or_else(|| staying_nodes(&topology.members))
}

fn staying_nodes(members: &[ClusterMember]) -> BTreeSet<NodeNumber> {
    let staying = members.iter().filter(|member| member.state != MemberState::Leaving);
    staying.map(|member| member.id.0).collect()
}

/// Gives members their desired zones, and forgets the desired zones of unwanted nodes.
fn enforce_zones(topology: &mut Topology) {
    let wanted = wanted_nodes(topology);
    let Some(zones) = &mut topology.extensions.desired.zones else { return };
    zones.retain(|node, _| wanted.contains(node));
    for member in &mut topology.members {
        if let Some(zone) = zones.get(&member.id.0) {
            member.zone.clone_from(zone);
        }
    }
}

/// The difference between the desired state and the actual state.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Convergence {
    /// Wanted nodes that have not joined, in ascending order.
    pub joining: Vec<NodeNumber>,
    /// Unwanted members, in ascending order.
    pub leaving: Vec<NodeNumber>,
    /// Number of Raft groups that do not have the desired number of voters.
    pub resizing_groups: usize,
    /// Number of Raft groups whose voters could be spread over the zones more evenly.
    pub unspread_groups: usize,
    /// Number of Raft groups that do not prefer their leaders in the order of the leader zones.
    pub unordered_groups: usize,
    /// The leader zones in which no wanted node has joined.
    pub empty_leader_zones: Vec<String>,
    /// Each desired value beside the actual value.
    pub comparisons: Vec<Comparison>,
}

impl Convergence {
    /// Compares the desired state with the actual state. Returns `None` if no desired state was
    /// applied.
    pub fn of(topology: &Topology) -> Option<Self> {
        let desired = &topology.extensions.desired;
        if *desired == DesiredState::default() {
            return None;
        }
        let (mut convergence, wanted) = (Self::default(), wanted_nodes(topology));
        if desired.nodes.is_some() {
            convergence.compare_nodes(topology, &wanted);
        }
        if desired.replicas.is_some() {
            convergence.compare_replicas(topology);
        }
        if desired.zones.as_ref().is_some_and(|zones| !zones.is_empty()) {
            convergence.compare_zones(topology, &wanted);
        }
        if !topology.leader_zones().is_empty() {
            convergence.compare_leader_zones(topology, &wanted);
        }
        let scopes = &topology.extensions.scopes;
        convergence.comparisons.extend(scopes.compare(scopes));
        convergence.comparisons.extend(desired.compare_settings(&topology.settings.all()));
        Some(convergence)
    }

    /// Returns `true` if the nodes, the replica count, the zones and the leader zones are as
    /// desired.
    pub fn is_converged(&self) -> bool {
        self.joining.is_empty() && self.empty_leader_zones.is_empty() && !self.needs_moves()
    }

    /// Returns `true` if replicas or leaders must still move, or members must still be removed.
    pub fn needs_moves(&self) -> bool {
        self.leaving.len() + self.resizing_groups + self.unspread_groups + self.unordered_groups > 0
    }

    fn compare_nodes(&mut self, topology: &Topology, wanted: &BTreeSet<NodeNumber>) {
        let members = topology.members.iter();
        let counted = members.filter(|member| member.admitted || !wanted.contains(&member.id.0));
        let actual: BTreeSet<_> = counted.map(|member| member.id.0).collect();
        self.joining = wanted.difference(&actual).copied().collect();
        self.leaving = actual.difference(wanted).copied().collect();
        let comparison = Comparison::new("nodes", format_nodes(wanted), format_nodes(&actual));
        self.comparisons.push(comparison);
    }

    fn compare_replicas(&mut self, topology: &Topology) {
        let replicas = usize::from(topology.settings.replicas);
        let counts = || topology.shards.iter().map(|placement| placement.voters.len());
        let lacks_voters = topology.metadata.voters.len() < replicas.min(MIN_METADATA_VOTERS);
        let is_resizing =
            |shard: &&Placement| shard.voters.len() != replicas || shard.target.len() != replicas;
        self.resizing_groups =
            topology.shards.iter().filter(is_resizing).count() + usize::from(lacks_voters);
        let (min, max) = (counts().min().unwrap_or(replicas), counts().max().unwrap_or(replicas));
        let actual = if min == max { min.to_string() } else { format!("{min} to {max}") };
        self.comparisons.push(Comparison::new("replicas", replicas.to_string(), actual));
    }

    fn compare_zones(&mut self, topology: &Topology, wanted: &BTreeSet<NodeNumber>) {
        let members = topology.members.iter();
        let hosts: Vec<_> =
            members.filter(|member| member.admitted && wanted.contains(&member.id.0)).collect();
        let can_improve = |placement: &Placement| {
            let mut counts = BTreeMap::<&str, usize>::new();
            for voter in placement.voters.iter().filter_map(|voter| topology.member(voter.node)) {
                *counts.entry(&voter.zone).or_default() += 1;
            }
            let fullest = counts.values().copied().max().unwrap_or(0);
            let mut others = hosts.iter().filter(|member| !placement.is_voter(member.id));
            others.any(|member| counts.get(member.zone.as_str()).unwrap_or(&0) + 1 < fullest)
        };
        let groups = topology.placements().count();
        self.unspread_groups = topology.placements().filter(|(_, it)| can_improve(it)).count();
        let text = |count: usize| format!("{count} of {groups} groups spread");
        let actual = text(groups - self.unspread_groups);
        self.comparisons.push(Comparison::new("zones", text(groups), actual));
    }

    fn compare_leader_zones(&mut self, topology: &Topology, wanted: &BTreeSet<NodeNumber>) {
        let has_host = |zone: &&str| {
            let mut members = topology.members.iter();
            members.any(|it| it.zone == *zone && it.admitted && wanted.contains(&it.id.0))
        };
        let (zones, empty): (Vec<_>, Vec<_>) =
            topology.leader_zones().iter().map(String::as_str).partition(has_host);
        self.empty_leader_zones = empty.into_iter().map(str::to_owned).collect();
        let groups = topology.placements().count();
        let is_honored = |placement| leader_zones::is_honored(topology, placement, &zones);
        let ordered = topology.placements().filter(|(_, it)| is_honored(it)).count();
        self.unordered_groups = groups - ordered;
        let actual = match self.unordered_groups {
            0 => format_zones(&zones),
            _ => format!("{} in {ordered} of {groups} groups", format_zones(&zones)),
        };
        let desired = format_zones(topology.leader_zones());
        self.comparisons.push(Comparison::new("leader-zones", desired, actual));
    }
}
