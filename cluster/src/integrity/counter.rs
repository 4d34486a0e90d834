//! The progress counter, by which peers notice that a node's disk was rolled back.
//!
//! A node increases its counter after each start, and once a second while it applies entries. It
//! reports each value to its peers after the value is durable. A peer responds with the highest
//! value that it has seen. If that is more than the node has on disk, the disk was rolled back.

use std::{sync::Arc, time::Duration};

use heliograph_storage::{Error, GroupId, LogStore};
use heliograph_transport::NodeId;
use serde::Serialize;
use tokio::time::Instant;

use super::{
    state::{OwnRecord, write_record},
    wire::{self, CHECK_TIMEOUT, Request, Response},
};
use crate::{
    actors::node_message::{NodeMessage, Quarantine},
    context::Context,
    groups::{OWN_COUNTER, PEER_COUNTERS, is_reserved},
    metrics,
    raft::{GroupLog, RaftGroup, compares_counters, durably},
};

/// Minimum time between two increases of a busy node's counter. Each increase costs one small log
/// record on every node. A rollback by less than this may escape the counter.
const ADVANCE_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum number of peers whose counters a node remembers. Each takes up to 18 bytes of a 4 KB
/// record.
const PEERS_MAX: usize = 220;

/// Remembers a peer's counter, and returns the highest value seen from that disk.
pub(super) fn remember(context: &Context, peer: NodeId, disk: u32, counter: u64) -> u64 {
    let mut counters = context.integrity.counters.lock();
    let known = counters.peers.get(&peer).copied();
    let highest = known.filter(|known| known.0 == disk).map_or(0, |known| known.1);
    if counter > highest && (known.is_some() || counters.peers.len() < PEERS_MAX) {
        counters.peers.insert(peer, (disk, counter));
        counters.are_peers_dirty = true;
        context.integrity.changed.notify_one();
    }
    highest.max(counter)
}

/// Reports the counter to each connected peer that has not confirmed its current value.
pub(super) fn report_to_peers(context: &Arc<Context>) {
    for (peer, _) in context.peers() {
        if compares_counters(context.network.as_ref(), peer) != Some(true) {
            continue;
        }
        let is_checked = context.integrity.gate.checked_by.read().contains(&peer);
        let mut counters = context.integrity.counters.lock();
        // Progress since the start must not hide a rollback from a peer that connects later.
        let counter = if is_checked { counters.own.counter } else { counters.at_start };
        if counters.reported.get(&peer) != Some(&counter) && counters.reporting.insert(peer) {
            tokio::spawn(report(Arc::clone(context), peer, counter));
        }
    }
}

async fn report(context: Arc<Context>, peer: NodeId, counter: u64) {
    let integrity = &context.integrity;
    let disk = u32::from_be_bytes(*context.disk.first_chunk().expect("a mark has 16 bytes"));
    let (request, deadline) = (Request::Counter { disk, counter }, Instant::now() + CHECK_TIMEOUT);
    let response = wire::call(context.network.as_ref(), peer, &request, deadline).await;
    if let Some(Response::Counter(highest)) = response {
        let floor = integrity.counters.lock().floor;
        if highest > counter.max(floor) {
            tracing::warn!(%peer, counter, highest, "this node's disk was rolled back");
            mark_rolled_back(&context, highest);
        }
        integrity.gate.checked_by.write().insert(peer);
        integrity.counters.lock().reported.insert(peer, counter);
    }
    integrity.counters.lock().reporting.remove(&peer);
    integrity.changed.notify_one();
}

/// Closes the gate for the replicas on this disk.
///
/// A replica is exempt if it has already voted or appended since the start, together with peers
/// that could not know of the rollback. It may hold the only majority of newly accepted messages.
/// Any conflict then shows on the replica that returns with the older history.
fn mark_rolled_back(context: &Context, highest: u64) {
    ::metrics::counter!(metrics::DISK_ROLLBACKS_TOTAL).increment(1);
    let (integrity, log) = (&context.integrity, context.storages.log.as_ref());
    for group in log.groups().into_iter().filter(|group| !is_reserved(*group)) {
        let is_exempt = context.group(group).is_some_and(|running| running.has_participated());
        if !is_exempt && let Some(incarnation) = held_incarnation(log, group) {
            integrity.gate.rolled_back.write().insert(group, incarnation);
        }
    }
    // Peers remember counters only in a cluster that has activated the feature.
    integrity.enable();
    let mut counters = integrity.counters.lock();
    counters.floor = counters.floor.max(highest);
}

