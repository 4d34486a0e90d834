//! Decides whether this node is ready.
//!
//! A rolling restart stops the next node as soon as this node reports that it is ready. This node
//! must therefore report ready only when the cluster can tolerate the loss of another node.

pub(crate) mod monitor;
pub(crate) mod replica_health;

use std::{
    collections::BTreeSet,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use heliograph_cluster_api::{
    Connectivity,
    admin::{AlarmKind, NO_CLIENT_CERTIFICATE},
};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;

use self::replica_health::{NodeCondition, ReplicaCondition};
use crate::{
    health::NodeHealth,
    metadata::{
        group_ids::{METADATA_GROUP, group_of, shard_of},
        member::MemberState,
        topology::Topology,
    },
    process::Process,
    replication::{
        membership::Membership, readiness::replica_health::HealthProblem, replicas::Replicas,
    },
};

/// Interval for checking whether this node's replicas have caught up with their leaders after
/// startup.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NO_LEADERS: &str = "waiting for leaders of all shards: `heliograph cluster status` shows which nodes are \
     missing";

component! {
    /// Decides whether this node is ready to serve clients.
    pub(crate) struct Readiness {
        process: Arc<Process>,
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
    } state {
        /// Whether this node has been out of touch with its cluster for the whole grace period.
        is_out_of_touch: AtomicBool,
    }
}

impl Readiness {
    /// Returns how much of the cluster this node reaches. A loss counts after a grace period, and a
    /// recovery counts at once, so that a node which reports ready never refuses its clients.
    pub(crate) fn connectivity(&self) -> Connectivity {
        match self.is_out_of_touch.load(Ordering::Relaxed) {
            true => self.membership.connectivity(),
            false => Connectivity::Connected,
        }
    }

    /// Returns the reason why this node is not ready, or `None` if it is ready.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        let catching_up = || self.health.is_catching_up().then_some("catching up with the leaders");
        let stalled =
            self.health.disk.is_stalled().then_some(HealthProblem::Alarm(AlarmKind::DiskStalled));
        let unhealthy = || self.voter_problem().map(HealthProblem::describe);
        let reason = stalled.map(HealthProblem::describe).or_else(|| self.base_not_ready_reason());
        let reason = reason.or_else(catching_up).or_else(unhealthy);
        reason.or_else(|| self.restore_reason()).or_else(|| self.certificate_reason())
    }

    /// Returns a reason while restored data has too few replicas.
    fn restore_reason(&self) -> Option<&'static str> {
        self.membership.topology()?.is_copying_restore().then_some(
            "the other nodes are copying the restored data: start them with empty data \
             directories, and list them with `heliograph cluster apply` if they use seeds",
        )
    }

    /// Returns a reason while clients cannot complete a TLS handshake with this node.
    fn certificate_reason(&self) -> Option<&'static str> {
        self.process.config.host.lacks_client_certificate().then_some(NO_CLIENT_CERTIFICATE)
    }

    /// Returns the reason why clients should use another node, or `None` if they can use this node.
    ///
    /// After startup, clients are not redirected only because some shards have no leader. Every
    /// other node has the same problem, and the remaining shards are still available.
    pub(crate) fn redirect_reason(&self) -> Option<&'static str> {
        let reason = self.not_ready_reason()?;
        let shards = self.membership.topology().map_or(0, |topology| topology.shards().count());
        let is_partially_available = reason == NO_LEADERS
            && !self.health.is_catching_up()
            && self.membership.shards_without_leader() < shards;
        if !is_partially_available {
            return Some(reason);
        }
        // Some shards have no leader, so their replicas cannot catch up on any node. Do not
        // redirect clients because of `CatchingUp`, but do redirect them for any other problem.
        self.voter_problem()
            .filter(|problem| *problem != HealthProblem::CatchingUp)
            .map(HealthProblem::describe)
            .or_else(|| self.certificate_reason())
    }

    /// Returns the reason why this node is not ready, like [`Self::not_ready_reason`], but with
    /// fewer checks. In particular, it does not check whether the replicas have caught up with
    /// their leaders.
    fn base_not_ready_reason(&self) -> Option<&'static str> {
        if let Some(reason) = self.membership.wait_reason() {
            return Some(reason.describe());
        }
        if self.membership.pending_restore().is_some() {
            return Some(
                "the restored data is used only when all other nodes run and have no other data: \
                 the warning `waiting to start the restored cluster` names the node to check",
            );
        }
        // Check for corrupt replicas first, because the checks below need a working metadata
        // replica.
        if !self.replicas.corrupt.lock().is_empty() {
            return Some(
                "a corrupt, rolled-back or diverged replica will be re-seeded when its group \
                 has a leader: see the log of this node for details",
            );
        }
        let Some(topology) = self.membership.topology() else {
            if !self.process.config.may_bootstrap
                && self.membership.is_initial_member()
                && self.replicas.all_groups().is_empty()
            {
                return Some(
                    "the data directory is empty, and no cluster was found: check `node.data-dir` \
                     and its volumes. If no node has ever been in a cluster, create the file \
                     `new-cluster` in each initial member's data directory, and restart them",
                );
            }
            return Some(
                "waiting to join a cluster, or for the other initial members of a new cluster",
            );
        };
        if !self.replicas.is_storage_healthy() {
            return Some(
                "this node's disk failed: the node restarts automatically once the disk is \
                 healthy",
            );
        }
        if let Some(reason) = self.drain_reason(&topology) {
            return Some(reason);
        }
        if !topology.member(self.membership.local_id()).is_some_and(|member| member.admitted) {
            return Some("waiting to be admitted to the cluster");
        }
        // After startup, a replica that is being opened or closed is moving between nodes, which
        // does not affect clients. `voter_problem` reports a voter that is not running.
        if self.health.is_catching_up() && !self.replicas.has_opened_shards(&self.membership) {
            return Some("opening the shards");
        }
        if self.has_reseeding_voter(&topology) {
            return Some("a re-seeded replica is catching up and is not a voter yet");
        }
        if self.membership.shards_without_leader() > 0 {
            return Some(NO_LEADERS);
        }
        None
    }

    /// Returns the reason why this node is draining, or `None` if it is not.
    fn drain_reason(&self, topology: &Topology) -> Option<&'static str> {
        if !self.membership.is_draining() {
            return None;
        }
        Some(match topology.member(self.membership.local_id()).map(|member| member.state) {
            Some(MemberState::Restarting { .. }) => "drained by an operator until it is restarted",
            Some(MemberState::Draining) => "drained by an operator until `undrain`",
            Some(MemberState::Leaving) => "an operator is removing the node",
            _ => "the node is shutting down",
        })
    }

    /// Returns `true` if a replica on this node has been re-seeded and has not become a voter again
    /// yet. During that time, its group cannot tolerate the loss of another replica.
    fn has_reseeding_voter(&self, topology: &Topology) -> bool {
        let local = self.membership.local_id();
        let is_reseeded = |group: &GroupId| {
            let placement = topology.placement_of(*group);
            placement.is_some_and(|placement| placement.reseeding.contains(&local))
        };
        let is_voter = |group: GroupId| {
            self.replicas.group(group).is_some_and(|group| group.is_committed_voter())
        };
        let groups = std::iter::once(METADATA_GROUP).chain(topology.shards().map(group_of));
        groups.filter(is_reseeded).any(|group| !is_voter(group))
    }

    /// Returns `true` if every local replica has contacted its leader and applied the leader's
    /// committed entries.
    fn all_replicas_current(&self) -> bool {
        self.base_not_ready_reason().is_none()
            && self.replicas.all_groups().iter().all(|group| group.is_up_to_date())
    }

    /// Returns the most serious health problem among this node's replicas that are Raft voters.
    ///
    /// Learners are ignored. No majority depends on them, and it is normal for them to lack data.
    pub(crate) fn voter_problem(&self) -> Option<HealthProblem> {
        let topology = self.membership.topology()?;
        let mut alarms = self.health.alarms.list(self.membership.local_id().0);
        // Missing blobs make the node not ready only until its first blob repair after startup, so
        // that a rolling restart waits for that repair. Afterward the node stays ready, because it
        // can read blobs from other replicas. Otherwise one blob whose last copy is unreachable
        // would remove every node from the load balancer.
        alarms.retain(|alarm| {
            let is_checked =
                alarm.group.is_some_and(|id| self.health.has_checked_blobs(GroupId(id)));
            // A node that cannot restart still serves, and one bad file can affect every node.
            alarm.kind != AlarmKind::CannotRestart
                && (alarm.kind != AlarmKind::BlobsMissing || !is_checked)
        });
        let disk_failed = !self.replicas.is_storage_healthy();
        let node = NodeCondition { disk_failed, sync_pending: false, alarms: &alarms };
        let voting = topology
            .placements()
            .filter(|(_, placement)| placement.is_voter(self.membership.local_id()))
            .filter(|(group, _)| shard_of(*group).is_none_or(|it| !topology.is_being_created(it)));
        let is_lagging = self.is_lagging(&topology);
        let problems = voting.filter_map(|(group, _)| {
            let is_corrupt = self.replicas.corrupt.lock().contains_key(&group);
            let has_applied_backlog =
                self.replicas.group(group).map(|replica| replica.has_applied_backlog());
            ReplicaCondition { node, group, is_corrupt, has_applied_backlog, is_lagging }.problem()
        });
        problems.chain(node.problem()).min()
    }

    /// Returns `true` if this node is not ready because a leader reports that it lags.
    fn is_lagging(&self, topology: &Topology) -> bool {
        let local = self.membership.local_id();
        let reports = self.membership.lag_reports.lock().clone();
        let detector = self.membership.detector.lock();
        let is_live = |node: NodeId| node == local || detector.is_live(node);
        let current = reports.into_iter().filter(|(leader, _)| is_live(*leader));
        let lagging = current.flat_map(|(_, nodes)| nodes).collect();
        let members: Vec<_> = topology.members.iter().map(|member| member.id).collect();
        let peers = &self.membership.peer_table;
        let is_serving = |node| node == local || (is_live(node) && peers.is_ready(node));
        is_unready_for_lag(local, &members, &lagging, is_serving)
    }

    /// Waits until all local replicas have caught up with their leaders after startup, and then
    /// sets `has_caught_up`.
    ///
    /// This is tracked only once. After a restart, the node lacks everything that the cluster
    /// accepted while it was down. The leaders judge any later lag.
    pub(crate) async fn track_initial_catch_up(self: Arc<Self>) {
        while !self.all_replicas_current() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        self.health.has_caught_up.send_replace(true);
    }
}

