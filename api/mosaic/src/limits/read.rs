//! Per-address rate limit on the work that reads cause.

use heliograph_cluster_api::{Cluster, entities::Entities};
use heliograph_server::{ClientAddr, Rate, RateLimiter};
use tokio::time::Instant;

use crate::{error::MosaicError, records::rows::AUTHOR};

/// The cost of one read of a page of records, in work units. One unit is roughly the CPU time that
/// reading 1 KiB from a shard takes.
pub(crate) const WORK_PER_READ: u32 = 64;
/// The work that one address may cause: 100 reads per second, and 5,000 in a burst.
const WORK_RATE: Rate = Rate { per_second: 100 * WORK_PER_READ, burst: 5_000 * WORK_PER_READ };
/// Bytes read from a shard per work unit.
const BYTES_PER_WORK: usize = 1024;
/// Number of single-key shard lookups that cost as much as reading one page of records.
pub(crate) const SHARD_LOOKUPS_PER_READ: usize = 8;

/// Charges the cost of reads to client addresses.
pub(crate) struct ReadLimiter {
    entities: Entities,
    work_limiter: RateLimiter<ClientAddr>,
}

impl ReadLimiter {
    pub(crate) fn new(cluster: &Cluster) -> Self {
        Self { entities: cluster.entities.clone(), work_limiter: RateLimiter::new() }
    }

    /// Charges `reads` cluster reads against the client address's rate limit.
    pub(crate) fn charge_reads(
        &self,
        client_addr: &ClientAddr,
        reads: usize,
    ) -> Result<(), MosaicError> {
        self.charge_work(client_addr, reads.saturating_mul(WORK_PER_READ as usize))
    }

    /// Charges for work before it is done.
    ///
    /// Fails with [`MosaicError::RateLimited`] if the address cannot afford the work.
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

    /// Charges for bytes that were read. Their number is not known in advance, so this may put the
    /// address in debt, which makes its next read fail.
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

    /// Charges for looking up one key in the indexes of all shards.
    pub(crate) fn charge_index_lookup(&self, client_addr: &ClientAddr) -> Result<(), MosaicError> {
        self.charge_reads(
            client_addr,
            self.entities.indexes(AUTHOR)?.len().div_ceil(SHARD_LOOKUPS_PER_READ),
        )
    }
}
