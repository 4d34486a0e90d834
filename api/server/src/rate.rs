//! Rates at this node, of devices and others: GCRA, one timestamp each.

use std::{
    collections::HashMap,
    hash::{BuildHasher as _, Hash, RandomState},
    time::Duration,
};

use heliograph_contracts::Terms;
use http::{HeaderMap, HeaderName, HeaderValue};
use metrics::counter;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{Problem, codes, metrics::RATE_LIMITED};

/// Locks are taken for well under a microsecond; 16 keep threads apart.
const PARTS: usize = 16;
/// Devices remembered a part. When a part is full of devices that are all above their long-time
/// rate, further ones pass uncounted: the limit guards against a few wild clients.
const DEVICES_PER_PART_MAX: usize = 8_192;

/// How often one device may ask.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Rate {
    /// Requests and frames a second over a long time; at least 1.
    pub per_second: u32,
    /// Requests and frames at once.
    pub burst: u32,
}

impl From<Terms> for Rate {
    fn from(terms: Terms) -> Self {
        Self { per_second: terms.requests_per_second, burst: terms.requests_burst }
    }
}

/// What one request did to its device's allowance.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Allowance {
    /// Requests left at once.
    remaining: u32,
    /// Until everything is allowed again.
    full_after: Duration,
    /// Until one more is allowed; zero when this one was.
    retry_after: Duration,
    rate: Rate,
}

impl Allowance {
    /// Refuses what is over the rate.
    ///
    /// # Errors
    /// 429.
    pub fn check(&self) -> Result<(), Problem> {
        if self.retry_after.is_zero() {
            return Ok(());
        }
        counter!(RATE_LIMITED).increment(1);
        Err(Problem::from(codes::RATE_LIMITED).retry_after(ceil_seconds(self.retry_after)))
    }

    /// Adds `RateLimit` and `RateLimit-Policy`.
    pub fn write(&self, headers: &mut HeaderMap) {
        let Rate { per_second, burst } = self.rate;
        let limit =
            Limit { name: "device", most: burst, seconds: Some(burst.div_ceil(per_second)) };
        headers.extend(limit.fields(self.remaining, ceil_seconds(self.full_after)));
    }
}

/// A limit as clients are told of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limit {
    /// What it is called.
    pub name: &'static str,
    /// So many may be there at once …
    pub most: u32,
    /// … or come in as many seconds.
    pub seconds: Option<u32>,
}

impl Limit {
    /// `RateLimit-Policy` and `RateLimit` (draft-ietf-httpapi-ratelimit-headers) where so many are left, and until when.
    pub(crate) fn fields(self, left: u32, seconds: u32) -> [(HeaderName, HeaderValue); 2] {
        let Self { name, most, seconds: window } = self;
        let window = window.map_or(String::new(), |window| format!(";w={window}"));
        let policy = format!("\"{name}\";q={most}{window}");
        let state = format!("\"{name}\";r={left};t={seconds}");
        [("ratelimit-policy", policy), ("ratelimit", state)].map(|(name, value)| {
            let value = HeaderValue::from_str(&value).expect("digits and ASCII words");
            (HeaderName::from_static(name), value)
        })
    }
}

fn ceil_seconds(duration: Duration) -> u32 {
    let seconds = duration.as_secs() + u64::from(duration.subsec_nanos() > 0);
    u32::try_from(seconds).unwrap_or(u32::MAX)
}

/// Counts the requests of each `K`.
pub struct RateLimiter<K> {
    hasher: RandomState,
    parts: [Mutex<HashMap<K, Instant>>; PARTS],
}

impl<K: Clone + Eq + Hash> RateLimiter<K> {
    /// One that has counted nothing.
    #[expect(clippy::new_without_default, reason = "nobody makes one without thinking of it")]
    pub fn new() -> Self {
        Self {
            hasher: RandomState::new(),
            parts: std::array::from_fn(|_| Mutex::new(HashMap::new())),
        }
    }

    /// Takes one request from the allowance of `who` at this `rate`, if there is one.
    pub fn take(&self, who: &K, rate: Rate, now: Instant) -> Allowance {
        self.take_some(who, 1, rate, now)
    }

    /// Returns whether [`RateLimiter::take_some`] would succeed, without taking anything.
    pub fn would_allow(&self, who: &K, count: u32, rate: Rate, now: Instant) -> bool {
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        let part = self.parts[self.hasher.hash_one(who) as usize % PARTS].lock();
        let used = part.get(who).map_or(Duration::ZERO, |until| until.duration_since(now));
        used + interval * count <= interval * rate.burst
    }

