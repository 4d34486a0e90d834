//! Who leads: elections after a death and after a start, and the handing over of leadership (design
//! decision 3).

use std::{sync::Arc, time::Duration};

use heliograph_transport::NodeId;
use openraft::async_runtime::WatchReceiver;
use tokio::time::Instant;

use crate::{
    metadata::{group_placement::Placement, member::Member, topology::Topology},
    metrics,
    node::context::{Context, LeaderTransfer},
    raft::{RaftGroup, node_of},
    shard::handle::Role,
};

/// The first-ranked follower runs after this: its peers have heard of the death as well by then.
const FIRST_CAMPAIGN_DELAY: Duration = Duration::from_millis(15);
/// Each further rank waits this much longer (design decision 3).
const DELAY_PER_RANK: Duration = Duration::from_millis(150);
/// How often a follower runs before it leaves the matter to Raft's own timeouts.
const MAX_CAMPAIGNS: u32 = 4;
/// After a start, followers wait this long for a living leader to be heard before they run. Longer
/// than a leader's licence (`LEADER_LEASE_TTL`, a second) lasts on what this node may have answered
/// before it went down, and twice as long as heartbeats are apart.
const STARTUP_DELAY: Duration = Duration::from_millis(1100);
/// A preferred leader this many entries behind is not ready yet.
const MAX_TRANSFER_LAG: u64 = 64;
/// A transfer that has not arrived after this is begun anew. It takes a round trip and an election:
/// some milliseconds.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(700);

/// Ends a dead leader's lease on this follower and runs for leader when its turn comes.
pub(crate) async fn replace_leader(context: Arc<Context>, group: Arc<RaftGroup>, dead: NodeId) {
    if context.stopping.is_cancelled() {
        return;
    }
    group.expire_leader_lease().await;
    if context.disk_health.is_degraded() {
        return; // it votes for others, where it can
    }
    let Some(rank) = rank(&context, &group, Some(dead)) else { return };
    let mut delay = FIRST_CAMPAIGN_DELAY + DELAY_PER_RANK * rank;
    for _ in 0..MAX_CAMPAIGNS {
        tokio::time::sleep(delay).await;
        let leader = group.current_leadership().leader;
        let has_leader = leader.is_some_and(|leader| leader != dead);
        let is_stopping = group.is_stopped() || context.stopping.is_cancelled();
        if has_leader || is_stopping || context.detector.lock().is_live(dead) {
            return;
        }
        ::metrics::counter!(metrics::ELECTIONS_TOTAL).increment(1);
        group.expire_leader_lease().await;
        group.trigger_election().await;
        delay = DELAY_PER_RANK * 2;
    }
}

/// After a start of all nodes nobody leads, and Raft's own timeouts would take seconds to find out:
/// the first in rank runs once it hears a majority. Where a leader lives the others refuse.
pub(crate) async fn campaign_after_start(context: Arc<Context>, group: Arc<RaftGroup>) {
    let mut delay = STARTUP_DELAY;
    for _ in 0..MAX_CAMPAIGNS {
        let term = group.current_leadership().term;
        tokio::time::sleep(delay).await;
        let leadership = group.current_leadership();
        let has_leader = group.has_leader_commit() || leadership.term != term;
        if has_leader || leadership.role != Role::Follower || context.stopping.is_cancelled() {
            return;
        }
        group.expire_leader_lease().await;
        let Some(rank) = rank(&context, &group, None) else { return };
        // Nodes do not start at the same moment: the first in rank gives the others a step, too.
        tokio::time::sleep(DELAY_PER_RANK * (rank + 1)).await;
        if group.current_leadership() == leadership {
            group.trigger_election().await;
        }
        delay = DELAY_PER_RANK * 2;
    }
}

/// Runs for a group that nobody leads, when this node's turn comes. Who knows of no leader has voted
/// for another since the last one, so there is no promise left that a vote could break.
pub(crate) async fn campaign_if_leaderless(context: Arc<Context>, group: Arc<RaftGroup>) {
    let leadership = group.current_leadership();
    let is_stopping = group.is_stopped() || context.stopping.is_cancelled();
    if leadership.leader.is_some()
        || is_stopping
        || group.log.is_uninitialized()
        || context.disk_health.is_degraded()
    {
        return;
    }
    let Some(rank) = rank(&context, &group, None) else { return };
    tokio::time::sleep(FIRST_CAMPAIGN_DELAY + DELAY_PER_RANK * rank).await;
    if group.current_leadership() == leadership && !context.stopping.is_cancelled() {
        ::metrics::counter!(metrics::ELECTIONS_TOTAL).increment(1);
        group.trigger_election().await;
    }
}

/// This node's place among the live voters of the group; `None` for a node that does not vote. The
/// order begins at the preferred leaders, so that a dead node's shards fall to all others alike.
fn rank(context: &Context, group: &RaftGroup, dead: Option<NodeId>) -> Option<u32> {
    let voters: Vec<NodeId> = group.raft.voter_ids().map(node_of).collect();
    let mut order: Vec<NodeId> = Vec::new();
    if let Some(topology) = context.topology() {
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
        if node == context.local_id() {
            return Some(rank);
        }
        if context.detector.lock().is_live(node) {
            rank += 1;
        }
    }
    None
}

