//! Rate limits, per client IP address, on submitted records, blobs and key schedules (users' lists
//! of subkeys).

use heliograph_server::{ClientAddr, Rate, RateLimiter};
use tokio::time::Instant;

/// Rate limit on the records submitted from one IP address. It is higher than what all users behind
/// a busy gateway write together.
///
/// Each tag of a record counts as one more record, because it causes a separate write to that tag's
/// list of records.
const RECORD_RATE: Rate = Rate { per_second: 4, burst: 500 };
/// Rate limit, in KiB, on the total size of the records and blobs that one IP address submits. The
/// limit is low because the data is stored permanently.
const VOLUME_RATE: Rate = Rate { per_second: 16, burst: 32 * 1024 };
/// Rate limit, per IP address, on key schedules (users' lists of subkeys) that the server accepts
/// as an exception. The server makes this exception when the author is not one of its users, and
/// when the disk is full. The limit allows a burst of 10, then one every 10 minutes.
const SCHEDULE_RATE: Rate = Rate { per_second: 1, burst: 10 * SCHEDULE_COST };
const SCHEDULE_COST: u32 = 10 * 60;

/// Rate limiter for Mosaic writes. It limits the number and size of the records and blobs that each
/// client IP address submits.
pub(crate) struct WriteLimiter {
    record_limiter: RateLimiter<ClientAddr>,
    schedule_limiter: RateLimiter<ClientAddr>,
    volume_limiter: RateLimiter<ClientAddr>,
}

impl WriteLimiter {
    pub(crate) fn new() -> Self {
        Self {
            record_limiter: RateLimiter::new(),
            schedule_limiter: RateLimiter::new(),
            volume_limiter: RateLimiter::new(),
        }
    }

    /// Counts one submitted record toward the rate limit of the client's IP address. `tags` is the
    /// number of distinct tags on the record, each of which counts as one more record. Returns
    /// `false` if the limit is exceeded.
    pub(crate) fn try_charge_record(&self, client_addr: &ClientAddr, tags: usize) -> bool {
        let cost = u32::try_from(1 + tags).unwrap_or(u32::MAX);
        let rate = client_addr.scale_rate(RECORD_RATE);
        self.record_limiter.acquire_many(client_addr, cost, rate, Instant::now()).check().is_ok()
    }

    /// Counts `bytes` toward the limit on how much data the client's IP address may submit. Returns
    /// `false` if the limit is exceeded.
    pub(crate) fn try_charge_volume(&self, client_addr: &ClientAddr, bytes: usize) -> bool {
        let cost = u32::try_from(1 + bytes / 1024).unwrap_or(u32::MAX);
        let status = self.volume_limiter.acquire_many(
            client_addr,
            cost,
            client_addr.scale_rate(VOLUME_RATE),
            Instant::now(),
        );
        status.check().is_ok()
    }

    /// Counts one key schedule (a user's list of subkeys) toward the rate limit of the client's IP
    /// address. Returns `false` if the limit is exceeded.
    pub(crate) fn try_charge_schedule(&self, client_addr: &ClientAddr) -> bool {
        self.schedule_limiter
            .acquire_many(client_addr, SCHEDULE_COST, SCHEDULE_RATE, Instant::now())
            .check()
            .is_ok()
    }
}
