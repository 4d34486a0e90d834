//! Fast leader elections after a failure or restart, and leadership transfers.
//!
//! When a leader dies, its followers expire its lease and campaign one after another in rank order.
//! This is faster than Raft's election timeout and avoids split votes.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use openraft::async_runtime::WatchReceiver;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::election_delays::{ElectionDelays, FIRST_CAMPAIGN_DELAY};
use crate::{
    health::NodeHealth,
    metadata::{group_placement::Placement, member::ClusterMember, topology::Topology},
    process::Process,
    replication::{
        membership::Membership,
        raft::{RaftGroup, RaftRole, node_of},
        replicas::Replicas,
    },
    telemetry::metrics,
};

/// Maximum number of elections that a follower starts early. After these attempts, the follower
/// waits for Raft's normal election timeout.
const MAX_CAMPAIGNS: u32 = 4;
/// Maximum number of attempts to elect the first leader of a new shard. On a LAN they take 1.8 s,
/// after which Raft's normal election timeout applies.
const MAX_SPLIT_CAMPAIGNS: u32 = 15;
/// Time that followers wait after startup for an existing leader before they campaign.
///
/// It exceeds `LEADER_LEASE_TTL` (1 s), so any lease that this node confirmed before restarting has
/// expired. It also covers two heartbeat intervals.
const STARTUP_DELAY: Duration = Duration::from_millis(1100);
/// Maximum number of entries that a replica may lag and still receive a leadership transfer, in
/// addition to the entries in flight.
const MAX_TRANSFER_LAG: u64 = 64;

/// A leadership transfer in progress. The leader accepts no proposals until it completes.
#[derive(Clone, Copy, Debug)]
pub(super) struct LeaderTransfer {
    /// The node that should become leader.
    pub(super) transferee: NodeId,
    /// The term in which the transfer started.
    pub(super) term: u64,
    /// Start time of the transfer.
    pub(super) started_at: Instant,
}

component! {
    /// Campaigns for leaderless groups and transfers leaderships.
    pub(crate) struct Elections {
        process: Arc<Process>,
        pub(super) membership: Arc<Membership>,
        pub(super) replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
    } state {
        /// Leadership transfers that this node has started.
        pub(super) transfers: Mutex<BTreeMap<GroupId, LeaderTransfer>>,
    }
}

impl Elections {
    fn delays(&self) -> ElectionDelays {
        ElectionDelays { round_trip: self.membership.round_trip.get() }
    }

    /// Starts an election to replace a dead leader. First makes this follower stop honoring the
    /// dead leader's lease. Then waits for a delay that differs for each follower, to avoid split
    /// votes.
    pub(crate) async fn replace_leader(self: Arc<Self>, group: Arc<RaftGroup>, dead: NodeId) {
        if self.process.stopping.is_cancelled() {
            return;
        }
        group.expire_leader_lease().await;
        if self.health.disk.is_degraded() {
            return; // A node with a failed, stalled or full disk may vote but must not lead.
        }
        let Some(rank) = self.rank(&group, Some(dead)) else { return };
        let (delays, mut term) = (self.delays(), group.current_leadership().term);
        self.wait_for_agreement(&group, dead, Instant::now() + delays.agreement()).await;
        let mut delay = FIRST_CAMPAIGN_DELAY + delays.per_rank() * rank;
        for _ in 0..MAX_CAMPAIGNS {
            tokio::time::sleep(delay).await;
            if group.current_leadership().term != term {
                // An election is in progress, and another campaign could depose its winner.
                tokio::time::sleep(delays.result()).await;
                term = group.current_leadership().term;
            }
            let leader = group.current_leadership().leader;
            let has_leader = leader.is_some_and(|leader| leader != dead);
            let is_stopping = group.is_stopped() || self.process.stopping.is_cancelled();
            if has_leader || is_stopping || self.membership.is_live_peer(dead) {
                return;
            }
            ::metrics::counter!(metrics::ELECTIONS_TOTAL).increment(1);
            group.expire_leader_lease().await;
            group.trigger_election().await;
            delay = delays.retry();
        }
    }

