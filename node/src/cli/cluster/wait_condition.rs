//! Determines from the cluster status whether an operation that `--wait` waits for, such as
//! removing a node, has finished. This module performs no I/O.

use heliograph_cluster_api::admin::{
    AlarmKind, ClusterStatus, Liveness, MoveStatus, NodeNumber, NodeState, NodeStatus,
    RaftGroupStatus,
};

/// The cluster state that a command waits for when it is run with `--wait`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WaitCondition {
    /// The given node has been taken out of service (drained), and its Raft groups remain available
    /// if it stops.
    SafeToStop(NodeNumber),
    /// The given node serves requests again, and all voting replicas of every Raft group are
    /// healthy.
    FullyReplicated(NodeNumber),
    /// The given node serves requests and may become a Raft leader.
    Active(NodeNumber),
    /// The given node has been removed from the cluster.
    Removed(NodeNumber),
    /// The cluster is not moving any replica to another node, and has no such move planned.
    Balanced,
    /// A split has finished or was canceled. `after_version` is the version of the cluster's
    /// metadata from before the split began.
    SplitEnded { shard: u16, after_version: u64 },
}

/// The amount of work that the cluster must still do before a [`WaitCondition`] is met. It is shown
/// in the progress bar.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct RemainingWork {
    /// Number of things, such as Raft groups or replicas, that a command with `--wait` is still
    /// waiting for. Zero means that the command can finish.
    pub(super) count: u64,
    /// The word with which the progress bar of `--wait` labels its count, such as "groups" or
    /// "replicas".
    pub(super) unit: &'static str,
}

impl WaitCondition {
    /// Returns how many Raft groups, replicas, nodes or replica moves a command with `--wait` must
    /// still wait for.
    pub(super) fn remaining_work(self, status: &ClusterStatus) -> RemainingWork {
        let find = |id: NodeNumber| status.nodes.iter().find(|node| node.id == id);
        let (count, unit) = match self {
            Self::SafeToStop(id) => {
                let is_still_active = find(id).is_some_and(is_active);
                let is_led_by_other =
                    |group: &RaftGroupStatus| group.leader.is_some_and(|leader| leader != id);
                let stays_available = |group: &RaftGroupStatus| {
                    is_led_by_other(group) && group.has_majority_without(id, &status.nodes)
                };
                let is_blocking =
                    |group: &&RaftGroupStatus| !stays_available(group) && !group.always_needs(id);
                let blocking = status.groups.iter().filter(is_blocking).count();
                let is_blocked = is_still_active || restart_blocker(status, id).is_some();
                (u64::from(is_blocked) + blocking as u64, "groups")
            }
            Self::Active(id) => (u64::from(!find(id).is_some_and(is_serving)), "node"),
            Self::FullyReplicated(id) => {
                let is_down = !find(id).is_some_and(is_serving);
                let lacking = status.groups.iter().filter(|it| !is_fully_replicated(status, it));
                (u64::from(is_down) + lacking.count() as u64, "groups")
            }
            // `status.progress` is `None` while the metadata group, which plans replica moves, has
            // no leader. Count that as one remaining move, so that the wait continues.
            Self::Balanced => {
                let count =
                    status.progress.map_or(1, |progress| progress.in_progress + progress.remaining);
                (count.into(), "moves")
            }
            Self::SplitEnded { shard, after_version } => {
                let is_splitting = status.split.is_some_and(|split| split.shard == shard);
                (u64::from(is_splitting || status.topology_version <= after_version), "split")
            }
            Self::Removed(id) => {
                let replica_count =
                    status.groups.iter().filter(|group| has_replica_on(group, id)).count() as u64;
                (find(id).map_or(0, |_| replica_count + 1), "replicas")
            }
        };
        RemainingWork { count, unit }
    }

