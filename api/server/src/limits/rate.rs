//! Node-local rate limiting with the generic cell rate algorithm (GCRA), which stores one timestamp
//! per key.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use heliograph_cluster_api::ClientPolicy;
use http::{HeaderMap, HeaderName, HeaderValue};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Number of lock stripes. Locks are held for well under 1 µs, so 16 stripes keep contention low.
const STRIPES: usize = 16;
/// Maximum number of keys in one stripe (a separately locked part of the limiter's table). If a
/// stripe is full of active keys, further keys are not rate limited. This is acceptable because the
/// limiter is meant to stop only a few abusive clients.
const MAX_KEYS_PER_STRIPE: usize = 8_192;

/// A rate limit with a sustained rate and a burst size.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Sustained number of requests or frames per second. Must be at least 1.
    pub per_second: u32,
    /// Maximum number of requests or frames in a burst.
    pub burst: u32,
}

impl From<ClientPolicy> for Rate {
    fn from(policy: ClientPolicy) -> Self {
        Self { per_second: policy.requests_per_second, burst: policy.requests_burst }
    }
}

/// The result of a rate limit check for one request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RateLimitStatus {
    /// Number of further requests that the client may send immediately without exceeding the rate
    /// limit.
    remaining: u32,
    /// Time until the full burst allowance is restored.
    reset_after: Duration,
    /// Time until the request would be allowed, or zero if it was allowed.
    pub(crate) retry_after: Duration,
    rate: Rate,
}

impl RateLimitStatus {
    /// Adds the `RateLimit` and `RateLimit-Policy` headers.
    pub fn write_headers(&self, headers: &mut HeaderMap) {
        let Rate { per_second, burst } = self.rate;
        let limit = LimitPolicy {
            name: "device",
            quota: burst,
            window_secs: Some(burst.div_ceil(per_second)),
        };
        headers.extend(limit.to_headers(self.remaining, ceil_seconds(self.reset_after)));
    }
}

/// A limit as it is reported in the `RateLimit-Policy` header.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LimitPolicy {
    /// Name of the policy in the header.
    pub name: &'static str,
    /// Maximum number of uses, such as requests, within `window_secs`. If `window_secs` is `None`,
    /// this is the maximum number of concurrent uses.
    pub quota: u32,
    /// Length of the window in seconds, or `None` for a concurrency limit.
    pub window_secs: Option<u32>,
}

impl LimitPolicy {
    /// Builds the `RateLimit-Policy` and `RateLimit` headers
    /// (draft-ietf-httpapi-ratelimit-headers).
    pub(crate) fn to_headers(
        self,
        remaining: u32,
        reset_secs: u32,
    ) -> [(HeaderName, HeaderValue); 2] {
        let Self { name, quota, window_secs: window } = self;
        let window = window.map_or(String::new(), |window| format!(";w={window}"));
        let policy = format!("\"{name}\";q={quota}{window}");
        let state = format!("\"{name}\";r={remaining};t={reset_secs}");
        [("ratelimit-policy", policy), ("ratelimit", state)].map(|(name, value)| {
            let value = HeaderValue::from_str(&value).expect("the header value is ASCII");
            (HeaderName::from_static(name), value)
        })
    }
}

pub(crate) fn ceil_seconds(duration: Duration) -> u32 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    u32::try_from(seconds).unwrap_or(u32::MAX)
}

/// A rate limiter with a separate allowance for each key.
pub struct RateLimiter<K> {
    hasher: RandomState,
    stripes: [Mutex<HashMap<K, Instant>>; STRIPES],
}

