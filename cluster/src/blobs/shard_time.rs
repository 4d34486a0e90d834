//! Estimates a shard's time on the node that writes a blob.
//!
//! A blob's id contains the shard time at which its upload lease expires. After a clock jump, shard
//! time differs from the wall clock. An estimate that is too early makes the replicas reject the
//! upload. An estimate that is too late only delays the cleanup of an abandoned upload.

use std::collections::BTreeMap;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{ShardHandle, model::ShardId, node::context::Context};

/// The shard times that replicas reported when they rejected an upload, and when they did.
#[derive(Debug, Default)]
pub(super) struct ReportedTimes(Mutex<BTreeMap<ShardId, (u64, Instant)>>);

impl ReportedTimes {
    pub(super) fn record(&self, shard: ShardId, time_ms: u64) {
        self.0.lock().insert(shard, (time_ms, Instant::now()));
    }

    fn now_ms(&self, shard: ShardId) -> Option<u64> {
        let (time_ms, reported_at) = *self.0.lock().get(&shard)?;
        Some(time_ms.saturating_add(u64::try_from(reported_at.elapsed().as_millis()).ok()?))
    }
}

/// Returns this node's estimate of the current time of `shard`.
pub(crate) fn shard_time_ms(context: &Context, shard: ShardId) -> u64 {
    let wall_ms = context.env.clock.wall_ms();
    let estimate =
        |replica: &ShardHandle| replica.calendar().to_shard_time_ms(wall_ms).max(replica.time_ms());
    let local_ms = match context.shards.get(shard) {
        Some(replica) => estimate(&replica),
        // Clock jumps affect all shards alike, so the other local shards give the best estimate.
        None => context.shards.all().iter().map(estimate).max().unwrap_or(wall_ms),
    };
    local_ms.max(context.blob_repairer.reported_times.now_ms(shard).unwrap_or(0))
}