/// Returns `true` if `node` lags and reporting that leaves a majority of the members in service.
///
/// Under overload, every node can lag in some group. Only the lagging nodes with the lowest ids then
/// become unready. One unready node is enough to stop a rolling restart.
fn is_unready_for_lag(
    node: NodeId,
    members: &[NodeId],
    lagging: &BTreeSet<NodeId>,
    is_serving: impl Fn(NodeId) -> bool,
) -> bool {
    let is_out =
        |other: &&NodeId| !is_serving(**other) || (**other < node && lagging.contains(other));
    lagging.contains(&node)
        && members.iter().filter(is_out).count() < members.len().saturating_sub(1) / 2
}

#[cfg(test)]
mod tests {
    use super::*;

    fn unready(members: u16, lagging: &[u16], not_serving: &[u16]) -> Vec<u16> {
        let members: Vec<_> = (1..=members).map(NodeId).collect();
        let lagging = lagging.iter().copied().map(NodeId).collect();
        let is_serving = |node: NodeId| !not_serving.contains(&node.0);
        let is_unready =
            |node: &&NodeId| is_unready_for_lag(**node, &members, &lagging, is_serving);
        members.iter().filter(is_unready).map(|node| node.0).collect()
    }

    #[test]
    fn lag_never_takes_a_majority_out_of_service() {
        assert_eq!(unready(3, &[3], &[]), [3]);
        assert_eq!(unready(3, &[1, 2, 3], &[]), [1]);
        assert_eq!(unready(5, &[1, 2, 3, 4, 5], &[]), [1, 2]);
        assert_eq!(unready(5, &[2, 3], &[5]), [2]);
        assert!(unready(3, &[1, 2], &[3]).is_empty());
    }
}
