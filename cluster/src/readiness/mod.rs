//! Node readiness.
//!
//! A rolling restart moves on to the next node once this one is ready. Ready therefore means that
//! the cluster can again tolerate the loss of another node.

pub(crate) mod monitor;
pub(crate) mod replica_health;

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::admin::{AlarmKind, NO_CLIENT_CERTIFICATE};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    metadata::{
        group_ids::{METADATA_GROUP, group_of},
        group_placement::Placement,
        member::MemberState,
        topology::Topology,
    },
    model::ShardId,
    node::context::Context,
    readiness::replica_health::HealthProblem,
};

/// Interval for checking whether the node has caught up after startup.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NO_LEADERS: &str = "waiting for leaders of all shards: `heliograph cluster status` shows which nodes are \
     missing";
/// Silence after which a node counts as unreachable. Electing a new leader takes less time than
/// this.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

impl Context {
    /// Returns the number of shards without a known, reachable leader. A node that is cut off from
    /// the majority cannot serve those shards.
    pub(crate) fn shards_without_leader(&self) -> usize {
        let Some(topology) = self.topology() else { return 0 };
        let (detector, now) = (self.detector.lock(), Instant::now());
        let is_reachable = |node: &NodeId| {
            detector
                .silent_for(*node, now)
                .is_none_or(|silent_for| silent_for <= UNREACHABLE_TIMEOUT)
        };
        let has_leader = |shard: &ShardId| {
            let Some((leader, _)) = self.leaders.leader(*shard) else { return false };
            if leader != self.local_id() {
                return is_reachable(&leader);
            }
            // A local leader counts only if it can reach a majority of the voters.
            topology.placement(*shard).is_some_and(|Placement { voters, .. }| {
                voters.iter().filter(|replica| is_reachable(&replica.node)).count()
                    > voters.len() / 2
            })
        };
        topology.shards().filter(|shard| !has_leader(shard)).count()
    }

    /// Returns `true` if all shard replicas assigned to this node are open.
    pub(crate) fn has_opened_shards(&self) -> bool {
        let Some(topology) = self.topology() else { return false };
        topology.shards_of(self.local_id()).count() == self.shards.all().len()
    }

    /// Returns `true` until this node has caught up after startup. Until then its state may be
    /// stale, so it must not permanently reject clients based on that state.
    pub(crate) fn is_catching_up(&self) -> bool {
        !*self.has_caught_up.borrow()
    }

    /// Returns the reason why this node is not ready, or `None` if it is ready.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        let catching_up = || self.is_catching_up().then_some("catching up with the leaders");
        let stalled =
            self.disk_health.is_stalled().then_some(HealthProblem::Alarm(AlarmKind::DiskStalled));
        let unhealthy = || self.voter_problem().map(HealthProblem::describe);
        let reason = stalled.map(HealthProblem::describe).or_else(|| self.base_not_ready_reason());
        reason.or_else(catching_up).or_else(unhealthy).or_else(|| self.certificate_reason())
    }

    /// Returns a reason while clients cannot complete a TLS handshake with this node.
    fn certificate_reason(&self) -> Option<&'static str> {
        self.config.host.lacks_client_certificate().then_some(NO_CLIENT_CERTIFICATE)
    }

    /// Returns the reason why clients should use another node, if there is one.
    ///
    /// After startup, a few leaderless shards are not such a reason. They affect all nodes equally,
    /// and the other shards remain available.
    pub(crate) fn redirect_reason(&self) -> Option<&'static str> {
        let reason = self.not_ready_reason()?;
        let shards = self.topology().map_or(0, |topology| topology.shards().count());
        let is_partially_available =
            reason == NO_LEADERS && !self.is_catching_up() && self.shards_without_leader() < shards;
        if !is_partially_available {
            return Some(reason);
        }
        // A replica cannot catch up while its shard has no leader, but other problems still count.
        self.voter_problem()
            .filter(|problem| *problem != HealthProblem::CatchingUp)
            .map(HealthProblem::describe)
            .or_else(|| self.certificate_reason())
    }

    /// Runs the checks of [`Self::not_ready_reason`] that do not depend on replicas having caught
    /// up.
    fn base_not_ready_reason(&self) -> Option<&'static str> {
        // Check this first, because the other checks need a working metadata replica.
        if !self.corrupt_replicas.lock().is_empty() {
            return Some(
                "a corrupt, rolled-back or diverged replica will be re-seeded when its group has a leader: see the log",
            );
        }
        let Some(topology) = self.topology() else {
            return Some("waiting for a quorum of the initial members");
        };
        if !self.is_storage_healthy() {
            return Some(
                "this node's disk failed: the node restarts automatically once the disk is \
                 healthy",
            );
        }
        if let Some(reason) = self.drain_reason(&topology) {
            return Some(reason);
        }
        if !topology.member(self.local_id()).is_some_and(|member| member.admitted) {
            return Some("waiting to be admitted to the cluster");
        }
        if !self.has_opened_shards() {
            return Some("opening the shards");
        }
        if self.has_reseeding_voter(&topology) {
            return Some("a re-seeded replica is catching up and is not a voter yet");
        }
        if self.shards_without_leader() > 0 {
            return Some(NO_LEADERS);
        }
        None
    }

    /// Returns the reason why this node is draining, or `None` if it is not.
    fn drain_reason(&self, topology: &Topology) -> Option<&'static str> {
        if !self.is_draining() {
            return None;
        }
        Some(match topology.member(self.local_id()).map(|member| member.state) {
            Some(MemberState::Restarting { .. }) => "drained by an operator until it is restarted",
            Some(MemberState::Draining) => "drained by an operator until `undrain`",
            Some(MemberState::Leaving) => "an operator is removing the node",
            _ => "the node is shutting down",
        })
    }

    /// Returns `true` if a re-seeded local replica is not a voter yet. Until it is, its group
    /// cannot afford to lose another replica.
    fn has_reseeding_voter(&self, topology: &Topology) -> bool {
        let local = self.local_id();
        let is_reseeded = |group: &GroupId| {
            let placement = topology.placement_of(*group);
            placement.is_some_and(|placement| placement.reseeding.contains(&local))
        };
        let is_voter =
            |group: GroupId| self.group(group).is_some_and(|group| group.is_committed_voter());
        let groups = std::iter::once(METADATA_GROUP).chain(topology.shards().map(group_of));
        groups.filter(is_reseeded).any(|group| !is_voter(group))
    }

    /// Returns `true` if every local replica has contacted its leader and applied the leader's
    /// committed entries.
    fn all_replicas_current(&self) -> bool {
        self.base_not_ready_reason().is_none()
            && self.all_groups().iter().all(|group| group.is_up_to_date())
    }
}

/// Sets `has_caught_up` once all replicas have caught up after startup.
///
/// Only a restart leaves a node behind by everything accepted during its downtime. Later lag is
/// ordinary replication delay and is not tracked here.
pub(crate) async fn track_initial_catch_up(context: Arc<Context>) {
    while !context.all_replicas_current() {
        tokio::select! {
            biased; // Stop waiting during shutdown.
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
    context.has_caught_up.send_replace(true);
}
