//! Bandwidth limits for clients in bytes per second, with separate limits for upload and download.
//!
//! If a client exceeds its limit, the server delays reads or writes and drops no data. TCP
//! backpressure then slows down the sender.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// Sets the size of the largest allowed burst of traffic. The burst size in bytes is the client's
/// bandwidth limit multiplied by this duration.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// A throttled client waits until it may transfer at least this many bytes, which avoids tiny
/// transfers. If the bytes-per-second limit is lower than this value, that limit is used instead.
const MIN_GRANT_BYTES: u64 = 1024;
/// Number of lock stripes. Locks are held for well under 1 µs, so 16 stripes keep contention low.
const STRIPES: usize = 16;
/// Maximum number of keys in one stripe (a separately locked part of the limiter's table). If a
/// stripe is full of active keys, the bandwidth of further keys is not limited.
const MAX_KEYS_PER_STRIPE: usize = 8_192;

/// The direction of client traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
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

/// Tracks bandwidth usage with the leaky bucket algorithm. Transferred bytes fill the bucket, and
/// it drains at the allowed rate. Only the time at which the bucket will be empty is stored.
#[derive(Clone, Copy, Debug, Default)]
pub struct BandwidthBucket(Option<Instant>);

impl BandwidthBucket {
    /// Returns the number of bytes that may be transferred at `now`. `rate` is in bytes per second,
    /// and 0 means unlimited.
    ///
    /// # Errors
    /// If the allowance is exhausted, returns the time at which to try again.
    pub fn available(self, rate: u64, now: Instant) -> Result<usize, Instant> {
        let Some(until) = self.0.filter(|_| rate > 0) else {
            return Ok(if rate == 0 { usize::MAX } else { bytes(BURST_WINDOW, rate) });
        };
        let remaining = bytes((now + BURST_WINDOW).saturating_duration_since(until), rate);
        let min_grant = MIN_GRANT_BYTES.min(rate);
        if remaining as u64 >= min_grant {
            Ok(remaining)
        } else {
            Err(until + transfer_time(min_grant, rate) - BURST_WINDOW)
        }
    }

    /// Counts `bytes` transferred at `now` toward a bandwidth limit of `rate` bytes per second.
    pub fn consume(&mut self, bytes: usize, rate: u64, now: Instant) {
        if rate > 0 {
            self.0 = Some(self.0.unwrap_or(now).max(now) + transfer_time(bytes as u64, rate));
        }
    }

    /// Returns `true` if the client has used more than half of the bytes that it may transfer in
    /// one burst.
    pub fn is_low(self, rate: u64, now: Instant) -> bool {
        rate > 0 && self.0.is_some_and(|until| until > now + BURST_WINDOW / 2)
    }

    fn is_idle(self, now: Instant) -> bool {
        self.0.is_none_or(|until| until <= now)
    }
}

fn transfer_time(bytes: u64, rate: u64) -> Duration {
    // Round the duration up. A caller that waits for the returned time must then be allowed to
    // transfer all of `bytes`.
    Duration::from_nanos((u128::from(bytes) * 1_000_000_000).div_ceil(rate.into()) as u64)
}

fn bytes(duration: Duration, rate: u64) -> usize {
    usize::try_from(duration.as_nanos() * u128::from(rate) / 1_000_000_000).unwrap_or(usize::MAX)
}

/// Tracks bandwidth per key across all of the key's connections to this node.
pub struct BandwidthLimiter<K> {
    hasher: RandomState,
    stripes: [Mutex<HashMap<K, [BandwidthBucket; 2]>>; STRIPES],
}

impl<K: Clone + Eq + Hash> BandwidthLimiter<K> {
    /// Creates a bandwidth limiter that has no recorded usage.
    #[expect(clippy::new_without_default, reason = "a limiter should be created explicitly")]
    pub fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            stripes: std::array::from_fn(|_| Mutex::new(HashMap::new())),
        }
    }

    fn stripe(&self, key: &K) -> &Mutex<HashMap<K, [BandwidthBucket; 2]>> {
        &self.stripes[self.hasher.hash_one(key) as usize % STRIPES]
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
        let bucket = self.stripe(key).lock().get(key).copied().unwrap_or_default();
        bucket[direction as usize].available(rate, now)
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
        let mut stripe = self.stripe(key).lock();
        if let Some(bucket) = stripe.get_mut(key) {
            bucket[direction as usize].consume(bytes, rate, now);
            return;
        }
        if stripe.len() >= MAX_KEYS_PER_STRIPE {
            stripe.retain(|_, bucket| !bucket.iter().all(|bucket| bucket.is_idle(now)));
        }
        if stripe.len() < MAX_KEYS_PER_STRIPE {
            let mut bucket = [BandwidthBucket::default(); 2];
            bucket[direction as usize].consume(bytes, rate, now);
            stripe.insert(key.clone(), bucket);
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
    fn oversized_transfer_delays_next_transfer() {
        let (mut bucket, now) = (BandwidthBucket::default(), Instant::now());
        bucket.consume(50_000, RATE, now);
        let retry_at = bucket.available(RATE, now).unwrap_err();
        let wait = retry_at.duration_since(now).as_secs_f64();
        assert!((4.0..4.2).contains(&wait), "{wait}");
        assert!(bucket.available(RATE, retry_at).is_ok());
    }
}