/// Hands leadership to the preferred replica where that one is ready for it. A node that is to lead
/// nothing hands it to any that may.
pub(crate) async fn balance_leaders(context: &Context) {
    let Some(topology) = context.topology() else { return };
    if context.is_draining() || context.disk_health.is_degraded() {
        return;
    }
    for group in context.all_groups() {
        let Some(placement) = topology.placement_of(group.id) else { continue };
        let transferee = choose_transferee(&topology, placement, context.local_id(), |node| {
            context.can_lead(node)
        });
        if let Some(transferee) = transferee {
            transfer_if_ready(context, &group, transferee).await;
        }
    }
}

/// To whom `local`, if it leads, should hand the group. Pure.
fn choose_transferee(
    topology: &Topology,
    placement: &Placement,
    local: NodeId,
    is_ready: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let can_lead = |node: NodeId| topology.member(node).is_some_and(Member::can_lead);
    let mut eligible = placement.target.iter().filter(|replica| can_lead(replica.node));
    if can_lead(local) {
        // While replicas move the leader stays what it is: it looks after the move.
        let preferred = eligible.next()?.node;
        let should_transfer = placement.is_settled() && preferred != local;
        return (should_transfer && is_ready(preferred)).then_some(preferred);
    }
    // Only a replica that is in place has a vote, and what it takes to lead.
    let mut ready = eligible.filter(|replica| placement.voters.contains(replica));
    ready.find(|replica| is_ready(replica.node)).map(|replica| replica.node)
}

/// Hands leadership to `heir` if this node leads and `heir` lives, votes and is caught up.
pub(crate) async fn transfer_if_ready(context: &Context, group: &RaftGroup, transferee: NodeId) {
    let leadership = group.current_leadership();
    if leadership.role != Role::Leader
        || transferee == context.local_id()
        || !context.detector.lock().is_live(transferee)
    {
        return;
    }
    // Only a voter can take over.
    if is_caught_up(group, transferee) {
        transfer(context, group, transferee, leadership.term).await;
    }
}

/// Whether `node`'s replica lacks little of what this leader has.
pub(crate) fn is_caught_up(group: &RaftGroup, node: NodeId) -> bool {
    let Some(raft_id) = group.voter_id(node) else { return false };
    let metrics = group.raft.data_metrics();
    let metrics = metrics.borrow_watched();
    let last_index = metrics.last_log.map_or(0, |log_id| log_id.index);
    let matched = metrics.replication.as_ref().and_then(|all| all.get(&raft_id).copied());
    matched.flatten().is_some_and(|matched| matched.index + MAX_TRANSFER_LAG >= last_index)
}

async fn transfer(context: &Context, group: &RaftGroup, transferee: NodeId, term: u64) {
    let Some(raft_id) = group.voter_id(transferee) else { return };
    // The heir may lead at once: from here on this node acts no more.
    group.release_lease(term);
    let in_flight = LeaderTransfer { transferee, term, started_at: Instant::now() };
    context.transfers.lock().insert(group.id, in_flight);
    if let Err(error) = group.raft.trigger().transfer_leader(raft_id).await {
        tracing::warn!(group = group.id.0, %error, "raft is gone");
    }
}

/// Looks after leaderships on their way: one whose heir died or does not take it goes to another
/// live voter, or once more to the same where there is no other. Otherwise the leader would take no
/// proposals until its followers' timeouts end.
pub(crate) async fn retry_transfers(context: &Context) {
    let pending = context.transfers.lock().clone();
    for (id, in_flight) in pending {
        let Some(group) = context.group(id) else { continue };
        let leadership = group.current_leadership();
        match leadership.leader {
            Some(leader) if leader == context.local_id() && leadership.term == in_flight.term => {}
            // The heir is being elected, or takes over.
            _ if !group.has_active_leader() => continue,
            _ => {
                context.transfers.lock().remove(&id);
                continue;
            }
        }
        let voters = group.raft.voter_ids().map(node_of);
        let mut candidates: Vec<NodeId> = {
            let detector = context.detector.lock();
            voters.filter(|node| detector.is_live(*node)).collect()
        };
        // Those that stay first.
        candidates.sort_by_key(|node| context.peer_table.is_draining(*node));
        if candidates.contains(&in_flight.transferee)
            && in_flight.started_at.elapsed() < TRANSFER_TIMEOUT
        {
            continue;
        }
        let other = candidates.iter().find(|node| **node != in_flight.transferee);
        if let Some(transferee) = other.or(candidates.first()) {
            transfer(context, &group, *transferee, leadership.term).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::{member::MemberState, topology::ClusterSettings};

    const A: NodeId = NodeId(1);
    const B: NodeId = NodeId(2);
    const C: NodeId = NodeId(3);
    const D: NodeId = NodeId(4);

    /// One shard on A, B and C, of which these are in another state than active.
    fn topology(states: &[(NodeId, MemberState)]) -> Topology {
        let member = |id: NodeId| {
            let state = states.iter().find(|(node, _)| *node == id);
            Member {
                admitted: true,
                state: state.map_or(MemberState::Active, |(_, state)| *state),
                ..Member::initial(id, format!("n{id}:7400"), String::new())
            }
        };
        Topology {
            version: 1,
            members: [A, B, C, D].map(member).to_vec(),
            metadata: Placement::initial(&[A, B, C]),
            shards: vec![Placement::initial(&[A, B, C])],
            settings: ClusterSettings::default(),
            features: 0,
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
            assert_eq!(transferee_of(&topology, A, &[B]), Some(C), "it waits for nobody dead");
            assert_eq!(transferee_of(&topology, A, &[B, C]), None);
        }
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
