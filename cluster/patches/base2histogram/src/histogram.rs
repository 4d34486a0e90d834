//! A histogram with logarithmic buckets.

use std::marker::PhantomData;

use crate::PercentileStats;

/// The number of buckets per power of two. With 4, a reported percentile is at most 25% too low.
const SUB_BUCKETS: usize = 4;
const SUB_BUCKET_BITS: u32 = SUB_BUCKETS.trailing_zeros();

/// A histogram with logarithmic buckets. It allocates only the buckets up to the largest recorded
/// value, at most 252.
///
/// `T` exists only for compatibility with the original crate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    counts: Vec<u64>,
    samples: u64,
    marker: PhantomData<T>,
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

impl<T> Histogram<T> {
    /// Creates an empty histogram.
    pub fn new() -> Self {
        Self { counts: Vec::new(), samples: 0, marker: PhantomData }
    }

    /// Records one occurrence of `value`.
    pub fn record(&mut self, value: u64) {
        self.record_n(value, 1);
    }

    /// Records `count` occurrences of `value`.
    pub fn record_n(&mut self, value: u64, count: u64) {
        let bucket = bucket_index(value);
        if bucket >= self.counts.len() {
            self.counts.resize(bucket + 1, 0);
        }
        self.counts[bucket] = self.counts[bucket].saturating_add(count);
        self.samples = self.samples.saturating_add(count);
    }

    /// Returns the number of recorded values.
    pub fn total(&self) -> u64 {
        self.samples
    }

    /// Returns the quantile `permille / 1000`, rounded down to its bucket's lower bound. Returns 0
    /// if the histogram is empty.
    pub fn permille(&self, permille: u64) -> u64 {
        let rank = (u128::from(self.samples) * u128::from(permille)).div_ceil(1000).max(1);
        let mut cumulative = 0_u128;
        for (bucket, count) in self.counts.iter().enumerate() {
            cumulative += u128::from(*count);
            if cumulative >= rank {
                return bucket_lower_bound(bucket);
            }
        }
        0
    }

    /// Returns common percentiles of the recorded values.
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats {
            samples: self.samples,
            p0_1: self.permille(1),
            p1: self.permille(10),
            p5: self.permille(50),
            p10: self.permille(100),
            p50: self.permille(500),
            p90: self.permille(900),
            p99: self.permille(990),
            p99_9: self.permille(999),
        }
    }

    /// Returns the lower bound and count of each non-empty bucket.
    pub(crate) fn buckets(&self) -> impl Iterator<Item = (u64, u64)> + '_ {
        let counts = self.counts.iter().enumerate().filter(|(_, count)| **count > 0);
        counts.map(|(bucket, count)| (bucket_lower_bound(bucket), *count))
    }
}

/// Returns the bucket for a value. Values below [`SUB_BUCKETS`] have one bucket each. For larger
/// values, the bits after the highest set bit select a bucket within the power of two.
fn bucket_index(value: u64) -> usize {
    let Some(shift) = value.checked_ilog2().and_then(|high| high.checked_sub(SUB_BUCKET_BITS))
    else {
        return usize::try_from(value).unwrap_or(0);
    };
    let sub_bucket = usize::try_from(value >> shift).unwrap_or(0) % SUB_BUCKETS;
    (shift as usize + 1) * SUB_BUCKETS + sub_bucket
}

/// Returns the smallest value in a bucket. This is the inverse of [`bucket_index`].
fn bucket_lower_bound(bucket: usize) -> u64 {
    match bucket / SUB_BUCKETS {
        0 => bucket as u64,
        magnitude => ((SUB_BUCKETS + bucket % SUB_BUCKETS) as u64) << (magnitude - 1),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn buckets_are_contiguous() {
        let mut last = 0;
        for bucket in 0..252 {
            let value = bucket_lower_bound(bucket);
            assert_eq!(bucket_index(value), bucket, "{value}");
            assert!(
                bucket == 0 || value > last && bucket_index(value - 1) == bucket - 1,
                "{value}"
            );
            assert!(
                value < 8 || (value - last) * 4 <= value,
                "a bucket's lower bound should be within 25% of its values"
            );
            last = value;
        }
        assert_eq!(bucket_index(u64::MAX), 251);
    }

    #[test]
    fn percentiles_match_recorded_values() {
        let mut histogram: Histogram = Histogram::new();
        assert_eq!(histogram.percentile_stats().p50, 0);
        for value in 1..=1000 {
            histogram.record(value);
        }
        let stats = histogram.percentile_stats();
        assert_eq!((stats.samples, stats.p0_1, stats.p1, stats.p5), (1000, 1, 10, 48));
        assert_eq!((stats.p10, stats.p50, stats.p90), (96, 448, 896));
        assert_eq!((stats.p99, stats.p99_9), (896, 896));
        histogram.record_n(u64::MAX, 9_000);
        assert_eq!((histogram.total(), histogram.percentile_stats().p50), (10_000, 7 << 61));
    }

    #[test]
    fn small_values_allocate_few_buckets() {
        let mut histogram: Histogram = Histogram::new();
        assert_eq!(histogram.counts.capacity(), 0);
        (0..128).for_each(|value| histogram.record(value));
        assert!(histogram.counts.len() <= 24);
    }
}