    /// Waits until a majority of the voters suspects `dead`, or until the deadline. Other voters
    /// would reject a campaign, and between regions the next attempt comes much later.
    async fn wait_for_agreement(&self, group: &RaftGroup, dead: NodeId, deadline: Instant) {
        let voters: Vec<NodeId> = group.raft.voter_ids().map(node_of).collect();
        let agrees = |voter: &&NodeId| {
            **voter == self.membership.local_id()
                || self.membership.detector.lock().is_suspected_by(**voter, dead)
        };
        while voters.iter().filter(agrees).count() <= voters.len() / 2 && Instant::now() < deadline
        {
            tokio::time::sleep_until(deadline.min(Instant::now() + FIRST_CAMPAIGN_DELAY)).await;
        }
    }

    /// Campaigns shortly after startup if the group has no leader.
    ///
    /// After a restart of all nodes, Raft's election timeout would take several seconds. So would
    /// the old leader's lease, which openraft renews at startup. If a leader does exist, the other
    /// voters reject the campaign.
    pub(crate) async fn campaign_after_start(self: Arc<Self>, group: Arc<RaftGroup>) {
        let mut delay = STARTUP_DELAY;
        for _ in 0..MAX_CAMPAIGNS {
            // Raft reports term 0 until its task has run, so read the stored term.
            let term = group.log.term();
            tokio::time::sleep(delay).await;
            let leadership = group.current_leadership();
            let has_leader = group.has_leader_commit() || group.log.term() != term;
            if has_leader
                || leadership.role != RaftRole::Follower
                || self.process.stopping.is_cancelled()
            {
                return;
            }
            group.expire_leader_lease().await;
            if self.health.disk.is_degraded() {
                return;
            }
            let Some(rank) = self.rank(&group, None) else { return };
            // Nodes do not start at the same moment, so even the node that campaigns first waits
            // for the delay of one rank.
            tokio::time::sleep(self.delays().per_rank() * (rank + 1)).await;
            if group.current_leadership() == leadership {
                group.trigger_election().await;
            }
            delay = self.delays().retry();
        }
    }

    /// Elects the first leader of a shard that a split has just created. Writes to the shard wait
    /// for this election.
    ///
    /// The other replicas start at about the same time. An attempt that comes too early fails in
    /// the pre-vote, which changes no state, and is repeated.
    pub(crate) async fn campaign_after_split(self: Arc<Self>, group: Arc<RaftGroup>) {
        let term = group.log.term();
        // Raft has only just started, and reports no voters until its task has run.
        let has_voters = group.raft.wait(Some(STARTUP_DELAY));
        let _ = has_voters.metrics(|it| it.membership_config.voter_ids().count() > 0, "").await;
        let Some(rank) = self.rank(&group, None) else { return };
        tokio::time::sleep(self.delays().retry() * rank).await;
        for attempt in 1..=MAX_SPLIT_CAMPAIGNS {
            if group.log.term() != term
                || group.is_stopped()
                || self.process.stopping.is_cancelled()
            {
                return;
            }
            group.trigger_election().await;
            tokio::time::sleep(self.delays().split_retry(attempt)).await;
        }
    }

    /// Starts an election for a group that has no known leader. Each voter first waits for a
    /// different delay, to avoid split votes.
    ///
    /// This election cannot conflict with a valid leader lease. A node that knows no leader has
    /// already voted for another candidate, so it no longer supports the previous leader's lease.
    pub(crate) async fn campaign_if_leaderless(self: Arc<Self>, group: Arc<RaftGroup>) {
        let leadership = group.current_leadership();
        let is_stopping = group.is_stopped() || self.process.stopping.is_cancelled();
        if leadership.leader.is_some()
            || is_stopping
            || group.log.is_uninitialized()
            || self.health.disk.is_degraded()
        {
            return;
        }
        let Some(rank) = self.rank(&group, None) else { return };
        let last_led = group.log.state().last.map_or(0, |last| last.term);
        let failed_terms = leadership.term.saturating_sub(last_led);
        tokio::time::sleep(self.delays().leaderless(rank, failed_terms)).await;
        if group.current_leadership() == leadership && !self.process.stopping.is_cancelled() {
            ::metrics::counter!(metrics::ELECTIONS_TOTAL).increment(1);
            group.trigger_election().await;
        }
    }

