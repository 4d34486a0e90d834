//! The state of a rate limit for each client. [`heliograph_cluster_api::gcra`] has the algorithm.

use std::hash::Hash;

use heliograph_cache::LimitTable;
pub(super) use heliograph_cluster_api::gcra::Bucket;
pub use heliograph_cluster_api::gcra::Gcra;
use tokio::time::Instant;

use super::client_table;

/// One bucket per key. A full table forgets the keys with the smallest backlogs.
pub(super) struct Buckets(LimitTable<Bucket>);

impl Buckets {
    /// Creates an empty table. `name` is its label in the metrics.
    pub(super) fn new(name: &'static str) -> Self {
        Self(client_table(name, 32))
    }

    pub(super) fn get(&self, key: impl Hash) -> Bucket {
        self.0.get(self.0.hash(key)).unwrap_or_default()
    }

    pub(super) fn update<R>(
        &self,
        key: impl Hash,
        now: Instant,
        change: impl FnOnce(&mut Bucket) -> R,
    ) -> R {
        let importance = |bucket: &Bucket| bucket.backlog(now).as_nanos() as u64;
        self.0.update(self.0.hash(key), Bucket::default(), importance, change)
    }
}
