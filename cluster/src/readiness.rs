//! When a node is ready: who restarts nodes in turn goes on to the next once this one is, so ready
//! means that the cluster can do without another node again.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::admin::{AlarmKind, NO_CLIENT_CERTIFICATE};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    context::Context,
    groups::{META, group_of},
    health::Problem,
    member::MemberState,
    model::ShardId,
    replica::Placement,
    topology::Topology,
};

/// How often a node that has just started looks whether it has caught up.
const LOOK: Duration = Duration::from_millis(50);
const NO_LEADERS: &str =
    "waiting for leaders of all shards: `heliograph cluster status` tells which nodes they lack";
/// Whoever was silent for so long is not there: to elect another leader takes less.
const SILENCE_MAX: Duration = Duration::from_secs(5);

impl Context {
    /// How many shards have no leader that this node knows of, or hears: who is cut off from most others serves
    /// nobody.
    pub(crate) fn shards_without_leader(&self) -> usize {
        let Some(topology) = self.topology() else { return 0 };
        let (detector, now) = (self.detector.lock(), Instant::now());
        let hears = |node: &NodeId| {
            detector.silence(*node, now).is_none_or(|silence| silence <= SILENCE_MAX)
        };
        let is_led = |shard: &ShardId| {
            let Some((leader, _)) = self.leaders.leader(*shard) else { return false };
            if leader != self.local() {
                return hears(&leader);
            }
            // Whatever it leads, it decides nothing without the others.
            topology.placement(*shard).is_some_and(|Placement { held, .. }| {
                held.iter().filter(|replica| hears(&replica.node)).count() > held.len() / 2
            })
        };
        topology.shards().filter(|shard| !is_led(shard)).count()
    }

    /// Whether all shards this node holds are open.
    pub(crate) fn has_opened_shards(&self) -> bool {
        let Some(topology) = self.topology() else { return false };
        topology.shards_of(self.local()).count() == self.shards.all().len()
    }

    /// Whether this node has just started. What it knows of the cluster may be older than what it had told
    /// clients: it refuses nobody for good by that.
    pub(crate) fn is_catching_up(&self) -> bool {
        !*self.has_caught_up.borrow()
    }

    /// Why this node does not serve; `None` when it does.
    pub(crate) fn not_ready_reason(&self) -> Option<&'static str> {
        let catching_up = || self.is_catching_up().then_some("catching up with the leaders");
        let stalled = self.fitness.is_stalled().then_some(Problem::Alarm(AlarmKind::DiskStalled));
        let unhealthy = || self.voter_problem().map(Problem::describe);
        let reason = stalled.map(Problem::describe).or_else(|| self.unready_reason());
        reason.or_else(catching_up).or_else(unhealthy).or_else(|| self.certificate_reason())
    }

    /// Returns a reason while clients cannot complete a TLS handshake with this node.
    fn certificate_reason(&self) -> Option<&'static str> {
        self.config.host.lacks_client_certificate().then_some(NO_CLIENT_CERTIFICATE)
    }

    /// Why clients had better go to another node. Past its start that is no lack of a few leaders: all nodes lack them, and
    /// serve all other shards.
    pub(crate) fn sends_away_reason(&self) -> Option<&'static str> {
        let reason = self.not_ready_reason()?;
        let shards = self.topology().map_or(0, |topology| topology.shards().count());
        let serves_some =
            reason == NO_LEADERS && !self.is_catching_up() && self.shards_without_leader() < shards;
        if !serves_some {
            return Some(reason);
        }
        // A replica cannot catch up while its shard has no leader, but other problems still count.
        self.voter_problem()
            .filter(|problem| *problem != Problem::CatchingUp)
            .map(Problem::describe)
            .or_else(|| self.certificate_reason())
    }

    /// As [`Self::not_ready_reason`], but for catching up.
    fn unready_reason(&self) -> Option<&'static str> {
        // First: without its replica of the registry a node knows nothing of the rest.
        if !self.damaged.lock().is_empty() {
            return Some(
                "a corrupt, rolled-back or diverged replica will be re-seeded when its group has a leader: see the log",
            );
        }
        let Some(topology) = self.topology() else {
            return Some("waiting for a quorum of the first members");
        };
        if !self.storage_is_sound() {
            return Some("this node's disk failed: it restarts by itself once the disk is well");
        }
        if let Some(reason) = self.drain_reason(&topology) {
            return Some(reason);
        }
        if !topology.member(self.local()).is_some_and(|member| member.admitted) {
            return Some("waiting for the registry to note this node");
        }
        if !self.has_opened_shards() {
            return Some("opening the shards");
        }
        if self.waits_for_votes(&topology) {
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
        Some(match topology.member(self.local()).map(|member| member.state) {
            Some(MemberState::Restarting { .. }) => "drained by an operator until it is restarted",
            Some(MemberState::Draining) => "drained by an operator until `undrain`",
            Some(MemberState::Leaving) => "an operator removes it",
            _ => "the node is going away",
        })
    }

    /// Whether a replica here began anew and does not vote yet: until then its group can do without no
    /// other.
    fn waits_for_votes(&self, topology: &Topology) -> bool {
        let local = self.local();
        let began_anew = |group: &GroupId| {
            let placement = topology.placement_of(*group);
            placement.is_some_and(|placement| placement.renewed.contains(&local))
        };
        let votes = |group: GroupId| self.group(group).is_some_and(|group| group.votes());
        let groups = std::iter::once(META).chain(topology.shards().map(group_of));
        groups.filter(began_anew).any(|group| !votes(group))
    }

    /// Whether every replica here has heard from its leader and applied what that had committed.
    fn is_current(&self) -> bool {
        self.unready_reason().is_none() && self.all_groups().iter().all(|group| group.is_current())
    }
}

/// Notes when this node has caught up after its start. What it lags by later is the work of the
/// moment: only a start leaves it behind by all that was accepted meanwhile, with nobody to count
/// on it.
pub(crate) async fn catch_up(context: Arc<Context>) {
    while !context.is_current() {
        tokio::select! {
            biased; // a stopping node catches up no more
            () = context.stopping.cancelled() => return,
            () = tokio::time::sleep(LOOK) => {}
        }
    }
    context.has_caught_up.send_replace(true);
}
