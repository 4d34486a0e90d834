//! Applies a desired state, and explains why the cluster has not reached it yet.

use heliograph_cluster_api::admin::{
    AdminError, Alarm, AlarmKind, ApplyReport, DesiredState, DesiredStatus, NodeNumber, NodeState,
    NodeStatus, RaftGroupStatus, ScopeError, format_nodes,
};
use heliograph_transport::NodeId;
use tokio::time::{Instant, timeout_at};

use super::{
    client::AdminClient,
    execute::{check_not_diverged, propose},
};
use crate::{
    control::coordination::metadata_client::MetadataClient,
    metadata::{
        MetadataCommand,
        desired::{self, Convergence},
        member::{ClusterMember, MemberState},
        topology::Topology,
    },
};

/// Validates `state` and, unless `dry_run` is set, stores it in the metadata group.
pub(super) async fn apply(
    client: &AdminClient,
    metadata: &MetadataClient,
    state: DesiredState,
    dry_run: bool,
    deadline: Instant,
) -> Result<ApplyReport, AdminError> {
    let membership = &client.membership;
    let topology = membership.topology().ok_or(AdminError::NotBootstrapped)?;
    state.validate().map_err(AdminError::DesiredState)?;
    let mut changed = Topology::clone(&topology);
    desired::apply(&mut changed, &state).map_err(AdminError::DesiredState)?;
    check_removed_nodes(client, &topology, &changed, deadline).await?;
    // A setting also changes if `state` no longer lists it.
    let effect = DesiredState { settings: Some(changed.settings.all()), ..state.clone() };
    // The node list of a scope is only a part of the cluster's list.
    let effect = DesiredState { nodes: changed.extensions.desired.nodes.clone(), ..effect };
    let mut changes = effect.changes_from(&desired::current_state(&topology));
    let scopes = changed.extensions.scopes.compare(&topology.extensions.scopes);
    changes.extend(scopes.into_iter().filter(|change| !change.is_equal()));
    if dry_run {
        return Ok(ApplyReport { changes, stored: false, topology_version: topology.version });
    }
    // Propose even if nothing seems to change, because the local topology may be outdated.
    propose(metadata, &MetadataCommand::Apply(Box::new(state.clone())), deadline).await?;
    let mut updates = membership.topology.subscribe();
    let applied = updates.wait_for(|it| it.as_ref().is_some_and(|it| is_in_force(it, &state)));
    if !matches!(timeout_at(deadline, applied).await, Ok(Ok(_))) {
        return Err(AdminError::OutcomeUnknown);
    }
    let topology_version = membership.topology().map_or(0, |topology| topology.version);
    Ok(ApplyReport { changes, stored: true, topology_version })
}

/// Fails if `changed` removes the range of a node that is running and has not been drained. The
/// removal is permanent, and an operator could name the wrong region during an outage.
async fn check_removed_nodes(
    client: &AdminClient,
    topology: &Topology,
    changed: &Topology,
    deadline: Instant,
) -> Result<(), AdminError> {
    let is_removed =
        |it: &Topology, node: NodeId| it.extensions.scopes.removed_range(node.0).is_some();
    for &ClusterMember { id, state, .. } in &topology.members {
        if is_removed(changed, id) && !is_removed(topology, id) && client.membership.is_live(id) {
            if !matches!(state, MemberState::Draining | MemberState::Leaving) {
                return Err(AdminError::DesiredState(ScopeError::RemovesRunningNode(id.0).into()));
            }
            check_not_diverged(client, id, deadline).await?;
        }
    }
    Ok(())
}

/// Returns `true` if applying `state` again would change nothing.
fn is_in_force(topology: &Topology, state: &DesiredState) -> bool {
    let mut applied = topology.clone();
    desired::apply(&mut applied, state).is_ok() && applied == *topology
}