    /// Returns the message that a command with `--wait` prints when the cluster has reached the
    /// awaited state.
    pub(super) fn success_message(self, status: &ClusterStatus) -> String {
        match self {
            Self::SafeToStop(id) => {
                let unavailable =
                    status.groups.iter().filter(|group| group.always_needs(id)).count();
                match unavailable {
                    0 => format!("node {id} leads no groups and can be stopped safely"),
                    _ => format!(
                        "node {id} can be stopped, but {unavailable} groups have too few other \
                         replicas and will be unavailable until it restarts"
                    ),
                }
            }
            Self::Active(id) => format!("node {id} is serving and can lead groups again"),
            Self::FullyReplicated(id) => {
                format!("node {id} has rejoined, and every group has all its replicas")
            }
            Self::Removed(id) => format!("node {id} was removed from the cluster"),
            Self::SplitEnded { shard, .. } => {
                let shards = status.groups.len().saturating_sub(1);
                format!("shard {shard} was split, and the cluster has {shards} shards")
            }
            Self::Balanced => "replicas and leaders are balanced".to_owned(),
        }
    }

    /// Returns a message that explains why the cluster cannot reach the awaited state at the
    /// moment. Returns `None` if no reason is known.
    pub(super) fn blocker(self, status: &ClusterStatus) -> Option<String> {
        match self {
            Self::SafeToStop(id) => {
                restart_blocker(status, id).or_else(|| stop_blocker(status, id))
            }
            Self::Removed(id) => removal_blocker(status, id),
            Self::FullyReplicated(_)
            | Self::Active(_)
            | Self::Balanced
            | Self::SplitEnded { .. } => None,
        }
    }

    /// If the command is waiting for the removal of a node, returns the id of that node.
    pub(super) fn leaving_node(self) -> Option<NodeNumber> {
        if let Self::Removed(id) = self { Some(id) } else { None }
    }

    /// If this condition waits for the removal of a node, returns that node once it is ready to be
    /// removed: it has no replicas left, but is still a cluster member.
    pub(super) fn removable_node(self, status: &ClusterStatus) -> Option<NodeNumber> {
        let id = self.leaving_node()?;
        let is_member = status.nodes.iter().any(|node| node.id == id);
        (is_member && !status.groups.iter().any(|group| has_replica_on(group, id))).then_some(id)
    }
}

/// Returns a message that explains why the replicas of node `id`, which is being removed, cannot
/// move to other nodes. The message also says what the operator can do. Returns `None` if the
/// removal is making progress.
pub(super) fn removal_blocker(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let node = status.nodes.iter().find(|node| node.id == id)?;
    let is_live = |id| status.nodes.iter().any(|n| n.id == id && n.liveness == Liveness::Live);
    let can_progress =
        |replica_move: &MoveStatus| replica_move.adding.iter().all(|replica| is_live(replica.node));
    // Replica moves that are planned but not running yet do not mean that the removal is blocked.
    // The cluster starts them at its next periodic check.
    let move_is_imminent =
        status.moves.is_empty() && status.progress.is_some_and(|progress| progress.remaining > 0);
    let is_waiting = node.state == NodeState::Leaving && node.replica_count > 0;
    if is_waiting && let Some(reason) = unhealthy_majority_blocker(status, id) {
        return Some(reason);
    }
    if !is_waiting || move_is_imminent || status.moves.iter().any(can_progress) {
        return None;
    }
    let is_staying =
        |node: &&NodeStatus| !matches!(node.state, NodeState::Leaving | NodeState::Invited);
    let staying: Vec<_> = status.nodes.iter().filter(is_staying).collect();
    let hosted = status.groups.iter().filter(|group| has_replica_on(group, id));
    // The metadata group has five voters only while five nodes stay.
    let needs = |group: &RaftGroupStatus| match group.id {
        0 => group.configured_voters,
        _ => group.target.len(),
    };
    let required = hosted.map(needs).max()?;
    let find_staying = |predicate: fn(&NodeStatus) -> bool| {
        staying.iter().find(|node| predicate(node)).map(|n| n.id)
    };
    let reason = if staying.len() < required {
        "too few other nodes can take its replicas; add a node, lower `replicas`, or cancel the removal \
         with `heliograph cluster undrain`"
            .into()
    } else if let Some(unreachable) = find_staying(|node| node.liveness != Liveness::Live) {
        format!(
            "waiting for node {unreachable}, which is unreachable; start that node or add \
             another"
        )
    } else if let Some(drained) = find_staying(|node| !is_active(node)) {
        format!("waiting for node {drained}, which is drained; restart or undrain that node")
    } else if let Some(unready) = find_staying(|node| !node.ready) {
        format!("waiting for node {unready}, which is not ready")
    } else if status.moves.is_empty() && status.progress.is_some() {
        "no other node can take its replicas; check the free disk space on the other nodes".into()
    } else {
        return None;
    };
    Some(format!("node {id} cannot leave: {reason}"))
}