    /// Returns this node's campaign rank among the group's live voters, or `None` if it is not a
    /// voter.
    ///
    /// Ranks follow the group's leader preference, so a dead node's shards are spread evenly over
    /// the other nodes.
    fn rank(&self, group: &RaftGroup, dead: Option<NodeId>) -> Option<u32> {
        let voters: Vec<NodeId> = group.raft.voter_ids().map(node_of).collect();
        let mut order: Vec<NodeId> = Vec::new();
        if let Some(topology) = self.membership.topology() {
            let placement = topology.placement_of(group.id);
            order.extend(placement.map(Placement::target_nodes).unwrap_or_default());
        }
        order.extend(voters.iter().copied());
        let mut rank = 0;
        let mut counted = Vec::new();
        for node in order {
            if Some(node) == dead || counted.contains(&node) || !voters.contains(&node) {
                continue;
            }
            counted.push(node);
            if node == self.membership.local_id() {
                return Some(rank);
            }
            if self.membership.is_live_peer(node) {
                rank += 1;
            }
        }
        None
    }

    /// Transfers the leadership of each group that this node leads to the group's preferred leader,
    /// if that replica is stable and has caught up. If a link of this node is cut, transfers the
    /// leaderships to voters that reach more nodes.
    pub(crate) async fn balance_leaders(&self) {
        let Some(topology) = self.membership.topology() else { return };
        if self.membership.is_draining() || self.health.disk.is_degraded() {
            return;
        }
        let (local, has_cut_link) = (self.membership.local_id(), self.membership.has_cut_link());
        let is_ready = |node| self.membership.can_lead(node) && self.is_stable(&topology, node);
        for group in self.replicas.all_groups() {
            let Some(placement) = topology.placement_of(group.id) else { continue };
            if !group.is_leader() || self.is_transferring(&group) {
                continue;
            }
            let transferee = match has_cut_link {
                true => self.better_connected_voter(&group, placement),
                false => choose_transferee(&topology, placement, local, is_ready),
            };
            if let Some(transferee) = transferee {
                self.transfer_if_ready(&group, transferee).await;
            }
        }
    }

    /// Returns `true` if `node` has worked for long enough to get its leaderships back.
    fn is_stable(&self, topology: &Topology, node: NodeId) -> bool {
        let zone = |node| topology.member(node).map(|member| &member.zone);
        let changes_zone =
            !topology.leader_zones().is_empty() && zone(node) != zone(self.membership.local_id());
        self.membership.stability.lock().is_stable(node, changes_zone, Instant::now())
    }

    /// Returns the most preferred of the voters that reach the most nodes, if it reaches more nodes
    /// than this node.
    fn better_connected_voter(&self, group: &RaftGroup, placement: &Placement) -> Option<NodeId> {
        let mut voters = placement.target_nodes();
        voters.extend(group.raft.voter_ids().map(node_of));
        voters.retain(|node| self.membership.can_lead(*node) && self.is_caught_up(group, *node));
        self.membership.stability.lock().better_connected(self.membership.local_id(), &voters)
    }

    /// Returns `true` if this node has started to transfer the group's leadership in this term.
    fn is_transferring(&self, group: &RaftGroup) -> bool {
        let term = group.current_leadership().term;
        self.transfers.lock().get(&group.id).is_some_and(|transfer| transfer.term == term)
    }

    /// Returns `true` if `node` is a voter that is not lagging. Writes pause until a transferee has
    /// the whole log, so it may also lack at most `MAX_TRANSFER_LAG` entries and those in flight.
    pub(super) fn is_caught_up(&self, group: &RaftGroup, node: NodeId) -> bool {
        let Some(raft_id) = group.voter_id(node) else { return false };
        if group.lagging_replicas().contains(&raft_id) {
            return false;
        }
        let max_lag = MAX_TRANSFER_LAG + self.membership.round_trip.max_entries_in_flight();
        let metrics = group.raft.data_metrics();
        let metrics = metrics.borrow_watched();
        let last_index = metrics.last_log.map_or(0, |log_id| log_id.index);
        let matched = metrics.replication.as_ref().and_then(|all| all.get(&raft_id).copied());
        matched.flatten().is_some_and(|matched| matched.index + max_lag >= last_index)
    }