/// Returns the progress toward the desired state, or `None` if no desired state was applied.
pub(super) fn desired_status(
    topology: &Topology,
    nodes: &[NodeStatus],
    groups: &[RaftGroupStatus],
    alarms: &[Alarm],
) -> Option<DesiredStatus> {
    let convergence = Convergence::of(topology)?;
    let mut waiting = Vec::new();
    if !convergence.joining.is_empty() {
        waiting.push(format!("{} must start and join", name_nodes(&convergence.joining)));
    }
    waiting.extend(convergence.empty_leader_zones.iter().map(|zone| {
        format!("leader zone {zone:?} has no node: add a node there, or correct `leader-zones`")
    }));
    if convergence.needs_moves() {
        waiting.extend(blockers(topology, nodes, groups));
        let has_saved_copy = |alarm: &&Alarm| {
            alarm.kind == AlarmKind::ReplicaDiverged && convergence.leaving.contains(&alarm.node)
        };
        waiting.extend(alarms.iter().filter(has_saved_copy).map(|Alarm { node, .. }| {
            format!("node {node} has messages to recover: run `heliograph cluster salvage {node}`")
        }));
        waiting.dedup();
        waiting.extend(remaining_moves(topology, &convergence));
    }
    Some(DesiredStatus {
        state: topology.extensions.desired.clone(),
        owner: topology.extensions.scopes.owner().map(str::to_owned),
        converged: convergence.is_converged(),
        comparisons: convergence.comparisons,
        joining: convergence.joining,
        leaving: convergence.leaving,
        waiting,
    })
}

/// Describes the problems that keep replicas from moving.
fn blockers(topology: &Topology, nodes: &[NodeStatus], groups: &[RaftGroupStatus]) -> Vec<String> {
    let is_staying = |node: &&NodeStatus| {
        topology.wants_node(NodeId(node.id)) != Some(false)
            && !matches!(node.state, NodeState::Invited | NodeState::Leaving)
    };
    let unready = nodes.iter().filter(is_staying).filter_map(|node| {
        Some(format!("node {} is not ready: {}", node.id, node.reason.as_ref()?))
    });
    let mut blockers = Vec::from_iter(unready);
    let (unwanted, replicas) = (desired::nodes_to_evacuate(topology), topology.settings.replicas);
    let available = nodes.iter().filter(is_staying).filter(|node| node.ready).count();
    if !unwanted.is_empty() && available < usize::from(replicas) {
        blockers.push(format!(
            "no node starts to leave until enough desired nodes are ready ({available} of \
             {replicas})"
        ));
    }
    let at_risk = groups.iter().find(|group| group.healthy().count() * 2 <= group.voters.len());
    blockers.extend(at_risk.and_then(|group| {
        let replica = group.unhealthy.first()?;
        let (name, node, reason) = (&group.name, replica.node, &replica.reason);
        Some(format!("{name} has no healthy majority: on node {node}, {reason}"))
    }));
    blockers
}

/// Describes the work that the placement controller has yet to do.
fn remaining_moves(topology: &Topology, convergence: &Convergence) -> Vec<String> {
    let count = |count: usize, noun: &str| match count {
        1 => format!("1 {noun}"),
        _ => format!("{count} {noun}s"),
    };
    let mut lines = Vec::new();
    if !convergence.leaving.is_empty() {
        let voters = topology.placements().flat_map(|(_, placement)| &placement.voters);
        let hosted = voters.filter(|voter| convergence.leaving.contains(&voter.node.0)).count();
        let (nodes, hosted) = (name_nodes(&convergence.leaving), count(hosted, "replica"));
        lines.push(format!("{nodes} must leave ({hosted} left to move)"));
    }
    for (groups, goal) in [
        (convergence.resizing_groups, "reach the desired number of replicas"),
        (convergence.unspread_groups, "be spread over the zones"),
        (convergence.unordered_groups, "follow the leader zones"),
    ] {
        lines.extend((groups > 0).then(|| format!("{} must {goal}", count(groups, "group"))));
    }
    lines
}

pub(super) fn name_nodes(nodes: &[NodeNumber]) -> String {
    format!("{} {}", if nodes.len() == 1 { "node" } else { "nodes" }, format_nodes(nodes))
}