fn is_active(node: &NodeStatus) -> bool {
    node.state == NodeState::Active
}

/// Returns the text of the alarm with which node `id` reports that it could not start again.
fn restart_blocker(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let mut alarms = status.alarms.iter().filter(|alarm| alarm.kind == AlarmKind::CannotRestart);
    alarms.find(|alarm| alarm.node == id).map(|alarm| alarm.detail.clone())
}

/// Returns a message that names a Raft group that would lose its majority if node `id` stopped.
/// Returns `None` if the node only has to transfer its leaderships before it can stop.
fn stop_blocker(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let is_at_risk = |group: &&RaftGroupStatus| {
        !group.has_majority_without(id, &status.nodes) && !group.always_needs(id)
    };
    let group = status.groups.iter().find(is_at_risk)?;
    let mut others = group.voters.iter().map(|voter| voter.node).filter(|node| *node != id);
    let may_stop = |id| status.nodes.iter().any(|it| it.id == id && it.state.may_stop());
    let cause = if let Some(replica) = group.unhealthy.iter().find(|replica| replica.node != id) {
        format!("On node {}, {}.", replica.node, replica.reason)
    } else if let Some(node) = others.find(|node| may_stop(*node)) {
        format!("Node {node} is also drained or leaving. Wait for it, or undrain it.")
    } else {
        "The group has too few voters.".to_owned()
    };
    let name = &group.name;
    Some(format!("node {id} cannot be stopped yet: {name} would have no healthy majority. {cause}"))
}

/// Returns a message if node `id` cannot leave the cluster because one of its Raft groups would
/// have no healthy majority. The message names an unhealthy replica of that group.
fn unhealthy_majority_blocker(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let mut hosted = status.groups.iter().filter(|group| group.healthy().any(|node| node == id));
    let group = hosted.find(|group| group.unhealthy.len() * 2 >= group.target.len())?;
    let replica = group.unhealthy.first()?;
    Some(format!(
        "node {id} cannot leave: {} would have no healthy majority. On node {}, {}.",
        group.name, replica.node, replica.reason
    ))
}

fn is_serving(node: &NodeStatus) -> bool {
    node.liveness == Liveness::Live && node.ready && is_active(node)
}

fn is_fully_replicated(status: &ClusterStatus, group: &RaftGroupStatus) -> bool {
    let is_moving = status.moves.iter().any(|replica_move| replica_move.group == group.id);
    group.leader.is_some() && group.healthy().count() == group.voters.len() && !is_moving
}

