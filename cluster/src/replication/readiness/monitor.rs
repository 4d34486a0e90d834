//! Logs changes of quorum, leader availability and readiness, and raises the quorum alarm. Also
//! times the grace period after which a node counts as cut off.

use std::{
    collections::BTreeSet,
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::{Connectivity, admin::AlarmKind};
use heliograph_transport::NodeId;

use super::Readiness;
use crate::{
    health::NodeHealth,
    metadata::{member::MemberState, topology::Topology},
    replication::membership::{Membership, failure_detector::HEARTBEAT_INTERVAL},
};

/// Number of heartbeat intervals (3 s in total) for which a group must lack a quorum before the
/// alarm is raised. This gives a process that was paused time to read the heartbeats that arrived
/// in the meantime.
const QUORUM_GRACE_TICKS: u32 = 6;
/// Number of heartbeat intervals (8 s in total) for which a node must be out of touch with its
/// cluster before it closes its clients' connections. The slowest election takes 4 s.
const DISCONNECT_GRACE_TICKS: u32 = 16;
/// A node that has just started gives its peers this long to start and connect.
const STARTUP_GRACE_PERIOD: Duration = Duration::from_secs(10);

/// The availability of voters, according to their heartbeats.
#[derive(Debug, Default)]
struct QuorumStatus {
    /// Ids of the nodes that are voters but are unavailable, because they send no heartbeats or
    /// their disk does not work.
    unavailable: BTreeSet<u16>,
    /// The number of groups whose available voters do not form a majority.
    groups_lost: usize,
}

impl QuorumStatus {
    /// Computes the quorum as it would be without the node `excluded`.
    fn compute(membership: &Membership, health: &NodeHealth, excluded: Option<NodeId>) -> Self {
        let mut quorum = Self::default();
        // The members disconnect a node that they have removed, so their silence means nothing. That
        // can happen before the node learns of it, as soon as a leaving node has no replicas left.
        let is_member = |topology: &Arc<Topology>| {
            let local = membership.local_id();
            let member = topology.member(local);
            membership.wait_reason().is_none()
                && (member.is_some_and(|member| member.state != MemberState::Leaving)
                    || topology.placements().any(|(_, placement)| placement.involves(local)))
        };
        let Some(topology) = membership.topology().filter(is_member) else { return quorum };
        let is_disk_operational = health.disk.is_operational();
        let detector = membership.detector.lock();
        let is_available = |node: NodeId| match node == membership.local_id() {
            true => is_disk_operational,
            false => detector.is_live(node),
        };
        for (_, placement) in topology.placements() {
            let voters = || placement.voters.iter().map(|replica| replica.node);
            quorum.unavailable.extend(voters().filter(|node| !is_available(*node)).map(|n| n.0));
            let remaining = voters().filter(|node| is_available(*node) && Some(*node) != excluded);
            quorum.groups_lost += usize::from(remaining.count() * 2 <= placement.voters.len());
        }
        quorum
    }
}

/// Remembers the quorum, leader and readiness status that was last logged, so that only changes are
/// logged.
#[derive(Debug, Default)]
struct HealthMonitor {
    /// Whether the node has been ready at least once. Readiness changes are logged only after that,
    /// because the startup code logs its own progress.
    was_ready: bool,
    not_ready_reason: Option<&'static str>,
    unavailable: BTreeSet<u16>,
    ticks_without_quorum: u32,
    ticks_without_leaders: u32,
    ticks_out_of_touch: u32,
}

impl HealthMonitor {
    fn check_quorum(&mut self, membership: &Membership, health: &NodeHealth) {
        let QuorumStatus { unavailable, groups_lost } =
            QuorumStatus::compute(membership, health, None);
        if unavailable != self.unavailable {
            match unavailable.is_empty() {
                true => tracing::info!("all voters are available"),
                false => tracing::warn!(
                    nodes = ?unavailable,
                    groups_without_quorum = groups_lost,
                    "voters are unavailable"
                ),
            }
            self.unavailable = unavailable;
        }
        if groups_lost == 0 {
            self.ticks_without_quorum = 0;
            return health.alarms.clear(AlarmKind::QuorumLost, None);
        }
        self.ticks_without_quorum = self.ticks_without_quorum.saturating_add(1);
        if self.ticks_without_quorum >= QUORUM_GRACE_TICKS {
            let nodes: Vec<_> = self.unavailable.iter().map(u16::to_string).collect();
            let detail = format!(
                "Groups without a quorum: {groups_lost}. These Raft groups cannot accept or \
                 deliver messages. Unavailable nodes: {}. Start these nodes, or repair their \
                 disks or network. If they run at new addresses, list those in `cluster.seeds`.",
                nodes.join(", ")
            );
            health.alarms.raise(AlarmKind::QuorumLost, None, detail);
        }
    }

    /// Logs a warning when shards have been without a leader in two consecutive checks. A normal
    /// election finishes between two checks.
    fn check_leaders(&mut self, membership: &Membership) {
        let shards = membership.shards_without_leader();
        if shards > 0 {
            self.ticks_without_leaders = self.ticks_without_leaders.saturating_add(1);
            if self.ticks_without_leaders == 2 {
                tracing::warn!(shards, "shards have no leader");
            }
        } else if std::mem::take(&mut self.ticks_without_leaders) >= 2 {
            tracing::info!("all shards have a leader again");
        }
    }

    fn check_connectivity(&mut self, readiness: &Readiness) {
        self.ticks_out_of_touch = match readiness.membership.connectivity() {
            Connectivity::Connected => 0,
            _ => self.ticks_out_of_touch.saturating_add(1),
        };
        if self.ticks_out_of_touch == DISCONNECT_GRACE_TICKS && self.was_ready {
            tracing::warn!("out of touch with the cluster, closing long-lived client connections");
        }
        let is_out_of_touch = self.ticks_out_of_touch >= DISCONNECT_GRACE_TICKS;
        readiness.is_out_of_touch.store(is_out_of_touch, Ordering::Relaxed);
    }

    fn check_readiness(&mut self, membership: &Membership, readiness: &Readiness) {
        let not_ready_reason = readiness.redirect_reason();
        if !self.was_ready {
            self.was_ready = not_ready_reason.is_none();
            return;
        }
        if std::mem::replace(&mut self.not_ready_reason, not_ready_reason) == not_ready_reason {
            return;
        }
        match not_ready_reason {
            None => tracing::info!("node is ready again"),
            Some(reason) if membership.is_draining() => tracing::info!(reason, "node is not ready"),
            Some(reason) => tracing::warn!(reason, "node is not ready"),
        }
    }
}

/// Checks quorums, shard leaders and this node's readiness once per heartbeat interval and logs any
/// changes, until the node stops.
pub(crate) async fn run(readiness: Arc<Readiness>) {
    let Readiness { process, membership, health, .. } = &*readiness;
    let mut monitor = HealthMonitor::default();
    loop {
        tokio::time::sleep(HEARTBEAT_INTERVAL).await;
        if monitor.was_ready || process.started_at.elapsed() >= STARTUP_GRACE_PERIOD {
            monitor.check_quorum(membership, health);
            monitor.check_leaders(membership);
        }
        monitor.check_connectivity(&readiness);
        monitor.check_readiness(membership, &readiness);
    }
}

/// Clears the alarm for a lost quorum at once if all groups have a quorum again. Without this call,
/// a status report could show the alarm until the next periodic check.
pub(crate) fn clear_stale_alarm(membership: &Membership, health: &NodeHealth) {
    let is_active = health.alarms.is_active(AlarmKind::QuorumLost);
    if is_active && QuorumStatus::compute(membership, health, None).groups_lost == 0 {
        health.alarms.clear(AlarmKind::QuorumLost, None);
    }
}

/// Logs a warning if stopping this node costs a quorum because other voters are unavailable.
pub(crate) fn warn_if_stop_loses_quorum(membership: &Membership, health: &NodeHealth) {
    let QuorumStatus { unavailable, groups_lost } =
        QuorumStatus::compute(membership, health, Some(membership.local_id()));
    if groups_lost > 0 && !unavailable.is_empty() {
        tracing::warn!(
            groups = groups_lost,
            unavailable_nodes = ?unavailable,
            "stopping this node leaves groups without a quorum, because other voters are \
             already unavailable"
        );
    }
}
