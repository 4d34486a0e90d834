//! Draining, which moves a node's leaderships to other nodes and keeps new ones away.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    coordination::{election, heartbeat, metadata_client},
    metadata::{MetadataCommand, member::MemberState, topology::Topology},
    node::context::Context,
    raft::{RaftGroup, node_of},
};

/// Interval for checking whether leadership transfers have completed.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Timeout after which a leadership transfer is retried, with another node if possible.
///
/// A transfer normally takes a few milliseconds. The shard accepts no proposals meanwhile, so this
/// must be well below the 1 s that a request may wait.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(250);

/// Timeout for reporting to the metadata leader that a drained node has restarted.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay before the restart is reported again. The local metadata replica normally applies the
/// change within this time.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// Marks this node as draining and not ready, and notifies its peers.
pub(crate) fn start(context: &Context) {
    if !context.is_draining.swap(true, Ordering::Relaxed) {
        tracing::info!("draining, moving leaderships and clients to other nodes");
        crate::readiness::monitor::warn_if_stop_loses_quorum(context);
        heartbeat::send(context);
    }
}

/// Reactivates this node if its previous process was drained for a restart.
pub(crate) async fn undrain_after_restart(context: Arc<Context>) {
    let mut topology = context.topology.subscribe();
    let drained_boot_id = |current: &Option<Arc<Topology>>| {
        let member = current.as_ref()?.member(context.local_id())?;
        match member.state {
            MemberState::Restarting { boot_id } if boot_id != context.boot_id => Some(boot_id),
            _ => None,
        }
    };
    let work = async {
        while topology.wait_for(|current| drained_boot_id(current).is_some()).await.is_ok() {
            let Some(boot_id) = drained_boot_id(&context.topology()) else { continue };
            let command = MetadataCommand::Restarted { node: context.local_id(), boot_id };
            // The command is idempotent, so repeat it until the local metadata shows its effect.
            metadata_client::propose(&context, &command, Instant::now() + PROPOSE_TIMEOUT).await;
            tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
        }
    };
    context.stopping.run_until_cancelled(work).await;
}

/// Transfers all leaderships to other nodes and returns how many remain at the deadline.
///
/// A transfer counts as remaining until the new leader is active, because its election may need
/// this node's vote.
pub(crate) async fn transfer_leaderships(context: &Arc<Context>, deadline: Instant) -> usize {
    let mut round = 0;
    loop {
        let remaining = start_transfers(context, round).await;
        if remaining == 0 || Instant::now() >= deadline {
            return remaining;
        }
        round += 1;
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Starts a transfer for each local leadership that has none in progress. Returns the number of
/// leaderships that no other node has taken over yet.
async fn start_transfers(context: &Context, round: usize) -> usize {
    let mut remaining = 0;
    for group in context.all_groups() {
        let leadership = group.current_leadership();
        let candidates = transfer_candidates(context, &group);
        if candidates.is_empty() {
            // No other node can lead this group, so there is no transfer to wait for.
            continue;
        }
        let pending = context.transfers.lock().get(&group.id).copied();
        match leadership.leader {
            Some(leader) if leader == context.local_id() => remaining += 1,
            // The new leader may need this node for a majority to commit the first entry of its
            // term.
            _ if pending.is_some() && !group.has_active_leader() => {
                remaining += 1;
                continue;
            }
            _ => continue,
        }
        let pending = pending.filter(|transfer| transfer.term == leadership.term);
        if pending.is_some_and(|transfer| transfer.started_at.elapsed() < TRANSFER_TIMEOUT) {
            continue;
        }
        let first = group.id.0 as usize + round;
        let order = candidates.iter().cycle().skip(first % candidates.len()).take(candidates.len());
        let mut ready = order.filter(|transferee| election::is_caught_up(&group, **transferee));
        let previous = pending.map(|transfer| transfer.transferee);
        let transferee = ready
            .clone()
            .find(|transferee| Some(**transferee) != previous)
            .or_else(|| ready.next());
        if let Some(transferee) = transferee {
            election::transfer_if_ready(context, &group, *transferee).await;
        }
    }
    remaining
}

/// Returns the voters that can take over the leadership: live, not draining and with enough disk
/// space.
///
/// If there are none, a draining node falls back to any live voter. A node that is only low on
/// space keeps the leadership, which would otherwise circulate among full nodes.
fn transfer_candidates(context: &Context, group: &RaftGroup) -> Vec<NodeId> {
    let voters = group.raft.voter_ids().map(node_of);
    let others: Vec<NodeId> = voters.filter(|node| *node != context.local_id()).collect();
    let eligible: Vec<NodeId> =
        others.iter().copied().filter(|node| context.can_lead(*node)).collect();
    if !eligible.is_empty() || !context.is_draining() {
        return eligible;
    }
    let detector = context.detector.lock();
    others.into_iter().filter(|node| detector.is_live(*node)).collect()
}
