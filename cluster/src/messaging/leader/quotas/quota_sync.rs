//! Copies the operator's quota settings into the shards that this node leads.
//!
//! Quotas go through each shard's Raft log, so that all replicas enforce the same limits at the
//! same log index.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use tokio::time::Instant;

use crate::{
    ShardHandle, Topology,
    machine::{Command, Ownership, QuotaOverrides, ShardQuotas},
    messaging::leader::led_shards::LedShards,
    model::ShardId,
};

/// Interval between checks for outdated quotas. A new leader may find that its shard still has old
/// quotas.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// Timeout for proposing a quota update. The next check retries a failed update.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// The quotas that each shard is known to enforce, and the Raft term in which this node last
/// verified them.
type SyncedQuotas = BTreeMap<ShardId, (u64, ShardQuotas, QuotaOverrides)>;

/// Keeps the quotas of the shards that this node leads equal to the cluster settings, until the
/// future is dropped.
pub(crate) async fn run_quota_sync(shards: Arc<LedShards>) {
    let (mut topology, mut synced) = (shards.topology.clone(), SyncedQuotas::new());
    loop {
        let current = topology.borrow_and_update().clone();
        if let Some(current) = current {
            sync_shards(&shards, &current, &mut synced).await;
        }
        tokio::select! {
            biased; // Check for changed settings first, so that new quotas apply immediately.
            changed = topology.changed() => if changed.is_err() { return },
            () = tokio::time::sleep(SYNC_INTERVAL) => {}
        }
    }
}

async fn sync_shards(shards: &LedShards, topology: &Topology, synced: &mut SyncedQuotas) {
    let quotas = topology.settings.shard_quotas();
    let outdated = shards.replicas.all().into_iter().filter_map(|shard| {
        let fence = shard.fence()?;
        let desired = (fence.term, quotas, topology.quota_overrides(fence.shard));
        (synced.get(&fence.shard) != Some(&desired)).then_some((shard, desired))
    });
    let syncs = outdated.map(|(shard, desired)| async move {
        let is_synced = sync_quotas(&shard, topology, desired.1).await
            && has_applied_splits(&shard, topology)
            && sync_overrides(&shard, &desired.2).await;
        is_synced.then_some((shard.id(), desired))
    });
    synced.extend(join_all(syncs).await.into_iter().flatten());
}

/// Returns `true` if the shard owns the slots that the shard map assigns to it. Until then, the
/// shard must keep the overrides of all its mailboxes, so that its child inherits them.
fn has_applied_splits(shard: &ShardHandle, topology: &Topology) -> bool {
    let ownership = shard.read(|rows| Ownership::read(rows));
    ownership.is_ok_and(|ownership| ownership.slots() == topology.split_slots(shard.id()))
}

/// Updates a shard's quotas if they differ from `desired`. Returns `true` if the shard is now up to
/// date.
async fn sync_quotas(shard: &ShardHandle, topology: &Topology, desired: ShardQuotas) -> bool {
    let limits = &topology.settings.shard_config;
    let current = shard.read(|rows| ShardQuotas::read(rows, limits));
    current.is_ok_and(|current| current == desired)
        || try_propose(shard, Command::SetQuotas(Box::new(desired))).await
}

/// Updates the individual quotas that an operator has set for mailboxes in a shard, if they differ
/// from `desired`. Returns `true` if the shard is now up to date.
async fn sync_overrides(shard: &ShardHandle, desired: &QuotaOverrides) -> bool {
    shard.read(|rows| QuotaOverrides::read(rows)).is_ok_and(|current| current == *desired)
        || try_propose(shard, Command::SetQuotaOverrides(Box::new(desired.clone()))).await
}

async fn try_propose(shard: &ShardHandle, command: Command) -> bool {
    shard.propose(command, Instant::now() + PROPOSE_TIMEOUT).await.is_ok()
}
