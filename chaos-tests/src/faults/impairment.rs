//! Decides whether a simulated faulty network link drops, delays, duplicates or corrupts each
//! datagram. The same seed always gives the same decisions.

use std::{fmt, time::Duration};

use rand::{RngExt as _, rngs::SmallRng};
use serde::{Deserialize, Serialize};

/// The number of times that a datagram is delivered when the faulty link duplicates it.
const MAX_COPIES: usize = 2;

/// The simulated faults of a network link, such as packet loss and delay. A link is healthy if all
/// fields are 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub struct Impairment {
    /// The number of datagrams per 1,000 that are dropped.
    pub loss_per_mille: u16,
    /// The delay added to each datagram, in milliseconds.
    pub delay_ms: u32,
    /// The maximum random delay that is added to `delay_ms`, in milliseconds. Datagrams can be
    /// reordered if this value is larger than the interval between them.
    pub jitter_ms: u32,
    /// The number of datagrams per 1,000 that skip the delay and overtake earlier ones.
    pub reorder_per_mille: u16,
    /// The number of datagrams per 1,000 that are duplicated.
    pub duplicate_per_mille: u16,
    /// The number of datagrams per 1,000 in which one bit is flipped.
    pub corrupt_per_mille: u16,
    /// The bandwidth limit in bytes per second, or 0 for none. Excess datagrams are queued, and
    /// dropped if the queue is full.
    pub bytes_per_second: u64,
}

/// The delays and corruption to apply to one datagram.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DatagramPlan {
    /// The delay before each copy of the datagram is sent. The list is empty if the datagram is
    /// dropped.
    pub delays: Vec<Duration>,
    /// The index of the bit to flip, if any.
    pub flipped_bit: Option<usize>,
}

impl Impairment {
    /// Decides whether to drop, delay, duplicate or corrupt a datagram of `len` bytes. The
    /// bandwidth limit is not included, because the proxy applies it separately.
    pub fn plan(&self, len: usize, rng: &mut SmallRng) -> DatagramPlan {
        let mut roll = |per_mille: u16| per_mille > 0 && rng.random_range(0..1000) < per_mille;
        if roll(self.loss_per_mille) {
            return DatagramPlan::default();
        }
        let (is_reordered, is_duplicated) =
            (roll(self.reorder_per_mille), roll(self.duplicate_per_mille));
        let is_corrupted = roll(self.corrupt_per_mille);
        let copies = if is_duplicated { MAX_COPIES } else { 1 };
        let delay = |rng: &mut SmallRng| match is_reordered {
            true => Duration::ZERO,
            false => {
                let jitter = rng.random_range(0..=u64::from(self.jitter_ms) * 1000);
                Duration::from_micros(u64::from(self.delay_ms) * 1000 + jitter)
            }
        };
        let delays = (0..copies).map(|_| delay(rng)).collect();
        let flipped_bit = (is_corrupted && len > 0).then(|| rng.random_range(0..len * 8));
        DatagramPlan { delays, flipped_bit }
    }

    /// Returns `true` if the link is not impaired.
    pub fn is_none(&self) -> bool {
        *self == Self::default()
    }
}

impl fmt::Display for Impairment {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let per_mille = |value: u16, label: &str| (value > 0).then(|| format!("{value} ‰ {label}"));
        let parts = [
            per_mille(self.loss_per_mille, "lost"),
            (self.delay_ms > 0).then(|| format!("delay {} ms", self.delay_ms)),
            (self.jitter_ms > 0).then(|| format!("jitter {} ms", self.jitter_ms)),
            per_mille(self.reorder_per_mille, "reordered"),
            per_mille(self.duplicate_per_mille, "duplicated"),
            per_mille(self.corrupt_per_mille, "corrupted"),
            (self.bytes_per_second > 0).then(|| format!("{} KB/s", self.bytes_per_second / 1000)),
        ];
        let parts: Vec<String> = parts.into_iter().flatten().collect();
        write!(f, "{}", parts.join(", "))
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng as _;

    use super::*;

    fn plans(impairment: Impairment, seed: u64) -> Vec<DatagramPlan> {
        let mut rng = SmallRng::seed_from_u64(seed);
        (0..10_000).map(|_| impairment.plan(1200, &mut rng)).collect()
    }

    #[test]
    fn default_impairment_leaves_datagrams_unchanged() {
        let unchanged = DatagramPlan { delays: vec![Duration::ZERO], flipped_bit: None };
        assert!(plans(Impairment::default(), 1).iter().all(|plan| *plan == unchanged));
    }

    #[test]
    fn each_impairment_occurs_at_configured_rate() {
        let impairment = Impairment {
            loss_per_mille: 100,
            delay_ms: 10,
            jitter_ms: 5,
            reorder_per_mille: 200,
            duplicate_per_mille: 50,
            corrupt_per_mille: 20,
            bytes_per_second: 0,
        };
        let samples = plans(impairment, 7);
        let count = |predicate: &dyn Fn(&DatagramPlan) -> bool| {
            samples.iter().filter(|plan| predicate(plan)).count()
        };
        assert!((800..1200).contains(&count(&|plan| plan.delays.is_empty())));
        assert!((300..600).contains(&count(&|plan| plan.delays.len() == 2)));
        assert!((100..300).contains(&count(&|plan| plan.flipped_bit.is_some())));
        let is_immediate = |plan: &DatagramPlan| plan.delays.first() == Some(&Duration::ZERO);
        assert!((1500..2100).contains(&count(&is_immediate)));
        let delays = samples.iter().flat_map(|plan| &plan.delays).filter(|delay| !delay.is_zero());
        for delay in delays {
            assert!((10_000..=15_000).contains(&delay.as_micros()), "{delay:?}");
        }
        assert_eq!(
            samples,
            super::tests::plans(impairment, 7),
            "the same seed should produce the same plans"
        );
        assert_ne!(samples, super::tests::plans(impairment, 8));
    }
}
