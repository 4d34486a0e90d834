//! Bytes a second, each way. Whoever is over their rate waits, and loses nothing: TCP tells the other side to go more
//! slowly.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use parking_lot::Mutex;
use tokio::time::Instant;

/// What may go at once: the rate of so long.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// The least that is worth a turn, where the rate allows it.
const MIN_GRANT_BYTES: u64 = 1024;
/// Locks are taken for well under a microsecond; 16 keep threads apart.
const STRIPES: usize = 16;
/// Those remembered a part. When it is full of such that are all over their rate, further ones pass uncounted.
const MAX_KEYS_PER_STRIPE: usize = 8_192;

/// Where bytes go.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum TrafficDirection {
    /// From the client.
    Inbound,
    /// To the client.
    Outbound,
}

/// How fast a client sends and gets.
pub trait Throttle: Send + Sync {
    /// How many bytes may go now.
    ///
    /// # Errors
    /// From when on there may be some, where there may be none now.
    fn available(&self, direction: TrafficDirection) -> Result<usize, Instant>;

    /// So many went.
    fn consume(&self, direction: TrafficDirection, bytes: usize);
}

/// What went lately: until when it takes its rate.
#[derive(Clone, Copy, Debug, Default)]
pub struct BandwidthBucket(Option<Instant>);

impl BandwidthBucket {
    /// How many bytes may go at `now`, at so many a second; 0 bounds nothing.
    ///
    /// # Errors
    /// See [`Throttle::available`].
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

    /// So many went at `now`.
    pub fn consume(&mut self, bytes: usize, rate: u64, now: Instant) {
        if rate > 0 {
            self.0 = Some(self.0.unwrap_or(now).max(now) + transfer_time(bytes as u64, rate));
        }
    }

    /// Whether more than half of what may go at once went.
    pub fn is_low(self, rate: u64, now: Instant) -> bool {
        rate > 0 && self.0.is_some_and(|until| until > now + BURST_WINDOW / 2)
    }

    fn is_idle(self, now: Instant) -> bool {
        self.0.is_none_or(|until| until <= now)
    }
}

fn transfer_time(bytes: u64, rate: u64) -> Duration {
    // Rounded up, so that who waits so long may go on.
    Duration::from_nanos((u128::from(bytes) * 1_000_000_000).div_ceil(rate.into()) as u64)
}

fn bytes(duration: Duration, rate: u64) -> usize {
    usize::try_from(duration.as_nanos() * u128::from(rate) / 1_000_000_000).unwrap_or(usize::MAX)
}

/// What went of each `K` at this node, over all of its connections.
pub struct BandwidthLimiter<K> {
    hasher: RandomState,
    stripes: [Mutex<HashMap<K, [BandwidthBucket; 2]>>; STRIPES],
}

impl<K: Clone + Eq + Hash> BandwidthLimiter<K> {
    /// One that has counted nothing.
    #[expect(clippy::new_without_default, reason = "nobody makes one without thinking of it")]
    pub fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            stripes: std::array::from_fn(|_| Mutex::new(HashMap::new())),
        }
    }

    fn stripe(&self, key: &K) -> &Mutex<HashMap<K, [BandwidthBucket; 2]>> {
        &self.stripes[self.hasher.hash_one(key) as usize % STRIPES]
    }

    /// See [`BandwidthBucket::available`].
    ///
    /// # Errors
    /// See [`Throttle::available`].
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

    /// See [`BandwidthBucket::consume`].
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
                    assert!(retry_at > now, "time goes on");
                    now = retry_at;
                }
            }
        }
        let elapsed = now.duration_since(start).as_secs_f64();
        assert!((8.9..=10.1).contains(&elapsed), "{elapsed}");
        assert!(
            limiter.available(&"a", TrafficDirection::Outbound, RATE, now).is_ok(),
            "the other way is free"
        );
        assert!(limiter.available(&"b", TrafficDirection::Inbound, RATE, now).is_ok());
        assert_eq!(
            limiter.available(&"a", TrafficDirection::Inbound, 0, now),
            Ok(usize::MAX),
            "it was taken back"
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