    /// Transfers the leadership if this node is the leader and `transferee` is a live, caught-up
    /// voter.
    pub(crate) async fn transfer_if_ready(&self, group: &RaftGroup, transferee: NodeId) {
        let leadership = group.current_leadership();
        // Without disk space, an elected replica may never apply the first entry of its term.
        let is_blocked =
            leadership.role == RaftRole::LeaderElect && self.health.disk.is_low_on_space();
        if (leadership.role != RaftRole::Leader && !is_blocked)
            || transferee == self.membership.local_id()
            || !self.membership.is_live_peer(transferee)
        {
            return;
        }
        // No separate check that the target node is a voter is needed, because `is_caught_up`
        // includes it.
        if self.is_caught_up(group, transferee) {
            self.transfer(group, transferee, leadership.term).await;
        }
    }

    /// Transfers the leadership to the most preferred voter that is live and has caught up. A leader
    /// calls this after it has removed its own replica from the group.
    pub(crate) async fn hand_over(&self, group: &RaftGroup, placement: &Placement) {
        // Leave a started transfer to `retry_transfers`, which tries another voter after a timeout.
        if self.is_transferring(group) {
            return;
        }
        let mut voters = placement.target_nodes();
        voters.extend(group.raft.voter_ids().map(node_of));
        voters.retain(|node| self.membership.is_live_peer(*node));
        voters.sort_by_key(|node| !self.membership.can_lead(*node));
        if let Some(transferee) = voters.into_iter().find(|node| self.is_caught_up(group, *node)) {
            self.transfer_if_ready(group, transferee).await;
        }
    }

    async fn transfer(&self, group: &RaftGroup, transferee: NodeId, term: u64) {
        let Some(raft_id) = group.voter_id(transferee) else { return };
        // Release the lease first, because the transferee may become leader immediately.
        group.release_lease(term);
        let in_flight = LeaderTransfer { transferee, term, started_at: Instant::now() };
        self.transfers.lock().insert(group.id, in_flight);
        if let Err(error) = group.raft.trigger().transfer_leader(raft_id).await {
            tracing::warn!(group = group.id.0, %error, "failed to transfer leadership, Raft has stopped");
        }
    }

    /// Retries each leadership transfer whose target node died or did not become leader in time.
    ///
    /// The retry goes to another live voter if there is one, and otherwise to the same voter.
    /// Without a retry, the group would accept no proposals until a follower's election timeout
    /// expires.
    pub(crate) async fn retry_transfers(&self) {
        let pending = self.transfers.lock().clone();
        for (id, in_flight) in pending {
            let Some(group) = self.replicas.group(id) else { continue };
            let leadership = group.current_leadership();
            match leadership.leader {
                Some(leader)
                    if leader == self.membership.local_id()
                        && leadership.term == in_flight.term => {}
                // The leadership transfer is still in progress, because no new leader is active
                // yet. Keep waiting.
                _ if !group.has_active_leader() => continue,
                _ => {
                    self.transfers.lock().remove(&id);
                    continue;
                }
            }
            let voters = group.raft.voter_ids().map(node_of);
            let mut candidates =
                Vec::from_iter(voters.filter(|node| self.membership.is_live_peer(*node)));
            // Prefer nodes that are not draining.
            candidates.sort_by_key(|node| self.membership.peer_table.is_draining(*node));
            if candidates.contains(&in_flight.transferee)
                && in_flight.started_at.elapsed() < self.delays().transfer_timeout()
            {
                continue;
            }
            let other = candidates.iter().find(|node| **node != in_flight.transferee);
            if let Some(transferee) = other.or(candidates.first()) {
                self.transfer(&group, *transferee, leadership.term).await;
            }
        }
    }
}

