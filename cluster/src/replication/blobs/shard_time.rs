//! Estimates shard time on the node that writes a blob.
//!
//! A blob's id contains the deadline of its upload, measured in shard time. After the wall clock
//! jumps, shard time differs from the wall clock. If the estimate is too early, the replicas reject
//! the upload. If the estimate is too late, the cleanup of an abandoned upload is only delayed.

use std::{collections::BTreeMap, sync::Arc};

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    model::ShardId,
    process::Process,
    replication::{replicas::Replicas, shard::handle::ShardHandle},
};

component! {
    /// Estimates the current shard time, even if this node has no replica of the shard.
    pub(crate) struct ShardTimeEstimator {
        process: Arc<Process>,
        replicas: Arc<Replicas>,
    } state {
        /// The latest reading of each shard's clock, with the instant at which the reading arrived.
        /// A replica sends such a reading when it rejects a blob upload as expired.
        reported: Mutex<BTreeMap<ShardId, (u64, Instant)>>,
    }
}

impl ShardTimeEstimator {
    /// Returns this node's estimate of the current shard time of `shard`, in milliseconds.
    pub(crate) fn shard_time_ms(&self, shard: ShardId) -> u64 {
        let wall_ms = self.process.env.clock.wall_ms();
        let estimate = |replica: &ShardHandle| {
            replica.calendar().to_shard_time_ms(wall_ms).max(replica.time_ms())
        };
        let local_ms = match self.replicas.shards.get(shard) {
            Some(replica) => estimate(&replica),
            // This node has no replica of the shard, so estimate its clock from the shards that do
            // have a replica here. That works because a jump of the wall clock affects all shards
            // in the same way.
            None => self.replicas.shards.all().iter().map(estimate).max().unwrap_or(wall_ms),
        };
        local_ms.max(self.reported_ms(shard).unwrap_or(0))
    }

    /// Records the time on the shard's clock that a replica reported when it rejected an upload as
    /// expired. Later estimates use this time.
    pub(super) fn record(&self, shard: ShardId, time_ms: u64) {
        self.reported.lock().insert(shard, (time_ms, Instant::now()));
    }

    fn reported_ms(&self, shard: ShardId) -> Option<u64> {
        let (time_ms, reported_at) = *self.reported.lock().get(&shard)?;
        Some(time_ms.saturating_add(u64::try_from(reported_at.elapsed().as_millis()).ok()?))
    }
}
