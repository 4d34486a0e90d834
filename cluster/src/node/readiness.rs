//! When a node is ready: who restarts nodes in turn goes on to the next once this one is, so ready
//! means that the cluster can do without another node again.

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
    node::{context::Context, replica_health::HealthProblem},
};

/// How often a node that has just started looks whether it has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
const NO_LEADERS: &str =
    "waiting for leaders of all shards: `heliograph cluster status` tells which nodes they lack";
/// Whoever was silent for so long is not there: to elect another leader takes less.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);

impl Context {
    /// How many shards have no leader that this node knows of, or hears: who is cut off from most others serves
    /// nobody.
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
            // Whatever it leads, it decides nothing without the others.
            topology.placement(*shard).is_some_and(|Placement { voters, .. }| {
                voters.iter().filter(|replica| is_reachable(&replica.node)).count()
                    > voters.len() / 2
            })
        };
        topology.shards().filter(|shard| !has_leader(shard)).count()
    }

    /// Whether all shards this node holds are open.
    pub(crate) fn has_opened_shards(&self) -> bool {
        let Some(topology) = self.topology() else { return false };
        topology.shards_of(self.local_id()).count() == self.shards.all().len()
    }

    /// Whether this node has just started. What it knows of the cluster may be older than what it had told
    /// clients: it refuses nobody for good by that.
    pub(crate) fn is_catching_up(&self) -> bool {
        !*self.has_caught_up.borrow()
    }

    /// Why this node does not serve; `None` when it does.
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

    /// Why clients had better go to another node. Past its start that is no lack of a few leaders: all nodes lack them, and
    /// serve all other shards.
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

    /// As [`Self::not_ready_reason`], but for catching up.
    fn base_not_ready_reason(&self) -> Option<&'static str> {
        // First: without its replica of the registry a node knows nothing of the rest.
        if !self.corrupt_replicas.lock().is_empty() {
            return Some(
                "a corrupt, rolled-back or diverged replica will be re-seeded when its group has a leader: see the log",
            );
        }
        let Some(topology) = self.topology() else {
            return Some("waiting for a quorum of the first members");
        };
        if !self.is_storage_healthy() {
            return Some("this node's disk failed: it restarts by itself once the disk is well");
        }
        if let Some(reason) = self.drain_reason(&topology) {
            return Some(reason);
        }
        if !topology.member(self.local_id()).is_some_and(|member| member.admitted) {
            return Some("waiting for the registry to note this node");
        }
        if !self.has_opened_shards() {
            return Some("opening the shards");
        }
        if self.has_reseeding_voter(&topology) {
            return Some("a replica that began anew has no vote yet: it is catching up");
        }
        if self.shards_without_leader() > 0 {
            return Some(NO_LEADERS);
        }
        None
    }

    /// Why this node sends clients and leaderships away, if it does.
    fn drain_reason(&self, topology: &Topology) -> Option<&'static str> {
        if !self.is_draining() {
            return None;
        }
        Some(match topology.member(self.local_id()).map(|member| member.state) {
            Some(MemberState::Restarting { .. }) => "drained by an operator until it is restarted",
            Some(MemberState::Draining) => "drained by an operator until `undrain`",
            Some(MemberState::Leaving) => "an operator removes it",
            _ => "the node is going away",
        })
    }

    /// Whether a replica here began anew and does not vote yet: until then its group can do without no
    /// other.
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

    /// Whether every replica here has heard from its leader and applied what that had committed.
    fn all_replicas_current(&self) -> bool {
        self.base_not_ready_reason().is_none()
            && self.all_groups().iter().all(|group| group.is_up_to_date())
    }
}

/// Notes when this node has caught up after its start. What it lags by later is the work of the
/// moment: only a start leaves it behind by all that was accepted meanwhile, with nobody to count
/// on it.
pub(crate) async fn track_initial_catch_up(context: Arc<Context>) {
    while !context.all_replicas_current() {
        tokio::select! {
            biased; // a stopping node catches up no more
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(POLL_INTERVAL) => {}
        }
    }
    context.has_caught_up.send_replace(true);
}