fn has_replica_on(group: &RaftGroupStatus, id: NodeNumber) -> bool {
    group.target.iter().chain(&group.voters).any(|replica| replica.node == id)
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::admin::{ReplicaStatus, UnhealthyReplica};
    use serde_json::json;

    use super::*;

    /// Returns the status of a test cluster with three reachable nodes. Node 1 is the Raft leader,
    /// and node 2 has been drained for a restart.
    fn drained_status(unhealthy: &[NodeNumber]) -> ClusterStatus {
        let node = |id: u16| {
            json!({"id": id, "address": "", "zone": "", "liveness": "live", "ready": true,
                "state": if id == 2 { "restarting" } else { "active" }, "leads": 0, "holds": 1})
        };
        let held = [1, 2, 3].map(|node| json!({"node": node, "incarnation": 0}));
        let reason = "the disk is stalled";
        let unhealthy: Vec<_> = unhealthy
            .iter()
            .map(|&node| UnhealthyReplica { node, reason: reason.into() })
            .collect();
        let group = json!({"id": 1, "name": "shard 0", "leader": 1, "term": 1, "target": held,
            "held": held, "learners": [], "live": [1, 2, 3], "unhealthy": unhealthy,
            "configured_voters": 3});
        let nodes = [1, 2, 3].map(node);
        let status = json!({"cluster_id": "", "topology_version": 1, "answered_by": 1,
            "health": "degraded", "nodes": nodes, "groups": [group], "moves": []});
        serde_json::from_value(status).unwrap()
    }

    fn assert_drain_waits(status: &ClusterStatus, cause: &str) {
        assert_eq!(WaitCondition::SafeToStop(2).remaining_work(status).count, 1);
        let blocker = WaitCondition::SafeToStop(2).blocker(status).unwrap();
        assert!(blocker.contains(cause), "{blocker}");
    }

    #[test]
    fn drain_waits_while_another_voter_is_unhealthy() {
        assert_drain_waits(&drained_status(&[3]), "On node 3, the disk is stalled.");
        for status in [drained_status(&[]), drained_status(&[2])] {
            assert_eq!(WaitCondition::SafeToStop(2).remaining_work(&status).count, 0);
            assert_eq!(WaitCondition::SafeToStop(2).blocker(&status), None);
        }
    }

    #[test]
    fn one_of_five_metadata_voters_needs_no_new_node_to_leave() {
        let mut status = drained_status(&[]);
        status.nodes[1].state = NodeState::Leaving;
        let mut metadata = RaftGroupStatus { id: 0, ..status.groups[0].clone() };
        for id in [4, 5] {
            status.nodes.push(NodeStatus { id, ..status.nodes[0].clone() });
            metadata.target.push(ReplicaStatus { node: id, incarnation: 0 });
        }
        status.groups.insert(0, metadata);
        assert_eq!(removal_blocker(&status, 2), None);
        status.nodes.truncate(3);
        assert!(removal_blocker(&status, 2).unwrap().contains("too few other nodes"));
    }

    #[test]
    fn drain_waits_while_the_node_cannot_restart() {
        let mut status = drained_status(&[2]);
        let alarm = json!({"node": 2, "kind": "cannot-restart", "detail": "Do not stop it."});
        status.alarms.push(serde_json::from_value(alarm).unwrap());
        assert_drain_waits(&status, "Do not stop it.");
    }

    #[test]
    fn drain_waits_while_another_voter_is_drained_or_leaving() {
        for state in [NodeState::Restarting, NodeState::Draining, NodeState::Leaving] {
            let mut status = drained_status(&[]);
            status.nodes[2].state = state;
            assert_drain_waits(&status, "Node 3 is also drained or leaving.");
        }
    }

    #[test]
    fn drain_waits_for_missing_voters_unless_none_are_configured() {
        let mut status = drained_status(&[]);
        status.groups[0].voters.pop();
        status.groups[0].live.pop();
        assert_drain_waits(&status, "too few voters");
        status.groups[0].configured_voters = 1;
        assert_eq!(WaitCondition::SafeToStop(2).remaining_work(&status).count, 0);
    }

    #[test]
    fn removal_blocker_names_unhealthy_replica() {
        let mut status = drained_status(&[1, 3]);
        status.nodes[1].state = NodeState::Leaving;
        let blocker = WaitCondition::Removed(2).blocker(&status).unwrap();
        assert!(blocker.contains("no healthy majority. On node 1, the disk is stalled."));
    }
}