/// Returns the node to which the leader `local` should transfer the group, if any.
fn choose_transferee(
    topology: &Topology,
    placement: &Placement,
    local: NodeId,
    is_ready: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let can_lead = |node: NodeId| topology.member(node).is_some_and(ClusterMember::can_lead);
    let mut eligible = placement.target.iter().filter(|replica| can_lead(replica.node));
    if can_lead(local) {
        // Do not transfer the leadership while the group's replicas are moving to other nodes,
        // because the leader carries out the move.
        let mut preferred = eligible.next()?.node;
        if preferred != local && !is_ready(preferred) {
            // While the preferred leader is down, a node in a better leader zone takes its place.
            let is_better = |node| topology.leader_rank(node) < topology.leader_rank(local);
            preferred = eligible.find(|it| is_better(it.node) && is_ready(it.node))?.node;
        }
        let should_transfer = placement.is_settled() && preferred != local;
        return (should_transfer && is_ready(preferred)).then_some(preferred);
    }
    // Only current voters can take over the leadership.
    let mut ready = eligible.filter(|replica| placement.voters.contains(replica));
    ready.find(|replica| is_ready(replica.node)).map(|replica| replica.node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{member::MemberState, settings::ClusterSettings};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);

    /// Returns a topology with one shard on A, B and C. Nodes not listed in `states` are active.
    fn topology(states: &[(NodeId, MemberState)]) -> Topology {
        let member = |id: NodeId| {
            let state = states.iter().find(|(node, _)| *node == id);
            ClusterMember {
                admitted: true,
                state: state.map_or(MemberState::Active, |(_, state)| *state),
                ..ClusterMember::initial(id, format!("n{id}:7400"), String::new())
            }
        };
        Topology {
            version: 1,
            members: [A, B, C, D].map(member).to_vec(),
            metadata: Placement::initial(&[A, B, C]),
            shards: vec![Placement::initial(&[A, B, C])],
            settings: ClusterSettings::default(),
            features: 0,
            extensions: Default::default(),
        }
    }

    fn transferee_of(topology: &Topology, local: NodeId, dead: &[NodeId]) -> Option<NodeId> {
        choose_transferee(topology, &topology.shards[0], local, |node| !dead.contains(&node))
    }

    #[test]
    fn leadership_moves_to_preferred_leader() {
        let topology = topology(&[]);
        assert_eq!(transferee_of(&topology, B, &[]), Some(A));
        assert_eq!(transferee_of(&topology, A, &[]), None);
    }

    #[test]
    fn draining_node_is_skipped_and_transfers_leadership() {
        let restarting = MemberState::Restarting { boot_id: 5 };
        for state in [MemberState::Draining, MemberState::Leaving, restarting] {
            let topology = topology(&[(A, state)]);
            assert_eq!(transferee_of(&topology, C, &[]), Some(B));
            assert_eq!(transferee_of(&topology, A, &[]), Some(B));
            assert_eq!(transferee_of(&topology, A, &[B]), Some(C), "a dead node must be skipped");
            assert_eq!(transferee_of(&topology, A, &[B, C]), None);
        }
    }

    #[test]
    fn leadership_moves_to_second_leader_zone_while_first_is_down() {
        let mut topology = topology(&[]);
        assert_eq!(transferee_of(&topology, C, &[A]), None);
        (topology.members[0].zone, topology.members[1].zone) = ("a".into(), "b".into());
        topology.extensions.desired.leader_zones = Some(vec!["a".into(), "b".into()]);
        assert_eq!(transferee_of(&topology, C, &[A]), Some(B));
        assert_eq!(transferee_of(&topology, B, &[A]), None);
        assert_eq!(transferee_of(&topology, C, &[]), Some(A));
        // Until the planner has reordered the target, a transfer to B would only be reversed.
        topology.extensions.desired.leader_zones = Some(vec!["b".into()]);
        assert_eq!(transferee_of(&topology, A, &[]), None);
    }

    #[test]
    fn leader_stays_while_replicas_move() {
        let mut moving = topology(&[]);
        moving.shards[0].retarget(&[D, A, C]);
        assert_eq!(transferee_of(&moving, A, &[]), None);
        moving.shards[0].settle();
        assert_eq!(transferee_of(&moving, A, &[]), Some(D));
    }

    #[test]
    fn draining_leader_transfers_to_existing_voter_during_move() {
        let mut moving = topology(&[(A, MemberState::Draining)]);
        moving.shards[0].retarget(&[D, A, C]);
        assert_eq!(transferee_of(&moving, A, &[]), Some(C));
    }
}
