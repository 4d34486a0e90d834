//! What a node does when its disk fails, or fills up.
//!
//! **Failed**: a write or sync of the log, the rows or a snapshot failed. What the disk holds is
//! unknown from then on, so the node's replicas stop: they lead no more, vote no more and take
//! nothing more. The node lives: it routes its clients' requests to the leaders on other nodes, and
//! is not ready. Its process restarts it once the disk is well; opening the stores writes anew what
//! may not be on disk.
//!
//! **Short**: there is less free space than the configured minimum. The node hands its leaderships
//! to nodes that have space, and takes no new messages where it cannot. It keeps following, and takes
//! what makes room: acknowledgements, expiry, checkpoints, snapshots.
//!
//! Its beats say so. One whose disk failed names itself as suspected: peers elect others at once. One
//! that is short says that, and keeps the leaderships that nobody with space can take.

use std::sync::Arc;

use crate::{
    membership::heartbeat,
    metrics,
    node::{context::Context, disk_watchdog},
};

/// Looks at the stores; the first failure stops every replica. Answers whether there is one.
pub(crate) fn check_stores(context: &Arc<Context>) -> bool {
    let Some(reason) = context.stores.failure() else { return false };
    if !context.disk_health.record_failure(&reason) {
        return true;
    }
    tracing::error!(
        %reason,
        "this node's disk failed: it leads nothing and stores nothing until it is well again"
    );
    ::metrics::gauge!(metrics::FAIL_SAFE).set(1.0);
    let groups = context.all_groups();
    // The licences end before anybody else may lead.
    for group in &groups {
        group.retire();
    }
    heartbeat::send(context);
    for group in groups {
        tokio::spawn(async move {
            if let Err(error) = group.raft.shutdown().await {
                tracing::debug!(group = group.id.0, %error, "raft had stopped before");
            }
        });
    }
    true
}

/// Looks at the free space.
pub(crate) async fn check_free_space(context: &Arc<Context>) {
    let Some(disk) = disk_watchdog::disk_usage(context).await else { return };
    ::metrics::gauge!(metrics::DISK_FREE_BYTES).set(disk.free_bytes as f64);
    context.disk_health.record_space(disk.free_bytes, disk.total_bytes);
    let min_free = context.config.min_free_disk_bytes;
    if min_free == 0 {
        return;
    }
    match context.disk_health.update_low_space(disk.free_bytes, min_free) {
        (false, true) => {
            tracing::error!(
                free_bytes = disk.free_bytes,
                min_free,
                "short of disk space: this node takes no new messages and leads nothing; free some"
            );
            // Ahead of its leaderships, which its peers would else hand back.
            heartbeat::send(context);
        }
        (true, false) => tracing::info!(free_bytes = disk.free_bytes, "enough disk space again"),
        _ => {}
    }
}