    /// Takes so many at once, or none.
    pub fn take_some(&self, who: &K, count: u32, rate: Rate, now: Instant) -> Allowance {
        self.update(who, count, rate, now, false)
    }

    /// Charges for work that is already done, even beyond the allowance. Later requests are
    /// rejected until the debt is paid off.
    pub fn overdraw(&self, who: &K, count: u32, rate: Rate, now: Instant) {
        self.update(who, count, rate, now, true);
    }

    fn update(&self, who: &K, count: u32, rate: Rate, now: Instant, overdraw: bool) -> Allowance {
        // The time that one request takes from the allowance.
        let interval = Duration::from_secs(1) / rate.per_second.max(1);
        let capacity = interval * rate.burst;
        let part = self.hasher.hash_one(who) as usize % PARTS;
        let mut part = self.parts[part].lock();
        let used_until = part.get(who).copied().unwrap_or(now).max(now);
        let next = used_until + interval * count;
        let used = next.duration_since(now);
        if used > capacity && !overdraw {
            let retry_after = used - capacity;
            let full_after = used_until.duration_since(now);
            return Allowance { remaining: 0, full_after, retry_after, rate };
        }
        if part.len() >= DEVICES_PER_PART_MAX && !part.contains_key(who) {
            part.retain(|_, until| *until > now);
        }
        if part.len() < DEVICES_PER_PART_MAX || part.contains_key(who) {
            part.insert(who.clone(), next);
        }
        let left = capacity.saturating_sub(used).as_nanos() / interval.as_nanos().max(1);
        let remaining = u32::try_from(left).unwrap_or(u32::MAX);
        Allowance { remaining, full_after: used, retry_after: Duration::ZERO, rate }
    }
}

#[cfg(test)]
mod tests {
    use heliograph_contracts::model::DeviceId;

    use super::*;

    const RATE: Rate = Rate { per_second: 10, burst: 3 };

    #[test]
    fn burst_passes_then_one_an_interval() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let device = DeviceId::new("a").unwrap();
        let remaining: Vec<_> =
            (0..3).map(|_| limiter.take(&device, RATE, now).remaining).collect();
        assert_eq!(remaining, [2, 1, 0]);
        let refused = limiter.take(&device, RATE, now);
        assert_eq!(refused.retry_after, Duration::from_millis(100));
        assert_eq!(refused.check().unwrap_err().code(), codes::RATE_LIMITED);
        let later = now + Duration::from_millis(100);
        assert!(limiter.take(&device, RATE, later).check().is_ok());
        assert!(limiter.take(&device, RATE, later).check().is_err());
    }

    #[test]
    fn another_rate_is_in_force_at_once() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let device = DeviceId::new("a").unwrap();
        (0..3).for_each(|_| drop(limiter.take(&device, RATE, now).check()));
        assert!(limiter.take(&device, RATE, now).check().is_err());
        let more = Rate { per_second: 10, burst: 5 };
        assert!(limiter.take(&device, more, now).check().is_ok());
        assert!(limiter.take(&device, RATE, now).check().is_err());
    }

    #[test]
    fn several_are_taken_together_or_not_at_all() {
        let (limiter, now) = (RateLimiter::new(), Instant::now());
        assert!(limiter.take_some(&1, 2, RATE, now).check().is_ok());
        assert!(limiter.take_some(&1, 2, RATE, now).check().is_err());
        assert!(limiter.take(&1, RATE, now).check().is_ok());
        assert!(limiter.take(&1, RATE, now).check().is_err());
    }

    #[test]
    fn overdraft_is_paid_off_before_the_next_request_passes() {
        let (limiter, now) = (RateLimiter::new(), Instant::now());
        limiter.overdraw(&1, 12, RATE, now);
        assert_eq!(limiter.take(&1, RATE, now).retry_after, Duration::from_secs(1));
        assert!(limiter.take(&1, RATE, now + Duration::from_secs(1)).check().is_ok());
    }

    #[test]
    fn devices_do_not_share() {
        let limiter = RateLimiter::new();
        let now = Instant::now();
        let (a, b) = (DeviceId::new("a").unwrap(), DeviceId::new("b").unwrap());
        for _ in 0..4 {
            limiter.take(&a, RATE, now);
        }
        assert!(limiter.take(&a, RATE, now).check().is_err());
        assert!(limiter.take(&b, RATE, now).check().is_ok());
    }
}