impl<K: Clone + Eq + Hash> RateLimiter<K> {
    /// Creates a rate limiter that has no recorded requests.
    #[expect(clippy::new_without_default, reason = "a limiter should be created explicitly")]
    pub fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            stripes: std::array::from_fn(|_| Mutex::new(HashMap::new())),
        }
    }

    /// Checks whether `key` may make one more request under `rate`, and counts the request if it is
    /// allowed.
    pub fn acquire(&self, key: &K, rate: Rate, now: Instant) -> RateLimitStatus {
        self.acquire_many(key, 1, rate, now)
    }

    /// Returns `true` if [`RateLimiter::acquire_many`] would allow `count` requests for `key`. Does
    /// not count the requests.
    pub fn would_allow(&self, key: &K, count: u32, rate: Rate, now: Instant) -> bool {
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        let stripe = self.stripes[self.hasher.hash_one(key) as usize % STRIPES].lock();
        let used = stripe.get(key).map_or(Duration::ZERO, |until| until.duration_since(now));
        used + interval * count <= interval * rate.burst
    }

    /// Checks whether `key` may make `count` more requests under `rate`. Counts all of them if they
    /// are allowed, and none of them otherwise.
    pub fn acquire_many(&self, key: &K, count: u32, rate: Rate, now: Instant) -> RateLimitStatus {
        self.update(key, count, rate, now, false)
    }

    /// Counts `count` requests for `key` even if they exceed the rate limit. Use this for work that
    /// is already done. Later requests are rejected until `key` is within the limit again.
    pub fn overdraw(&self, key: &K, count: u32, rate: Rate, now: Instant) {
        self.update(key, count, rate, now, true);
    }

    fn update(
        &self,
        key: &K,
        count: u32,
        rate: Rate,
        now: Instant,
        overdraw: bool,
    ) -> RateLimitStatus {
        // The rate limiter measures usage as time instead of counting requests. Each request costs
        // `interval`, which is the time between two requests at the allowed rate.
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        let capacity = interval * rate.burst;
        let stripe = self.hasher.hash_one(key) as usize % STRIPES;
        let mut stripe = self.stripes[stripe].lock();
        let used_until = stripe.get(key).copied().unwrap_or(now).max(now);
        let next = used_until + interval * count;
        let used = next.duration_since(now);
        if used > capacity && !overdraw {
            let retry_after = used - capacity;
            let reset_after = used_until.duration_since(now);
            return RateLimitStatus { remaining: 0, reset_after, retry_after, rate };
        }
        if stripe.len() >= MAX_KEYS_PER_STRIPE && !stripe.contains_key(key) {
            stripe.retain(|_, until| *until > now);
        }
        if stripe.len() < MAX_KEYS_PER_STRIPE || stripe.contains_key(key) {
            stripe.insert(key.clone(), next);
        }
        let available = capacity.saturating_sub(used).as_nanos() / interval.as_nanos().max(1);
        let remaining = u32::try_from(available).unwrap_or(u32::MAX);
        RateLimitStatus { remaining, reset_after: used, retry_after: Duration::ZERO, rate }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_cluster_api::model::DeviceId;

    use super::*;

    const RATE: Rate = Rate { per_second: 10, burst: 3 };

    #[test]
    fn allows_burst_then_one_request_per_interval() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let device = DeviceId::new("a").unwrap();
        let remaining: Vec<_> =
            (0..3).map(|_| limiter.acquire(&device, RATE, now).remaining).collect();
        assert_eq!(remaining, [2, 1, 0]);
        let rejected = limiter.acquire(&device, RATE, now);
        assert_eq!(rejected.retry_after, Duration::from_millis(100));
        assert_eq!(rejected.check().unwrap_err().code(), crate::codes::RATE_LIMITED);
        let later = now + Duration::from_millis(100);
        assert!(limiter.acquire(&device, RATE, later).check().is_ok());
        assert!(limiter.acquire(&device, RATE, later).check().is_err());
    }

    #[test]
    fn changed_rate_applies_immediately() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let device = DeviceId::new("a").unwrap();
        (0..3).for_each(|_| drop(limiter.acquire(&device, RATE, now).check()));
        assert!(limiter.acquire(&device, RATE, now).check().is_err());
        let higher = Rate { per_second: 10, burst: 5 };
        assert!(limiter.acquire(&device, higher, now).check().is_ok());
        assert!(limiter.acquire(&device, RATE, now).check().is_err());
    }

    #[test]
    fn acquire_many_is_all_or_nothing() {
        let (limiter, now) = (RateLimiter::new(), Instant::now());
        assert!(limiter.acquire_many(&1, 2, RATE, now).check().is_ok());
        assert!(limiter.acquire_many(&1, 2, RATE, now).check().is_err());
        assert!(limiter.acquire(&1, RATE, now).check().is_ok());
        assert!(limiter.acquire(&1, RATE, now).check().is_err());
    }

    #[test]
    fn overdraft_delays_next_request() {
        let (limiter, now) = (RateLimiter::new(), Instant::now());
        limiter.overdraw(&1, 12, RATE, now);
        assert_eq!(limiter.acquire(&1, RATE, now).retry_after, Duration::from_secs(1));
        assert!(limiter.acquire(&1, RATE, now + Duration::from_secs(1)).check().is_ok());
    }

    #[test]
    fn devices_have_independent_limits() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let (a, b) = (DeviceId::new("a").unwrap(), DeviceId::new("b").unwrap());
        for _ in 0..4 {
            limiter.acquire(&a, RATE, now);
        }
        assert!(limiter.acquire(&a, RATE, now).check().is_err());
        assert!(limiter.acquire(&b, RATE, now).check().is_ok());
    }
}
