//! Tracks a benchmark phase that has a fixed amount of work, such as filling a backlog.

use std::{
    collections::BTreeMap,
    pin::pin,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use serde::Serialize;
use tokio::{
    task::JoinSet,
    time::{Instant, timeout},
};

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
    /// The time from the start of the phase until its last item completed, in seconds.
    pub seconds: f64,
    /// Items completed per second.
    pub per_second: f64,
    /// The longest time in which no item completed, in seconds.
    pub longest_stall_seconds: f64,
    /// The number of failed attempts, by cause.
    pub errors: BTreeMap<String, u64>,
}

/// The progress of one phase, which all of its clients share.
#[derive(Debug)]
pub(crate) struct Progress {
    /// The name of the items in progress lines, such as "messages stored".
    label: &'static str,
    total: u64,
    pub(crate) started: Instant,
    report: Mutex<PhaseReport>,
}

impl Progress {
    pub(crate) fn start(label: &'static str, total: u64) -> Arc<Self> {
        Arc::new(Self { label, total, started: Instant::now(), report: Mutex::default() })
    }

    /// Records that one item has just completed.
    pub(crate) fn advance(&self) {
        let mut report = self.report();
        let now = self.started.elapsed().as_secs_f64();
        report.completed += 1;
        report.longest_stall_seconds = report.longest_stall_seconds.max(now - report.seconds);
        report.seconds = now;
        report.per_second = report.completed as f64 / now;
    }

    pub(crate) fn record_error(&self, cause: &str) {
        *self.report().errors.entry(cause.to_owned()).or_default() += 1;
    }

    /// Waits for `work` and prints the progress periodically. Fails if the phase stalls for
    /// [`STALL_TIMEOUT`].
    pub(crate) async fn watch<T>(
        &self,
        work: impl Future<Output = Result<T>>,
    ) -> Result<(PhaseReport, T)> {
        let mut work = pin!(work);
        loop {
            let result = timeout(PROGRESS_INTERVAL, &mut work).await;
            let (report, now) = (self.report().clone(), self.started.elapsed().as_secs_f64());
            let line = format!("{} of {} {}", report.completed, self.total, self.label);
            match report.errors.is_empty() {
                true => eprintln!("{now:.0} s: {line}"),
                false => eprintln!("{now:.0} s: {line}, failed attempts: {:?}", report.errors),
            }
            if let Ok(result) = result {
                return Ok((report, result?));
            }
            ensure!(
                now - report.seconds < STALL_TIMEOUT.as_secs_f64(),
                "no progress for {STALL_TIMEOUT:?} with {line}, errors: {:?}",
                report.errors
            );
        }
    }

    /// Like [`Self::watch`], but waits for all `tasks` and returns their results in any order.
    pub(crate) async fn join<T: 'static>(
        &self,
        mut tasks: JoinSet<Result<T>>,
    ) -> Result<(PhaseReport, Vec<T>)> {
        let join_all = async {
            let mut results = Vec::new();
            while let Some(result) = tasks.join_next().await {
                results.push(result.context("a client task failed")??);
            }
            Ok(results)
        };
        self.watch(join_all).await
    }

    fn report(&self) -> MutexGuard<'_, PhaseReport> {
        self.report.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_contains_rate_and_longest_stall() {
        let progress = Progress::start("items", 3);
        let work = async {
            for seconds in [1, 10, 1] {
                sleep(Duration::from_secs(seconds)).await;
                progress.advance();
            }
            Ok(())
        };
        let (report, ()) = progress.watch(work).await.unwrap();
        assert!((report.longest_stall_seconds - 10.0).abs() < 0.01, "{report:?}");
        assert!((report.per_second - 0.25).abs() < 0.01, "{report:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn phase_with_missing_item_fails() {
        let progress = Progress::start("items", 2);
        progress.advance();
        let error = progress.watch(std::future::pending::<Result<()>>()).await.unwrap_err();
        assert!(error.to_string().contains("1 of 2 items"), "{error}");
    }
}
