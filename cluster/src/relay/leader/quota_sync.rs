//! Has the shards that are led here go by what operators set: what replicas decide by comes to them through the log.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::Feature;
use tokio::time::Instant;

use super::service::ShardService;
use crate::{
    ShardHandle, Topology,
    machine::{Command, Outcome, QuotaOverrides, ShardQuotas},
    model::ShardId,
};

/// A new leader may find a shard that goes by older ones; it looks this often.
const SYNC_INTERVAL: Duration = Duration::from_millis(500);
/// How long a shard may take; then it is asked again.
const PROPOSE_TIMEOUT: Duration = Duration::from_secs(2);

/// Which shards are known to go by which bounds, and in which term of this node that was seen.
type SyncedQuotas = BTreeMap<ShardId, (u64, ShardQuotas, QuotaOverrides)>;

impl ShardService {
    /// See the module. Runs until it is dropped.
    pub(crate) async fn run_quota_sync(self: Arc<Self>) {
        let (mut topology, mut synced) = (self.deps.topology.clone(), SyncedQuotas::new());
        loop {
            let current = topology.borrow_and_update().clone();
            if let Some(current) =
                current.filter(|current| current.has_feature(Feature::RuntimeSettings))
            {
                self.sync_shards(&current, &mut synced).await;
            }
            tokio::select! {
                biased; // a change is in force at once
                changed = topology.changed() => if changed.is_err() { return },
                () = tokio::time::sleep(SYNC_INTERVAL) => {}
            }
        }
    }

    async fn sync_shards(&self, topology: &Topology, synced: &mut SyncedQuotas) {
        let quotas = topology.settings.shard_quotas();
        let outdated = self.deps.shards.all().into_iter().filter_map(|shard| {
            let fence = shard.fence()?;
            let desired = (fence.term, quotas, topology.quota_overrides(fence.shard));
            (synced.get(&fence.shard) != Some(&desired)).then_some((shard, desired))
        });
        let syncs = outdated.map(|(shard, desired)| async move {
            let is_synced = sync_quotas(&shard, topology, desired.1).await
                && sync_overrides(&shard, &desired.2).await;
            is_synced.then_some((shard.id(), desired))
        });
        synced.extend(join_all(syncs).await.into_iter().flatten());
    }
}

/// Brings a shard to go by these bounds; whether it does.
async fn sync_quotas(shard: &ShardHandle, topology: &Topology, desired: ShardQuotas) -> bool {
    let limits = &topology.settings.shard_config;
    let current = shard.read(|rows| ShardQuotas::read(rows, limits));
    current.is_ok_and(|current| current == desired)
        || try_propose(shard, Command::SetQuotas(Box::new(desired))).await
}

/// The same for single mailboxes.
async fn sync_overrides(shard: &ShardHandle, desired: &QuotaOverrides) -> bool {
    shard.read(|rows| QuotaOverrides::read(rows)).is_ok_and(|current| current == *desired)
        || try_propose(shard, Command::SetQuotaOverrides(Box::new(desired.clone()))).await
}

async fn try_propose(shard: &ShardHandle, command: Command) -> bool {
    let outcome = shard.propose(command, Instant::now() + PROPOSE_TIMEOUT).await;
    matches!(outcome, Ok(Outcome::QuotasSet))
}
