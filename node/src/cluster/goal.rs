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
                let waits = |group: &&GroupStatus| !goes_on(group, id) && !stands_still(group, id);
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

/// Whether a majority of the group's voters answers without `id`, and another node leads it.
fn goes_on(group: &GroupStatus, id: NodeNumber) -> bool {
    let counts = |node: &&NodeNumber| **node != id && !group.damaged.contains(node);
    let others = group.live.iter().filter(counts).count();
    group.leader.is_some_and(|leader| leader != id) && others > group.held.len() / 2
}

/// Whether the group can never do without `id`: one or two voters are no majority without either.
fn stands_still(group: &GroupStatus, id: NodeNumber) -> bool {
    group.held.len() <= 2 && group.held.iter().any(|replica| replica.node == id)
}

fn is_back(node: &NodeStatus) -> bool {
    node.liveness == Liveness::Live && node.ready && is_active(node)
}

fn is_whole(status: &ClusterStatus, group: &GroupStatus) -> bool {
    let is_moving = status.moves.iter().any(|moving| moving.group == group.id);
    group.leader.is_some() && group.live.len() == group.held.len() && !is_moving
}

fn is_on(group: &GroupStatus, id: NodeNumber) -> bool {
    group.target.iter().chain(&group.held).any(|replica| replica.node == id)
}
