//! When a change is done, as status tells it. Pure.

use heliograph_contracts::admin::{
    ClusterStatus, GroupStatus, Liveness, MoveStatus, NodeNumber, NodeState, NodeStatus,
};

/// What is waited for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Goal {
    /// The node can be stopped and nobody notices: it is drained, and its groups go on without it.
    MayStop(NodeNumber),
    /// The node is back and every group has all its voters.
    Whole(NodeNumber),
    /// The node serves and may lead again.
    Active(NodeNumber),
    /// The cluster has forgotten the node.
    Forgotten(NodeNumber),
    /// Every replica is where it should be.
    Balanced,
}

/// How far a goal is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Distance {
    /// How many steps (leaderships, replicas) are left; zero when it is reached.
    pub(super) left: u64,
    /// What the steps are.
    pub(super) what: &'static str,
}

impl Goal {
    /// How far it is.
    pub(super) fn distance(self, status: &ClusterStatus) -> Distance {
        let find = |id: NodeNumber| status.nodes.iter().find(|node| node.id == id);
        let (left, what) = match self {
            Self::MayStop(id) => {
                let is_undrained = find(id).is_some_and(is_active);
                let is_led_by_other =
                    |group: &GroupStatus| group.leader.is_some_and(|leader| leader != id);
                let goes_on = |group: &GroupStatus| {
                    is_led_by_other(group) && has_majority_without(status, group, id)
                };
                let waits = |group: &&GroupStatus| !goes_on(group) && !stands_still(group, id);
                let waiting = status.groups.iter().filter(waits).count();
                (u64::from(is_undrained) + waiting as u64, "groups")
            }
            Self::Active(id) => (u64::from(!find(id).is_some_and(is_back)), "node"),
            Self::Whole(id) => {
                let is_away = !find(id).is_some_and(is_back);
                let lacking = status.groups.iter().filter(|group| !is_whole(status, group)).count();
                (u64::from(is_away) + lacking as u64, "groups")
            }
            // Where nobody decides now, somebody soon does.
            Self::Balanced => {
                let left =
                    status.progress.map_or(1, |progress| progress.under_way + progress.to_do);
                (left.into(), "moves")
            }
            Self::Forgotten(id) => {
                let held = status.groups.iter().filter(|group| is_on(group, id)).count() as u64;
                (find(id).map_or(0, |_| held + 1), "replicas")
            }
        };
        Distance { left, what }
    }

    /// What is true once it is reached.
    pub(super) fn reached(self, status: &ClusterStatus) -> String {
        match self {
            Self::MayStop(id) => {
                let still = status.groups.iter().filter(|group| stands_still(group, id)).count();
                match still {
                    0 => format!("node {id} leads nothing and can be stopped: nobody waits for it"),
                    _ => format!(
                        "node {id} can be stopped, but {still} groups have too few other \
                         replicas and stand still until it is back"
                    ),
                }
            }
            Self::Active(id) => format!("node {id} serves and may lead"),
            Self::Whole(id) => format!("node {id} is back, every group has all its replicas"),
            Self::Forgotten(id) => format!("the cluster has forgotten node {id}"),
            Self::Balanced => "replicas and leaderships are where they should be".to_owned(),
        }
    }

    /// Explains why the goal cannot be reached at the moment, if the reason is known.
    pub(super) fn obstacle(self, status: &ClusterStatus) -> Option<String> {
        match self {
            Self::MayStop(id) => stop_obstacle(status, id),
            Self::Forgotten(id) => obstacle(status, id),
            Self::Whole(_) | Self::Active(_) | Self::Balanced => None,
        }
    }

    /// The node that is to leave.
    pub(super) fn leaver(self) -> Option<NodeNumber> {
        if let Self::Forgotten(id) = self { Some(id) } else { None }
    }

    /// The node that still waits to be forgotten although it holds nothing any more.
    pub(super) fn to_forget(self, status: &ClusterStatus) -> Option<NodeNumber> {
        let id = self.leaver()?;
        let is_known = status.nodes.iter().any(|node| node.id == id);
        (is_known && !status.groups.iter().any(|group| is_on(group, id))).then_some(id)
    }
}

/// Why a node that is leaving gets rid of no replica, and what to do; none while it does.
pub(super) fn obstacle(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let node = status.nodes.iter().find(|node| node.id == id)?;
    let is_live = |id| status.nodes.iter().any(|n| n.id == id && n.liveness == Liveness::Live);
    let goes_on = |moving: &MoveStatus| moving.adding.iter().all(|replica| is_live(replica.node));
    // What is to do without being under way begins with the next look.
    let begins = status.moves.is_empty() && status.progress.is_some_and(|left| left.to_do > 0);
    let is_waiting = node.state == NodeState::Leaving && node.holds > 0;
    if is_waiting && let Some(why) = unhealthy_majority(status, id) {
        return Some(why);
    }
    if !is_waiting || begins || status.moves.iter().any(goes_on) {
        return None;
    }
    let stays = |node: &&NodeStatus| !matches!(node.state, NodeState::Leaving | NodeState::Invited);
    let staying: Vec<_> = status.nodes.iter().filter(stays).collect();
    let own = status.groups.iter().filter(|group| is_on(group, id));
    let needed = own.map(|group| group.target.len()).max()?;
    let first = |is: fn(&NodeStatus) -> bool| staying.iter().find(|node| is(node)).map(|n| n.id);
    let why = if staying.len() < needed {
        "too few other nodes could take its replicas; add one with `heliograph cluster join`".into()
    } else if let Some(away) = first(|node| node.liveness != Liveness::Live) {
        format!("it waits for node {away}, which does not answer; start that, or add another")
    } else if let Some(drained) = first(|node| !is_active(node)) {
        format!("it waits for node {drained}, which is drained; restart or undrain that")
    } else if let Some(unready) = first(|node| !node.ready) {
        format!("it waits for node {unready}, which is not ready")
    } else if status.moves.is_empty() && status.progress.is_some() {
        "no other node takes its replicas; see whether their disks have room".into()
    } else {
        return None;
    };
    Some(format!("node {id} cannot leave: {why}"))
}

