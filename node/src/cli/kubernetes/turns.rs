//! Lets the Jobs of several regions take turns in restarting pods. This module performs no I/O.
//!
//! A Job sees only its own pods, so two Jobs could each find a healthy cluster and stop a voter of
//! the same group. A Job therefore first drains its node, and deletes the pod only if a status that
//! shows this drain still permits the restart. The metadata group orders all drains, so the later
//! of two Jobs always sees the earlier one. If both see each other, the lower node id goes first.

use heliograph_cluster_api::admin::{ClusterStatus, NodeNumber, NodeState};

use super::update::{Pod, blocker};

/// The next step for an outdated pod.
#[derive(Debug)]
pub(super) enum Turn {
    Restart,
    /// Drain the node until it restarts, and then decide again.
    Drain,
    /// Return the node to service, because it cannot restart for this reason.
    Undrain(String),
    Wait(String),
}

/// The state of one Job's rolling update.
#[derive(Default)]
pub(super) struct Turns {
    /// The newest topology version so far. An older status may lack another Job's drain.
    newest_version: u64,
}

impl Turns {
    /// Returns the next step for `pod`, which is one of the release's `pods`.
    pub(super) fn decide(
        &mut self,
        pod: &Pod,
        pods: &[Pod],
        status: Option<ClusterStatus>,
    ) -> Turn {
        let id = pod.node;
        let Some(mut status) = status else {
            return match pod.is_ready {
                true => Turn::Wait(format!(
                    "node {id} cannot restart without the cluster status, which shows the other \
                     regions. If the admin token has changed, delete the pods one at a time"
                )),
                false => Turn::Restart,
            };
        };
        if status.topology_version < self.newest_version {
            return Turn::Wait(format!("node {} has outdated metadata", status.reported_by));
        }
        self.newest_version = status.topology_version;
        let has_drained = is_drained(&status, id);
        let Some(reason) = blocker(pod, pods, status.clone()) else {
            let votes = status.groups.iter().any(|group| group.live.contains(&id));
            // A drain needs a metadata leader, and the restart may be the repair that it lacks.
            let can_drain = status.groups.first().is_some_and(|group| group.leader.is_some());
            let needs_drain = !has_drained && votes && (pod.is_ready || can_drain);
            return if needs_drain { Turn::Drain } else { Turn::Restart };
        };
        for node in &mut status.nodes {
            if node.id > id && node.state == NodeState::Restarting {
                node.state = NodeState::Active;
            }
        }
        match has_drained && blocker(pod, pods, status).is_some() {
            true => Turn::Undrain(reason),
            false => Turn::Wait(reason),
        }
    }
}

/// Returns `true` if `id` is drained until it restarts.
pub(super) fn is_drained(status: &ClusterStatus, id: NodeNumber) -> bool {
    status.nodes.iter().any(|node| node.id == id && node.state == NodeState::Restarting)
}
