//! Bandwidth limits for clients in bytes per second, with separate limits for upload and download.
//!
//! If a client exceeds its limit, the server delays reads or writes and drops no data. TCP
//! backpressure then slows down the sender.

use std::{hash::Hash, marker::PhantomData, time::Duration};

use tokio::time::Instant;

use super::gcra::{Bucket, Buckets, Gcra};

/// A throttled client waits until it may transfer at least this many bytes, which avoids tiny
/// transfers. If the bytes-per-second limit is lower than this value, that limit is used instead.
const MIN_GRANT_BYTES: u64 = 1024;

/// The direction of client traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum TrafficDirection {
    /// Data received from the client.
    Inbound,
    /// Data sent to the client.
    Outbound,
}

/// Limits a client's upload and download bandwidth.
pub trait Throttle: Send + Sync {
    /// Returns the number of bytes that may be transferred now.
    ///
    /// # Errors
    /// If the allowance is exhausted, returns the time at which to try again.
    fn available(&self, direction: TrafficDirection) -> Result<usize, Instant>;

    /// Counts `bytes` transferred in `direction` toward the client's bandwidth limit.
    fn consume(&self, direction: TrafficDirection, bytes: usize);
}

/// The recent traffic of one connection or client in one direction.
#[derive(Clone, Copy, Debug, Default)]
pub struct BandwidthBucket(Bucket);

impl BandwidthBucket {
    /// Returns the number of bytes that may be transferred at `now`. `rate` is in bytes per second,
    /// and 0 means unlimited.
    ///
    /// # Errors
    /// If the allowance is exhausted, returns the time at which to try again.
    pub fn available(self, rate: u64, now: Instant) -> Result<usize, Instant> {
        if rate == 0 {
            return Ok(usize::MAX);
        }
        let backlog = self.0.backlog(now);
        match limit(rate).wait(backlog, MIN_GRANT_BYTES.min(rate)) {
            Duration::ZERO => Ok(limit(rate).available(backlog).try_into().unwrap_or(usize::MAX)),
            wait => Err(now + wait),
        }
    }

    /// Counts `bytes` transferred at `now` toward a bandwidth limit of `rate` bytes per second.
    pub fn consume(&mut self, bytes: usize, rate: u64, now: Instant) {
        if rate > 0 {
            self.0.add(limit(rate).cost(bytes as u64), now);
        }
    }

    /// Returns `true` if the client has used more than half of the bytes that it may transfer in
    /// one burst.
    pub fn is_low(self, rate: u64, now: Instant) -> bool {
        rate > 0 && limit(rate).available(self.0.backlog(now)) < rate.div_ceil(2)
    }
}

/// Returns the limit for `rate` bytes per second. A burst may contain the traffic of 1 s.
fn limit(rate: u64) -> Gcra {
    Gcra::new(rate, Duration::from_secs(1), rate)
}

/// Tracks bandwidth per key across all of the key's connections to this node.
pub struct BandwidthLimiter<K> {
    buckets: Buckets,
    key: PhantomData<fn(&K)>,
}

impl<K: Hash> BandwidthLimiter<K> {
    /// Creates a bandwidth limiter that has no recorded usage.
    #[expect(clippy::new_without_default, reason = "a limiter should be created explicitly")]
    pub fn new() -> Self {
        Self { buckets: Buckets::new("bandwidth_limits"), key: PhantomData }
    }

    /// Returns the number of bytes that `key` may transfer at `now`. `rate` is in bytes per second,
    /// and 0 means unlimited.
    ///
    /// # Errors
    /// If the allowance is exhausted, returns the time at which to try again.
    pub fn available(
        &self,
        key: &K,
        direction: TrafficDirection,
        rate: u64,
        now: Instant,
    ) -> Result<usize, Instant> {
        BandwidthBucket(self.buckets.get((key, direction))).available(rate, now)
    }

    /// Counts `bytes` transferred at `now` toward the bandwidth limit of `key`. `rate` is that
    /// limit in bytes per second.
    pub fn consume(
        &self,
        key: &K,
        direction: TrafficDirection,
        bytes: usize,
        rate: u64,
        now: Instant,
    ) {
        if rate > 0 {
            let cost = limit(rate).cost(bytes as u64);
            self.buckets.update((key, direction), now, |bucket| bucket.add(cost, now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const RATE: u64 = 10_000;

    #[test]
    fn sustained_rate_is_enforced_per_key_and_direction() {
        let limiter = BandwidthLimiter::new();
        let (start, mut sent) = (Instant::now(), 0);
        let mut now = start;
        while sent < 100_000 {
            match limiter.available(&"a", TrafficDirection::Inbound, RATE, now) {
                Ok(available) => {
                    let bytes = available.min(3_000);
                    limiter.consume(&"a", TrafficDirection::Inbound, bytes, RATE, now);
                    sent += bytes;
                }
                Err(retry_at) => {
                    assert!(retry_at > now, "the retry time should be in the future");
                    now = retry_at;
                }
            }
        }
        let elapsed = now.duration_since(start).as_secs_f64();
        assert!((8.9..=10.1).contains(&elapsed), "{elapsed}");
        assert!(
            limiter.available(&"a", TrafficDirection::Outbound, RATE, now).is_ok(),
            "the other direction should be unaffected"
        );
        assert!(limiter.available(&"b", TrafficDirection::Inbound, RATE, now).is_ok());
        assert_eq!(
            limiter.available(&"a", TrafficDirection::Inbound, 0, now),
            Ok(usize::MAX),
            "a rate of 0 should remove the limit"
        );
    }

    #[test]
    fn idle_client_saves_up_only_one_burst() {
        let (mut bucket, now) = (BandwidthBucket::default(), Instant::now());
        bucket.consume(1, RATE, now);
        assert_eq!(bucket.available(RATE, now + Duration::from_secs(60)), Ok(RATE as usize));
    }

    #[test]
    fn oversized_transfer_delays_next_transfer() {
        let (mut bucket, now) = (BandwidthBucket::default(), Instant::now());
        bucket.consume(50_000, RATE, now);
        let retry_at = bucket.available(RATE, now).unwrap_err();
        let wait = retry_at.duration_since(now).as_secs_f64();
        assert!((4.0..4.2).contains(&wait), "{wait}");
        assert!(bucket.available(RATE, retry_at).is_ok());
    }
}
