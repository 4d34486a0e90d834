//! The placement controller's part in reaching the desired state.
//!
//! The planner already follows the replica count and the zones. This module decides when unwanted
//! members start to leave and when they are removed, and reports the progress in metrics.

use std::{collections::BTreeMap, time::Duration};

use heliograph_transport::NodeId;
use tokio::time::{Instant, timeout};

use crate::{
    control::admin::VoterCheck,
    metadata::{
        MetadataCommand, MetadataOutcome,
        desired::{self, Convergence},
        topology::Topology,
    },
    placement::{ClusterView, MoveReason, PlacementStatus, PlacementStep},
    replication::raft::{EntryResponse, RaftGroup},
    telemetry::metrics,
};

/// Time between a node's last replica move and its removal. The node needs its peers during this
/// time, to redirect its clients and to delete its replicas.
const REMOVAL_DELAY: Duration = Duration::from_secs(3);
/// Timeout for one metadata command. After a timeout, the controller tries again on its next run.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
/// The smallest number of voters that tolerates a failure.
const FAULT_TOLERANT_VOTERS: usize = 3;

/// Decommissions and removes the members that the desired state does not list.
#[derive(Default)]
pub(super) struct Decommissioner {
    /// The members that could be removed, each with the time since which that is so.
    removable_since: BTreeMap<NodeId, Instant>,
}

impl Decommissioner {
    /// Takes the next step for each unwanted member. Returns `true` if `topology` is now outdated.
    pub(super) async fn run_once(
        &mut self,
        metadata: &RaftGroup,
        voter_check: &VoterCheck,
        topology: &Topology,
        view: &ClusterView,
    ) -> bool {
        // A leaving node serves no clients. If the nodes that stay cannot take over its replicas,
        // the node is more useful in service.
        let nodes = desired::nodes_to_evacuate(topology);
        if !nodes.is_empty()
            && count_available(topology, view) >= usize::from(topology.settings.replicas)
        {
            let ids = Vec::from_iter(nodes.iter().map(|node| node.0));
            tracing::info!(nodes = ?ids, "decommissioning nodes that are not in the desired state");
            return propose(metadata, &MetadataCommand::StartLeaving { nodes }).await;
        }
        let mut has_changed = false;
        for node in self.due_for_removal(topology, Instant::now()) {
            // A demoted leader of the metadata group must hand over its leadership first.
            if metadata.current_leadership().leader == Some(node)
                || voter_check.has_messages_to_salvage(node).await
            {
                continue;
            }
            if !propose(metadata, &MetadataCommand::FinishLeaving { node }).await {
                break;
            }
            tracing::info!(node = node.0, "removed a decommissioned node from the cluster");
            has_changed = true;
        }
        has_changed
    }

    fn due_for_removal(&mut self, topology: &Topology, now: Instant) -> Vec<NodeId> {
        let members = topology.members.iter().map(|member| member.id);
        let removable = members.filter(|node| desired::is_removable(topology, *node));
        let since = |node| (node, self.removable_since.get(&node).copied().unwrap_or(now));
        self.removable_since = removable.map(since).collect();
        let due = self.removable_since.iter().filter(|(_, since)| **since + REMOVAL_DELAY <= now);
        due.map(|(node, _)| *node).collect()
    }
}

async fn propose(metadata: &RaftGroup, command: &MetadataCommand) -> bool {
    let result = timeout(WRITE_TIMEOUT, metadata.propose(command.encode())).await;
    matches!(result, Ok(Ok(EntryResponse::Meta(MetadataOutcome::Done))))
}

/// Returns the number of wanted nodes that can receive replicas now.
fn count_available(topology: &Topology, view: &ClusterView) -> usize {
    let available = view.nodes.iter().filter(|node| node.status == PlacementStatus::Available);
    available.filter(|node| topology.wants_node(node.id) == Some(true)).count()
}

/// Returns `true` while a growing cluster has too few nodes to give a group three voters.
///
/// A group with two voters stops if either node fails, which is worse than depending on one node.
pub(super) fn awaits_third_node(topology: &Topology, view: &ClusterView) -> bool {
    let wanted = topology.extensions.desired.nodes.as_ref();
    wanted.is_some_and(|nodes| nodes.len() >= FAULT_TOLERANT_VOTERS)
        && count_available(topology, view) < FAULT_TOLERANT_VOTERS
}

/// Returns `true` if the step grows a group from one voter to two.
pub(super) fn adds_second_voter(step: &PlacementStep) -> bool {
    step.reason == MoveReason::Grow && step.target.len() == 2
}

/// Publishes the difference between the desired and the actual state. Without a topology, which
/// means that this node is not the metadata leader, all values are 0.
pub(super) fn publish_metrics(topology: Option<&Topology>) {
    let convergence = topology.and_then(Convergence::of).unwrap_or_default();
    let comparisons = convergence.comparisons.iter();
    let overridden = comparisons.filter(|it| it.is_setting() && !it.is_equal()).count();
    for (kind, count) in [
        ("joining-nodes", convergence.joining.len()),
        ("leaving-nodes", convergence.leaving.len()),
        ("replicas", convergence.resizing_groups),
        ("zones", convergence.unspread_groups),
        ("leader-zones", convergence.unordered_groups + convergence.empty_leader_zones.len()),
        ("settings", overridden),
    ] {
        ::metrics::gauge!(metrics::DESIRED_STATE_DIFFERENCES, "kind" => kind).set(count as f64);
    }
    let desired = topology.and_then(|topology| topology.extensions.desired.nodes.as_ref());
    ::metrics::gauge!(metrics::DESIRED_NODES).set(desired.map_or(0, |nodes| nodes.len()) as f64);
    let members = topology.iter().flat_map(|topology| &topology.members);
    ::metrics::gauge!(metrics::MEMBER_NODES).set(members.filter(|it| it.admitted).count() as f64);
}
