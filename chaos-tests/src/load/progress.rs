//! Tracks a benchmark phase that has a fixed amount of work, such as filling a backlog.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::traffic::POLL_INTERVAL;
use crate::recorder::Recorder;

/// The interval between progress lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// A phase fails after this time without progress. It is twice the timeout of a request, so that a
/// client can retry a request that timed out.
const STALL_TIMEOUT: Duration = Duration::from_secs(60);

/// The results of one phase.
#[derive(Clone, Debug, Default, PartialEq, Serialize)]
pub struct PhaseReport {
    /// The number of completed items, such as messages.
    pub completed: u64,
    /// The time from the start of the phase until its first item completed, in seconds.
    pub first_seconds: f64,
    /// The time from the start of the phase until its last item completed, in seconds.
    pub seconds: f64,
    /// Items completed per second.
    pub per_second: f64,
    /// The longest time in which no item completed, in seconds.
    pub longest_stall_seconds: f64,
    /// The number of failed attempts, by cause.
    pub errors: BTreeMap<String, u64>,
}

/// Polls `completed` until it returns `total`, and prints the progress periodically. `label` names
/// the items, such as "messages stored". Fails if the phase stalls for [`STALL_TIMEOUT`].
pub(super) async fn watch(
    label: &str,
    total: u64,
    recorder: &Recorder,
    mut completed: impl FnMut() -> u64,
) -> Result<PhaseReport> {
    let errors = || recorder.observe(|seen, _| seen.timeline.errors.clone());
    let (started, earlier_errors) = (Instant::now(), errors());
    let (mut report, mut next_line) = (PhaseReport::default(), started + PROGRESS_INTERVAL);
    loop {
        let (count, now) = (completed(), started.elapsed().as_secs_f64());
        let stall = now - report.seconds;
        if count > report.completed {
            if report.completed == 0 {
                report.first_seconds = now;
            }
            report.longest_stall_seconds = report.longest_stall_seconds.max(stall);
            (report.completed, report.seconds, report.per_second) =
                (count, now, count as f64 / now);
        }
        if count >= total || Instant::now() >= next_line {
            next_line += PROGRESS_INTERVAL;
            report.errors = errors();
            report.errors.retain(|cause, count| {
                *count -= earlier_errors.get(cause).unwrap_or(&0);
                *count > 0
            });
            let mut line = format!("{count} of {total} {label}");
            if !report.errors.is_empty() {
                line += &format!(", failed attempts: {:?}", report.errors);
            }
            eprintln!("{now:.0} s: {line}");
            if count >= total {
                return Ok(report);
            }
            ensure!(
                stall < STALL_TIMEOUT.as_secs_f64(),
                "no progress for {STALL_TIMEOUT:?} with {line}"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_contains_rate_and_longest_stall() {
        let started = Instant::now();
        let completed =
            || [1, 11, 12].iter().filter(|at| started.elapsed().as_secs() >= **at).count() as u64;
        let report = watch("items", 3, &Recorder::new(started), completed).await.unwrap();
        assert!((report.longest_stall_seconds - 10.0).abs() < 0.01, "{report:?}");
        assert!((report.per_second - 0.25).abs() < 0.01, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn phase_with_missing_item_fails() {
        let error = watch("items", 2, &Recorder::new(Instant::now()), || 1).await.unwrap_err();
        assert!(error.to_string().contains("1 of 2 items"), "{error}");
    }
}