/// Has rolled-back replicas re-seeded, and forgets those whose data is gone.
pub(super) fn reseed_rolled_back(context: &Context) {
    let rolled_back = context.integrity.gate.rolled_back.read().clone();
    for (id, incarnation) in rolled_back {
        let is_held = held_incarnation(context.storages.log.as_ref(), id) == Some(incarnation);
        let running = context.group(id).filter(|group| group.incarnation() == incarnation);
        match running {
            Some(group) if is_indispensable(&group) => {
                tracing::warn!(
                    group = id.0,
                    "keeping a rolled-back replica because its group has no majority without it"
                );
            }
            Some(_) => {
                context.notify_actor(NodeMessage::Quarantine(
                    id,
                    incarnation,
                    Quarantine::Rollback,
                ));
                continue;
            }
            None if is_held => continue,
            None => {}
        }
        context.integrity.gate.rolled_back.write().remove(&id);
    }
}

/// Returns whether the other voters are too few to re-seed this replica.
fn is_indispensable(group: &RaftGroup) -> bool {
    let voters: Vec<u64> = group.raft.voter_ids().collect();
    voters.len() <= 2 && voters.contains(group.raft.node_id())
}

fn held_incarnation(log: &dyn LogStore, group: GroupId) -> Option<u32> {
    GroupLog::held_incarnation(log, group).ok().flatten()
}

/// Increases and saves the counters. The monitor task owns the only instance.
#[derive(Debug, Default)]
pub(super) struct Writer {
    /// The sum of the applied indexes at the last increase.
    applied: u64,
    advanced_at: Option<Instant>,
}

impl Writer {
    /// Saves this node's counter if an increase is due, and the peers' counters if they changed.
    pub(super) async fn save(&mut self, context: &Context) -> Result<(), Error> {
        let (integrity, log) = (&context.integrity, context.storages.log.as_ref());
        if !integrity.is_enabled() {
            return Ok(());
        }
        // The floor is read before the marks, so a saved floor always comes with its marks.
        let counter = self.next_counter(context);
        let own = OwnRecord { counter, rolled_back: integrity.gate.rolled_back.read().clone() };
        if own != integrity.counters.lock().own {
            replace_record(log, OWN_COUNTER, &own).await?;
            integrity.counters.lock().own = own;
        }
        let peers = {
            let mut counters = integrity.counters.lock();
            if counters.peers.len() == PEERS_MAX {
                let current = context.peers();
                counters.peers.retain(|peer, _| current.iter().any(|(node, _)| node == peer));
            }
            std::mem::take(&mut counters.are_peers_dirty).then(|| counters.peers.clone())
        };
        match peers {
            Some(peers) => replace_record(log, PEER_COUNTERS, &peers).await,
            None => Ok(()),
        }
    }

    fn next_counter(&mut self, context: &Context) -> u64 {
        let integrity = &context.integrity;
        let (current, is_start) = {
            let counters = integrity.counters.lock();
            let current = counters.own.counter.max(counters.floor);
            (current, current == counters.at_start)
        };
        if integrity.gate.checked_by.read().is_empty() {
            return current;
        }
        let groups = context.all_groups();
        let led = groups.iter().filter(|group| group.has_heard_a_leader());
        let applied = led.map(|group| group.core.applied().index()).sum();
        let is_due = self.advanced_at.is_none_or(|at| at.elapsed() >= ADVANCE_INTERVAL);
        if is_due && applied != self.applied {
            *self = Self { applied, advanced_at: Some(Instant::now()) };
            // Following the wall clock lets a disk that has moved on with a majority overtake the
            // values that it lost. Otherwise its next restart would take it out of that majority.
            return current.saturating_add(1).max(context.surroundings.clock.wall_ms());
        }
        current.saturating_add(u64::from(is_start))
    }
}

async fn replace_record(
    log: &dyn LogStore,
    group: GroupId,
    record: &(impl Serialize + Sync),
) -> Result<(), Error> {
    // A corrupt log group accepts no writes until it is dropped.
    if log.damage(group).is_some() {
        durably(log, |log, done| log.drop_group(group, done)).await?;
    }
    write_record(log, group, record).await
}

#[cfg(test)]
mod tests {
    use heliograph_storage::VOTE_BYTES_MAX;

    use super::{super::state::PeerRecord, *};

    #[test]
    fn largest_records_fit_a_vote() {
        let nodes = (u16::MAX - 1000..).take(PEERS_MAX).map(NodeId);
        let peers: PeerRecord = nodes.map(|node| (node, (u32::MAX, u64::MAX))).collect();
        assert!(rmp_serde::to_vec(&peers).unwrap().len() <= VOTE_BYTES_MAX);
        let rolled_back = (0..=256).map(|group| (GroupId(group), u32::MAX)).collect();
        let own = OwnRecord { counter: u64::MAX, rolled_back };
        assert!(rmp_serde::to_vec(&own).unwrap().len() <= VOTE_BYTES_MAX);
    }
}
