//! Measures the machine's own scheduling stalls, which set a floor for tail latency.
//!
//! One thread per core reads the clock in a busy loop. A gap between two readings means that the
//! hypervisor, the kernel or another program was using the core.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result};
use rustix::thread::{CpuSet, sched_getaffinity, sched_setaffinity};
use serde::Serialize;
use tokio::time::Instant;

use crate::histogram::{LatencyHistogram, LatencySummary};

/// The shortest interval between two clock readings that counts as a stall, which is a period in
/// which the measuring thread could not run. Shorter intervals are ignored, because ordinary timer
/// ticks and interrupts cause them.
const MIN_STALL: Duration = Duration::from_millis(1);

/// The scheduling stalls observed on the machine.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct StallReport {
    /// The duration of the measurement, in seconds.
    pub seconds: f64,
    /// The scheduling stalls observed on each CPU core that this process may use.
    pub cores: Vec<CoreStalls>,
}

/// The scheduling stalls observed on one CPU core. A stall is a period in which the measuring
/// thread could not run.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct CoreStalls {
    /// The index of the core.
    pub core: usize,
    /// The percentage of time that the measuring thread could not run, counting only pauses of 1 ms
    /// or more.
    pub lost_percent: f64,
    /// The distribution of the durations for which the measuring thread could not run.
    pub stalls: LatencySummary,
}

/// Measures stalls on all cores for `duration`. The machine should be otherwise idle.
///
/// # Errors
/// Returns an error if threads cannot be pinned to cores.
pub async fn run(duration: Duration) -> Result<StallReport> {
    tokio::task::spawn_blocking(move || measure_all_cores(duration)).await?
}

fn measure_all_cores(duration: Duration) -> Result<StallReport> {
    let allowed =
        sched_getaffinity(None).context("cannot read the CPU affinity of this process")?;
    let cores = (0..CpuSet::MAX_CPU).filter(|core| allowed.is_set(*core));
    let cores = thread::scope(|scope| {
        let threads: Vec<_> =
            cores.map(|core| scope.spawn(move || measure_core(core, duration))).collect();
        threads
            .into_iter()
            .map(|handle| handle.join().expect("the measurement thread does not panic"))
            .collect::<Result<_>>()
    })?;
    Ok(StallReport { seconds: duration.as_secs_f64(), cores })
}

fn measure_core(core: usize, duration: Duration) -> Result<CoreStalls> {
    let mut affinity = CpuSet::new();
    affinity.set(core);
    sched_setaffinity(None, &affinity)
        .with_context(|| format!("cannot pin a thread to core {core}"))?;
    let started = Instant::now();
    let samples = std::iter::from_fn(|| Some(Instant::now()));
    let (lost, stalls) =
        find_stalls(samples.take_while(|sample| sample.duration_since(started) < duration));
    let lost_percent = 100.0 * lost.as_secs_f64() / duration.as_secs_f64();
    Ok(CoreStalls { core, lost_percent, stalls: stalls.summary() })
}

/// Finds the stalls in a sequence of clock readings. Returns their total duration and a histogram.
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
