//! Decides whether a node that was restored from a backup starts a new cluster.
//!
//! The restored node is the only voter of every group, so it could start alone. But the operator may
//! have restored several nodes, or the cluster may already run. The node therefore starts only if
//! every other node responds, and is empty or has an unused copy of the same backup and a higher id.
//! The other restored nodes later learn from the cluster that they can erase their copies.

use std::{collections::BTreeSet, time::Duration};

use futures_util::{StreamExt as _, stream};
use heliograph_transport::{GuestCallError, NodeId};
use tokio::time::{Instant, sleep, sleep_until};

use super::{announcer::ANNOUNCEMENT_WAIT, seed_client::resolve_seeds};
use crate::{
    process::{Process, pending_restore::PendingRestore},
    replication::membership::Membership,
    rpc::{
        call_as_guest,
        join::{GetPresence, Presence},
    },
};

/// Pause between two rounds of calls. Each call costs a TLS handshake.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for one call, which the receiver answers from memory.
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// Number of calls in flight. It bounds the handshakes in a cluster of hundreds of nodes.
const MAX_CONCURRENT_CALLS: usize = 16;

/// Waits until this node may start a cluster from its restored data. Never returns if another node
/// starts the cluster.
pub(super) async fn wait_for_turn(
    process: &Process,
    membership: &Membership,
    restore: &PendingRestore,
) {
    let mut logged = None;
    loop {
        let Some(obstacle) = find_obstacle(process, membership, restore).await else { return };
        if logged.as_ref() != Some(&obstacle) {
            tracing::warn!(reason = obstacle, "waiting to start the restored cluster");
        }
        logged = Some(obstacle);
        sleep(RETRY_INTERVAL).await;
    }
}

/// Asks all other nodes, and returns the first reason why this node must not start the cluster.
async fn find_obstacle(
    process: &Process,
    membership: &Membership,
    restore: &PendingRestore,
) -> Option<String> {
    let (config, network) = (&process.config, membership.network.as_ref());
    let mut seeds = config.seeds.clone();
    seeds.retain(|seed| Some(seed) != config.address.as_ref());
    seeds.extend(restore.others.iter().map(|(_, address)| address.clone()));
    if seeds.is_empty() {
        sleep_until(process.started_at + ANNOUNCEMENT_WAIT).await;
    }
    let mut addresses = BTreeSet::from_iter(membership.announced_by());
    for seed in &seeds {
        let resolved = resolve_seeds(network, std::slice::from_ref(seed)).await;
        if resolved.is_empty() {
            return Some(format!("{seed} has no address: start that node, or check DNS"));
        }
        addresses.extend(resolved);
    }
    let calls = stream::iter(addresses).map(|address| async move {
        let deadline = Instant::now() + CALL_TIMEOUT;
        let result = call_as_guest(network, &address, &GetPresence, deadline).await;
        (address, result)
    });
    let results: Vec<_> = calls.buffered(MAX_CONCURRENT_CALLS).collect().await;
    obstacle(config.node, restore, &results)
}

type CallResult = Result<(NodeId, Presence), GuestCallError>;

fn obstacle(
    local: NodeId,
    restore: &PendingRestore,
    results: &[(String, CallResult)],
) -> Option<String> {
    let mut responded = BTreeSet::new();
    for (address, result) in results {
        let (node, response) = match result {
            Ok((node, response)) => (*node, response),
            Err(error) => {
                return Some(format!(
                    "the node at {address} does not respond ({error}): start it, and keep any \
                     data that it has"
                ));
            }
        };
        responded.insert(node);
        let problem = match response {
            _ if node == local => continue,
            Presence::NoCluster(known) if !known.iter().any(|it| it.id == node && it.has_data) => {
                continue;
            }
            Presence::Restored(backup) if *backup != restore.backup => {
                "was restored from another backup: move aside the data directory of the node with \
                 the wrong backup"
            }
            Presence::Restored(_) if node > local => continue,
            Presence::Restored(_) => "was restored too, and will start the cluster",
            Presence::InCluster | Presence::NoCluster(_) => {
                "is already part of a cluster, and may have newer data than the backup: to keep \
                 that data, follow docs/guides/lost-quorum.md; to discard it, stop that node and \
                 move its data directory aside"
            }
        };
        return Some(format!("node {node} {problem}"));
    }
    let (node, address) = restore.others.iter().find(|(node, _)| !responded.contains(node))?;
    Some(format!("node {node} was not found at {address}: start it, or check DNS"))
}
