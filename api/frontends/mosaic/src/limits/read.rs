//! Limits how much CPU time the read requests from one client IP address may use.

use heliograph_cluster_api::{ClusterServices, entities::Entities};
use heliograph_server::{ClientAddr, Rate, RateLimiter};
use tokio::time::Instant;

use crate::{error::MosaicError, records::rows::AUTHOR};

/// Cost of reading one page of records, in the units of the read rate limit. One unit is roughly
/// the CPU time needed to read 1 KiB from a shard.
pub(crate) const WORK_PER_READ: u32 = 64;
/// Rate limit on reads for one client IP address: 100 pages of records per second, with a burst of
/// 5,000.
const WORK_RATE: Rate = Rate { per_second: 100 * WORK_PER_READ, burst: 5_000 * WORK_PER_READ };
/// Number of bytes read from a shard that cost one unit of a client's read rate limit.
const BYTES_PER_WORK: usize = 1024;
/// Number of single-key shard lookups that count as one read toward a client's rate limit. One read
/// is the cost of reading one page of records.
pub(crate) const SHARD_LOOKUPS_PER_READ: usize = 8;

/// Rate limiter for Mosaic reads. It counts the estimated cost of each read toward the limit of the
/// client's IP address.
pub(crate) struct ReadLimiter {
    entities: Entities,
    work_limiter: RateLimiter<ClientAddr>,
}

impl ReadLimiter {
    pub(crate) fn new(cluster: &ClusterServices) -> Self {
        Self { entities: cluster.entities.clone(), work_limiter: RateLimiter::new() }
    }

    /// Counts `reads` read operations toward the rate limit of the client's IP address. Fails if
    /// the limit would be exceeded.
    pub(crate) fn charge_reads(
        &self,
        client_addr: &ClientAddr,
        reads: usize,
    ) -> Result<(), MosaicError> {
        self.charge_work(client_addr, reads.saturating_mul(WORK_PER_READ as usize))
    }

    /// Counts `work` cost units toward the read rate limit of a client's IP address. Call this
    /// before doing the work.
    ///
    /// Fails with [`MosaicError::RateLimited`] if the limit would be exceeded.
    pub(crate) fn charge_work(
        &self,
        client_addr: &ClientAddr,
        work: usize,
    ) -> Result<(), MosaicError> {
        let work = u32::try_from(work).unwrap_or(u32::MAX);
        let status = self.work_limiter.acquire_many(
            client_addr,
            work,
            client_addr.scale_rate(WORK_RATE),
            Instant::now(),
        );
        status.check().map_err(|_| MosaicError::RateLimited)
    }

    /// Counts bytes that were already read toward the read rate limit of a client's IP address.
    ///
    /// The number of bytes is not known before the read, so this call may exceed the limit. The
    /// client's next read then fails.
    pub(crate) fn charge_bytes(&self, client_addr: &ClientAddr, bytes: usize) {
        let work = u32::try_from(bytes / BYTES_PER_WORK).unwrap_or(u32::MAX);
        if work > 0 {
            self.work_limiter.overdraw(
                client_addr,
                work,
                client_addr.scale_rate(WORK_RATE),
                Instant::now(),
            );
        }
    }

    /// Counts one index lookup toward the read rate limit of the client's IP address. The lookup
    /// searches the index of every shard, so its cost grows with the number of shards.
    pub(crate) fn charge_index_lookup(&self, client_addr: &ClientAddr) -> Result<(), MosaicError> {
        self.charge_reads(
            client_addr,
            self.entities.indexes(AUTHOR)?.len().div_ceil(SHARD_LOOKUPS_PER_READ),
        )
    }
}
