//! Draining, which moves a node's leaderships to other nodes and keeps new ones away.

use std::{sync::Arc, time::Duration};

use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    election::{Elections, LeaderTransfer},
    heartbeat::Heartbeats,
    metadata_client::MetadataClient,
};
use crate::{
    health::NodeHealth,
    metadata::{MetadataCommand, member::MemberState, topology::Topology},
    replication::{
        membership::Membership,
        raft::{RaftGroup, node_of},
        readiness::monitor,
    },
};

/// Interval for checking whether leadership transfers have completed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout after which a leadership transfer is retried, with another node if possible. The time
/// for `TRANSFER_ROUND_TRIPS` is added to it.
///
/// A transfer normally takes a few milliseconds. The shard accepts no proposals during a transfer,
/// so this timeout must be well below the 1 s that a request may wait.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(250);
/// A transfer needs one round trip for the last entries, and one for the election.
const TRANSFER_ROUND_TRIPS: u32 = 2;

/// Timeout for the request that tells the metadata leader that this node has restarted, which ends
/// the node's drain.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the restart is reported again. The local metadata replica normally applies the
/// change within this time.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Marks this node as draining and not ready, and notifies its peers.
pub(crate) fn start(membership: &Membership, health: &NodeHealth, heartbeats: &Heartbeats) {
    if membership.start_draining() {
        tracing::info!("draining, moving leaderships and clients to other nodes");
        monitor::warn_if_stop_loses_quorum(membership, health);
        heartbeats.send();
    }
}

/// Ends the drain of this node after a restart, if an operator drained the node only until that
/// restart.
pub(crate) async fn undrain_after_restart(
    own_boot_id: u64,
    membership: Arc<Membership>,
    metadata: Arc<MetadataClient>,
) {
    let mut topology = membership.topology.subscribe();
    let drained_boot_id = |current: &Option<Arc<Topology>>| {
        let member = current.as_ref()?.member(membership.local_id())?;
        match member.state {
            MemberState::Restarting { boot_id } if boot_id != own_boot_id => Some(boot_id),
            _ => None,
        }
    };
    while topology.wait_for(|current| drained_boot_id(current).is_some()).await.is_ok() {
        let Some(boot_id) = drained_boot_id(&membership.topology()) else { continue };
        let command = MetadataCommand::Restarted { node: membership.local_id(), boot_id };
        // Ignore the result. The `Restarted` command is idempotent, and this loop repeats it
        // until the local metadata no longer shows the node as restarting.
        metadata.propose(&command, Instant::now() + PROPOSE_TIMEOUT).await;
        tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
    }
}

impl Elections {
    /// Transfers all leaderships to other nodes and returns how many remain at the deadline.
    ///
    /// A transfer counts as remaining until the new leader is active, because its election may need
    /// this node's vote.
    pub(crate) async fn transfer_leaderships(&self, deadline: Instant) -> usize {
        let mut round = 0;
        loop {
            let remaining = self.start_transfers(round).await;
            if remaining == 0 || Instant::now() >= deadline {
                return remaining;
            }
            round += 1;
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Starts a transfer for each local leadership that has none in progress. Returns the number of
    /// leaderships that no other node has taken over yet.
    async fn start_transfers(&self, round: usize) -> usize {
        let mut remaining = 0;
        for group in self.replicas.all_groups() {
            let leadership = group.current_leadership();
            let candidates = self.transfer_candidates(&group);
            if candidates.is_empty() {
                // No other node can lead this group, so there is no transfer to wait for.
                continue;
            }
            let pending = self.transfers.lock().get(&group.id).copied();
            match leadership.leader {
                Some(leader) if leader == self.membership.local_id() => remaining += 1,
                // Count the transfer as unfinished until the new leader is active. The new leader
                // may need this node for a majority to commit the first entry of its term.
                _ if pending.is_some() && !group.has_active_leader() => {
                    remaining += 1;
                    continue;
                }
                _ => continue,
            }
            let pending = pending.filter(|transfer| transfer.term == leadership.term);
            if pending.is_some_and(|transfer| !self.has_timed_out(&transfer)) {
                continue;
            }
            let order = self.order_candidates(&group, candidates, round);
            let mut ready =
                order.iter().filter(|transferee| self.is_caught_up(&group, **transferee));
            let previous = pending.map(|transfer| transfer.transferee);
            let transferee = ready
                .clone()
                .find(|transferee| Some(**transferee) != previous)
                .or_else(|| ready.next());
            if let Some(transferee) = transferee {
                self.transfer_if_ready(&group, *transferee).await;
            }
        }
        remaining
    }

    fn has_timed_out(&self, transfer: &LeaderTransfer) -> bool {
        let round_trip = self.membership.network.round_trip_time(transfer.transferee);
        let round_trip = round_trip.map_or(Duration::ZERO, |time| time.smoothed);
        transfer.started_at.elapsed() >= TRANSFER_TIMEOUT + round_trip * TRANSFER_ROUND_TRIPS
    }

    /// Orders the `candidates` for the leadership of `group`, the best first.
    ///
    /// With leader zones, the group's target gives the order. Otherwise each group starts with
    /// another candidate, which spreads the leaderships.
    fn order_candidates(
        &self,
        group: &RaftGroup,
        mut candidates: Vec<NodeId>,
        round: usize,
    ) -> Vec<NodeId> {
        let first = (group.id.0 as usize + round) % candidates.len();
        candidates.rotate_left(first);
        if let Some(topology) = self.membership.topology()
            && !topology.leader_zones().is_empty()
            && let Some(placement) = topology.placement_of(group.id)
        {
            let position = |node: NodeId| placement.target.iter().position(|it| it.node == node);
            candidates.sort_by_key(|node| position(*node).unwrap_or(usize::MAX));
        }
        candidates
    }

    /// Returns the other voters that can take over the leadership of `group`. Such a voter is live,
    /// is not draining and has enough disk space.
    ///
    /// If no voter qualifies, a draining node also accepts a voter that is low on disk space. Only
    /// a node that is shutting down accepts a draining voter, and only one that keeps running. Any
    /// other transfer could be reversed by the next leader, and the leadership would move
    /// endlessly.
    fn transfer_candidates(&self, group: &RaftGroup) -> Vec<NodeId> {
        let voters = group.raft.voter_ids().map(node_of);
        let others: Vec<NodeId> =
            voters.filter(|node| *node != self.membership.local_id()).collect();
        let eligible: Vec<NodeId> =
            others.iter().copied().filter(|node| self.membership.can_lead(*node)).collect();
        if !eligible.is_empty() || !self.membership.is_draining() || self.membership.is_leaving() {
            return eligible;
        }
        let membership = &self.membership;
        let is_acceptable = |node: &NodeId| {
            let is_live = membership.is_live_peer(*node);
            is_live
                && !membership.peer_table.is_shutting_down(*node)
                && (membership.is_shutting_down() || membership.is_staying(*node))
        };
        others.into_iter().filter(is_acceptable).collect()
    }
}
