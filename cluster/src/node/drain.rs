//! Going away: no leadership comes to a draining node, and those it has go to nodes that stay.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use heliograph_transport::NodeId;
use tokio::time::Instant;

use crate::{
    membership::{election, heartbeat, metadata_client},
    metadata::{MetadataCommand, member::MemberState, topology::Topology},
    node::context::Context,
    raft::{RaftGroup, node_of},
};

/// How often to look whether the heirs have taken over.
const POLL_INTERVAL: Duration = Duration::from_millis(20);
/// A leadership that has not moved after this is offered anew, to another heir where there is
/// one. A transfer takes a round trip, a flush and an election: some milliseconds; meanwhile the
/// shard takes no proposals, so this is a part of the second that a request may wait.
const TRANSFER_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the registry's leader may take to hear that a drained node is back.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before it is told again: what it noted is here by then.
const PROPOSE_RETRY_DELAY: Duration = Duration::from_millis(100);

/// From here on this node is not ready, and its peers know that it goes away.
pub(crate) fn start(context: &Context) {
    if !context.is_draining.swap(true, Ordering::Relaxed) {
        tracing::info!("draining: leaderships and clients move to other nodes");
        crate::node::health_monitor::warn_if_stop_loses_quorum(context);
        heartbeat::send(context);
    }
}

/// Has this node take its full part again once it was drained for the restart that brought it here.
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
            // Told again until the registry here says so: repeating changes nothing.
            metadata_client::propose(&context, &command, Instant::now() + PROPOSE_TIMEOUT).await;
            tokio::time::sleep(PROPOSE_RETRY_DELAY).await;
        }
    };
    context.stopping.run_until_cancelled(work).await;
}

/// Moves all leaderships away; answers how many are left when none is or the deadline has come. One
/// that nobody has taken yet is left: who goes before its heir is elected takes a vote along.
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

/// Offers each leadership of this node to an heir, unless that is under way; answers how many this
/// node has, or had and nobody has yet.
async fn start_transfers(context: &Context, round: usize) -> usize {
    let mut remaining = 0;
    for group in context.all_groups() {
        let leadership = group.current_leadership();
        let candidates = transfer_candidates(context, &group);
        if candidates.is_empty() {
            // Nobody else could lead: what this node leads ends with it.
            continue;
        }
        let pending = context.transfers.lock().get(&group.id).copied();
        match leadership.leader {
            Some(leader) if leader == context.local_id() => remaining += 1,
            // Its entry of the new term may need this node's disk for a majority.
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

/// The voters that live, stay and have space. A node that goes away takes whoever lives where there
/// is none such; one that is short of space stays what it is: the others are as short as itself, and
/// it would go round and round.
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