fn is_active(node: &NodeStatus) -> bool {
    node.state == NodeState::Active
}

/// Returns whether a node was drained for a restart, and may therefore stop at any moment.
fn is_restarting(status: &ClusterStatus, id: NodeNumber) -> bool {
    status.nodes.iter().any(|node| node.id == id && node.state == NodeState::Restarting)
}

/// Returns whether the group keeps a healthy majority when the node `id` stops.
fn has_majority_without(status: &ClusterStatus, group: &GroupStatus, id: NodeNumber) -> bool {
    let others = group.healthy().filter(|node| *node != id && !is_restarting(status, *node));
    others.count() > group.held.len() / 2
}

/// Returns whether the group is configured with too few voters to ever run without `id`.
fn stands_still(group: &GroupStatus, id: NodeNumber) -> bool {
    group.held.len().max(group.configured_voters) <= 2
        && group.held.iter().any(|replica| replica.node == id)
}

/// Explains why the node `id` cannot be stopped. Returns `None` if only leaderships have to move.
fn stop_obstacle(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let is_at_risk =
        |group: &&GroupStatus| !has_majority_without(status, group, id) && !stands_still(group, id);
    let group = status.groups.iter().find(is_at_risk)?;
    let mut others = group.held.iter().map(|voter| voter.node).filter(|node| *node != id);
    let cause = if let Some(replica) = group.unhealthy.iter().find(|one| one.node != id) {
        format!("On node {}, {}.", replica.node, replica.reason)
    } else if let Some(node) = others.find(|node| is_restarting(status, *node)) {
        format!("Node {node} is also drained. Restart or undrain that node first.")
    } else {
        "The group has too few voters.".to_owned()
    };
    let name = &group.name;
    Some(format!("node {id} cannot be stopped yet: {name} would have no healthy majority. {cause}"))
}

/// Explains which unhealthy replicas keep the node `id` from handing over one of its own.
fn unhealthy_majority(status: &ClusterStatus, id: NodeNumber) -> Option<String> {
    let mut own = status.groups.iter().filter(|group| group.healthy().any(|node| node == id));
    let group = own.find(|group| group.unhealthy.len() * 2 >= group.target.len())?;
    let replica = group.unhealthy.first()?;
    Some(format!(
        "node {id} cannot leave: {} would have no healthy majority. On node {}, {}.",
        group.name, replica.node, replica.reason
    ))
}

fn is_back(node: &NodeStatus) -> bool {
    node.liveness == Liveness::Live && node.ready && is_active(node)
}

fn is_whole(status: &ClusterStatus, group: &GroupStatus) -> bool {
    let is_moving = status.moves.iter().any(|moving| moving.group == group.id);
    group.leader.is_some() && group.healthy().count() == group.held.len() && !is_moving
}

fn is_on(group: &GroupStatus, id: NodeNumber) -> bool {
    group.target.iter().chain(&group.held).any(|replica| replica.node == id)
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::admin::UnhealthyReplica;
    use serde_json::json;

    use super::*;

    /// Returns a cluster of three responding nodes in which node 2 is drained and node 1 leads.
    fn drained(unhealthy: &[NodeNumber]) -> ClusterStatus {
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
        assert_eq!(Goal::MayStop(2).distance(status).left, 1);
        let obstacle = Goal::MayStop(2).obstacle(status).unwrap();
        assert!(obstacle.contains(cause), "{obstacle}");
    }

    #[test]
    fn drain_waits_while_another_voter_is_unhealthy() {
        assert_drain_waits(&drained(&[3]), "On node 3, the disk is stalled.");
        for status in [drained(&[]), drained(&[2])] {
            assert_eq!(Goal::MayStop(2).distance(&status).left, 0);
            assert_eq!(Goal::MayStop(2).obstacle(&status), None);
        }
    }

    #[test]
    fn drain_waits_while_another_voter_is_about_to_restart() {
        let mut status = drained(&[]);
        status.nodes[2].state = NodeState::Restarting;
        assert_drain_waits(&status, "Node 3 is also drained.");
    }

    #[test]
    fn drain_waits_for_missing_voters_unless_none_are_configured() {
        let mut status = drained(&[]);
        status.groups[0].held.pop();
        status.groups[0].live.pop();
        assert_drain_waits(&status, "too few voters");
        status.groups[0].configured_voters = 1;
        assert_eq!(Goal::MayStop(2).distance(&status).left, 0);
    }

    #[test]
    fn removal_names_the_unhealthy_replica_that_blocks_it() {
        let mut status = drained(&[1, 3]);
        status.nodes[1].state = NodeState::Leaving;
        let obstacle = Goal::Forgotten(2).obstacle(&status).unwrap();
        assert!(obstacle.contains("no healthy majority. On node 1, the disk is stalled."));
    }
}
