//! How often, and for how long, the machine itself stands still: no latency can be better.
//!
//! A thread on each core looks at the clock and does nothing else. Where it does not get to look for
//! a while, the core was somebody else's: the host's, the kernel's, another program's.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;
use tokio::time::Instant;

use crate::load::histogram::{LatencyHistogram, LatencySummary};

/// A shorter time without a look at the clock is a timer or an interrupt, and not told.
const MIN_STALL: Duration = Duration::from_millis(1);

/// What the machine took for itself.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StallReport {
    /// For how long it was watched.
    pub seconds: f64,
    /// Each core that this process may use.
    pub cores: Vec<CoreStalls>,
}

/// What one core was taken away for.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct CoreStalls {
    /// Its number.
    pub core: usize,
    /// The share of the time, in percent, that was lost in stalls of a millisecond or more.
    pub lost_percent: f64,
    /// These stalls.
    pub stalls: LatencySummary,
}

/// Watches all cores for `time`. Nothing else should run.
///
/// # Errors
/// When threads cannot be bound to cores.
pub async fn run(duration: Duration) -> Result<StallReport> {
    tokio::task::spawn_blocking(move || measure_all_cores(duration)).await?
}

fn measure_all_cores(duration: Duration) -> Result<StallReport> {
    let allowed = sched_getaffinity(None).context("cannot tell which cores there are")?;
    let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let cores = thread::scope(|scope| {
        let threads: Vec<_> =
            cores.map(|core| scope.spawn(move || measure_core(core, duration))).collect();
        threads
            .into_iter()
            .map(|handle| handle.join().expect("a watcher does not panic"))
            .collect::<Result<_>>()
    })?;
    Ok(StallReport { seconds: duration.as_secs_f64(), cores })
}

fn measure_core(core: usize, duration: Duration) -> Result<CoreStalls> {
    let mut affinity = CpuSet::new();
    affinity.set(core);
    sched_setaffinity(None, &affinity)
        .with_context(|| format!("cannot run on core {core} alone"))?;
    let started = Instant::now();
    let samples = std::iter::from_fn(|| Some(Instant::now()));
    let (lost, stalls) =
        find_stalls(samples.take_while(|sample| sample.duration_since(started) < duration));
    let lost_percent = 100.0 * lost.as_secs_f64() / duration.as_secs_f64();
    Ok(CoreStalls { core, lost_percent, stalls: stalls.summary() })
}

/// The stalls between looks at the clock, and how long they are together.
fn find_stalls(samples: impl Iterator<Item = Instant>) -> (Duration, LatencyHistogram) {
    let (mut lost, stalls) = (Duration::ZERO, LatencyHistogram::default());
    let mut last = None;
    for sample in samples {
        let gap = last.map_or(Duration::ZERO, |last| sample.duration_since(last));
        if gap >= MIN_STALL {
            lost += gap;
            stalls.record(gap);
        }
        last = Some(sample);
    }
    (lost, stalls)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_long_gaps_between_samples_count_as_stalls() {
        let started = Instant::now();
        let samples = [0, 10, 900, 2_400, 2_500, 12_500, 12_501];
        let samples = samples.map(|micros| started + Duration::from_micros(micros));
        let (lost, stalls) = find_stalls(samples.into_iter());
        assert_eq!(lost, Duration::from_micros(1_500 + 10_000));
        let stalls = stalls.summary();
        assert_eq!(stalls.count, 2);
        assert!((stalls.max_ms - 10.0).abs() < 0.1, "{stalls:?}");
    }

    #[tokio::test]
    async fn report_covers_every_allowed_core() {
        let allowed = sched_getaffinity(None).unwrap();
        let report = run(Duration::from_millis(20)).await.unwrap();
        assert_eq!(report.cores.len(), allowed.count() as usize);
        assert!(report.cores.iter().all(|core| allowed.is_set(core.core)));
    }
}
