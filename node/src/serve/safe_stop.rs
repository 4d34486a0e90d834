//! Postpones a shutdown until every Raft group keeps its majority without this node.
//!
//! Several nodes can be told to stop at once, for example by the rolling updates of two regions.
//! Each could find a healthy cluster. A node therefore first drains itself, and stops only if a
//! status that shows its own drain still permits that. The metadata group orders all drains, so the
//! later of two nodes always sees the earlier one. If both see each other, the lower id goes first.

use std::time::Duration;

use heliograph_cluster_api::admin::{
    AdminCommand, AdminError, ClusterAdmin, ClusterStatus, DrainUntil, NodeNumber, NodeState,
    RaftGroupStatus,
};
use tokio::time::{Instant, sleep, timeout};

/// Interval between two decisions. It is short compared with the restart of a node.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout of one request. A status waits 2 s for a node that does not respond.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// The next step of a node that was told to stop.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Step {
    Stop,
    /// Drain the node until it restarts, and then decide again.
    Drain,
    /// End that drain, so that a node with a lower id can stop.
    Undrain,
    Wait,
}

/// Returns when node `id` can stop safely, or after `max_wait`.
pub(super) async fn wait(admin: &dyn ClusterAdmin, id: NodeNumber, max_wait: Duration) {
    if !max_wait.is_zero() && timeout(max_wait, take_turn(admin, id)).await.is_err() {
        tracing::warn!(?max_wait, "stopping although the cluster may lose a majority");
    }
}

async fn take_turn(admin: &dyn ClusterAdmin, id: NodeNumber) {
    let deadline = || Instant::now() + REQUEST_TIMEOUT;
    let (mut has_logged, mut min_version) = (false, 0);
    loop {
        let (version, step) = match admin.status(deadline()).await {
            Ok(status) if status.topology_version >= min_version => {
                (status.topology_version, next_step(status, id))
            }
            Err(AdminError::NotBootstrapped) => return,
            Ok(_) | Err(_) => (min_version, Step::Wait),
        };
        let command = match step {
            Step::Stop => return,
            Step::Drain => Some(AdminCommand::Drain { node: id, until: DrainUntil::Restart }),
            Step::Undrain => Some(AdminCommand::Undrain { node: id }),
            Step::Wait => None,
        };
        if let Some(command) = command {
            if admin.execute(command, deadline()).await.is_ok() {
                // An older status could show a drain that has ended.
                min_version = version + 1;
            }
        } else if !std::mem::replace(&mut has_logged, true) {
            tracing::warn!("postponing the shutdown, because a Raft group needs this node");
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn next_step(mut status: ClusterStatus, id: NodeNumber) -> Step {
    let state = status.nodes.iter().find(|node| node.id == id).map(|node| node.state);
    if !is_needed(&status, id) {
        let is_shared =
            |group: &RaftGroupStatus| group.live.contains(&id) && !group.always_needs(id);
        // A drain needs a metadata leader, and this restart may be the repair that the group lacks.
        let can_drain = status.groups.first().is_some_and(has_live_majority);
        // Keep the state of a node that an operator has drained or is removing.
        let is_active = state == Some(NodeState::Active);
        let needs_turn = is_active && can_drain && status.groups.iter().any(is_shared);
        return if needs_turn { Step::Drain } else { Step::Stop };
    }
    for node in &mut status.nodes {
        if node.id > id && node.state == NodeState::Restarting {
            node.state = NodeState::Active;
        }
    }
    let is_drained = state == Some(NodeState::Restarting);
    if is_drained && is_needed(&status, id) { Step::Undrain } else { Step::Wait }
}

/// Returns `true` if a group that is available would have no healthy majority without node `id`.
fn is_needed(status: &ClusterStatus, id: NodeNumber) -> bool {
    status.groups.iter().any(|group| {
        group.live.contains(&id)
            && has_live_majority(group)
            && !group.has_majority_without(id, &status.nodes)
            && !group.always_needs(id)
    })
}

fn has_live_majority(group: &RaftGroupStatus) -> bool {
    group.live.len() > group.voters.len() / 2
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// Returns the step of node 2. Each character describes one voter of the only group: `a` is
    /// active, `r` is drained until it restarts, `d` is drained, `l` lags, and `-` is down.
    fn step(voters: &str) -> Step {
        let voters = Vec::from_iter((1_u16..).zip(voters.chars()));
        let nodes = voters.iter().map(|(id, kind)| {
            let state = match kind {
                'r' => "restarting",
                'd' => "draining",
                _ => "active",
            };
            json!({ "id": id, "address": "", "zone": "", "state": state, "liveness": "live",
                "ready": true, "leads": 0, "holds": 1 })
        });
        let held = voters.iter().map(|(id, _)| json!({ "node": id, "incarnation": 0 }));
        let live = voters.iter().filter(|(_, kind)| *kind != '-').map(|(id, _)| id);
        let lagging = voters.iter().filter(|(_, kind)| *kind == 'l');
        let unhealthy = lagging.map(|(id, _)| json!({ "node": id, "reason": "lags" }));
        let group = json!({ "id": 0, "name": "metadata", "term": 1, "target": [], "learners": [],
            "held": Vec::from_iter(held), "live": Vec::from_iter(live),
            "unhealthy": Vec::from_iter(unhealthy) });
        let status = json!({ "cluster_id": "", "topology_version": 1, "answered_by": 2,
            "health": "healthy", "nodes": Vec::from_iter(nodes), "groups": [group], "moves": [] });
        next_step(serde_json::from_value(status).unwrap(), 2)
    }

    #[test]
    fn node_stops_only_after_its_drain_and_only_if_a_majority_stays() {
        for (voters, expected) in [
            ("aaa", Step::Drain),
            ("ara", Step::Stop),
            ("ada", Step::Stop),
            ("aa-", Step::Wait),
            ("aal", Step::Wait),
            ("al-", Step::Wait),
            ("raa", Step::Wait),
            ("daa", Step::Wait),
            ("add", Step::Wait),
            ("ar-", Step::Undrain),
            // Two nodes have drained themselves at once.
            ("rra", Step::Undrain),
            ("arr", Step::Wait),
            ("rraaa", Step::Stop),
            // Waiting would not help these groups.
            ("-a-", Step::Stop),
            ("aa", Step::Stop),
            ("a", Step::Stop),
        ] {
            assert_eq!(step(voters), expected, "{voters}");
        }
    }
}
