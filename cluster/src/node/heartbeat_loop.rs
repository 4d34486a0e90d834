//! The task that runs a node's periodic work once per heartbeat interval. It checks the disk,
//! sends the heartbeat, starts elections and transfers leaderships.

use std::{collections::BTreeSet, sync::Arc};

use heliograph_storage::GroupId;
use tokio::time::{Instant, sleep};

use super::components::Components;
use crate::replication::membership::failure_detector::HEARTBEAT_INTERVAL;

/// Number of heartbeat intervals between two attempts to move leaderships to each group's preferred
/// node. This is not urgent, and each transfer pauses a group for a few milliseconds.
const LEADER_BALANCE_TICKS: u64 = 10;

/// Runs the periodic work once per heartbeat interval. Never returns.
pub(super) async fn run(node: Arc<Components>) {
    let Components { membership, replicas, health, heartbeats, elections, .. } = &*node;
    let mut leaderless = BTreeSet::new();
    sleep(HEARTBEAT_INTERVAL).await;
    for tick in 1..u64::MAX {
        // Start the timer first, so that the work does not lengthen the interval.
        let next_tick = sleep(HEARTBEAT_INTERVAL);
        node.fail_safe.check_stores();
        for group in replicas.all_groups() {
            group.record_commit_point();
        }
        if health.disk.is_low_on_space() {
            elections.transfer_leaderships(Instant::now()).await;
        }
        heartbeats.send();
        elections.retry_transfers().await;
        leaderless = campaign_for_leaderless_groups(&node, &leaderless);
        if membership.is_draining() {
            // Transfer leaderships away on every tick, because a draining node can still win an
            // election.
            elections.transfer_leaderships(Instant::now()).await;
        }
        if tick.is_multiple_of(LEADER_BALANCE_TICKS) || membership.has_cut_link() {
            elections.balance_leaders().await;
        }
        next_tick.await;
    }
}

/// Starts an election in each group that has no leader, and had none at the `previous` tick.
/// Returns all groups without a leader.
///
/// An election can fail because a vote message is lost, and Raft alone would take seconds to repeat
/// it.
fn campaign_for_leaderless_groups(
    node: &Components,
    previous: &BTreeSet<GroupId>,
) -> BTreeSet<GroupId> {
    let mut leaderless = node.replicas.all_groups();
    leaderless.retain(|group| group.current_leadership().leader.is_none());
    for group in leaderless.iter().filter(|group| previous.contains(&group.id)) {
        let campaign = Arc::clone(&node.elections).campaign_if_leaderless(Arc::clone(group));
        node.process.tasks.spawn("election", campaign);
    }
    leaderless.iter().map(|group| group.id).collect()
}
