//! Runs a list of tests on one cluster.

use std::{path::Path, str::FromStr};

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Duration, Instant};

use crate::{
    cluster::Cluster,
    failover,
    resource_usage::{describe_machine, host_cpu_time, measure_fsync, process_tree_usage},
    results::{self, RunResult},
    workload::{LoadMode, LoadPlan},
};

/// Number of fsyncs used to measure disk latency.
const FSYNC_SAMPLES: u32 = 200;

/// One test of a run.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Test {
    /// A load test on this number of mailboxes.
    Load(u32, LoadMode),
    /// The failover test. The killed node does not restart, so no test can follow.
    Failover,
}

impl FromStr for Test {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        if text == "failover" {
            return Ok(Self::Failover);
        }
        let (mailboxes, load) =
            text.split_once(['x', '@']).context("expected a test such as 100x128 or 100@500")?;
        let (mailboxes, load) = (mailboxes.parse()?, load.parse()?);
        ensure!(mailboxes > 0 && load > 0, "both numbers must be greater than 0");
        let mode = if text.contains('x') { LoadMode::ClosedLoop } else { LoadMode::OpenLoop };
        Ok(Self::Load(mailboxes, mode(load)))
    }
}

/// The tests to run on a cluster.
#[derive(Clone, Copy, Debug)]
pub struct RunPlan<'a> {
    /// The tests, in order.
    pub tests: &'a [Test],
    /// Unmeasured warm-up time of each load test.
    pub warm_up: Duration,
    /// Measured duration of each load test.
    pub duration: Duration,
    /// The cluster's directory, in which the disk latency is measured.
    pub data: &'a Path,
    /// The file to append the result to.
    pub results: &'a Path,
}

/// Runs the tests on a newly started cluster, and appends the result to the results file.
///
/// # Errors
/// Returns an error if a test fails. The results of the earlier tests are still saved.
pub async fn run_benchmark<C: Cluster>(
    system: &str,
    mut cluster: C,
    plan: RunPlan<'_>,
) -> Result<()> {
    let mut run = RunResult {
        system: system.to_owned(),
        version: cluster.version().await?,
        machine: describe_machine(),
        sync: measure_fsync(plan.data, FSYNC_SAMPLES)?,
        ..RunResult::default()
    };
    let outcome = run_tests(&mut cluster, plan, &mut run).await;
    results::append(plan.results, &run)?;
    outcome
}

async fn run_tests<C: Cluster>(
    cluster: &mut C,
    plan: RunPlan<'_>,
    run: &mut RunResult,
) -> Result<()> {
    let RunPlan { warm_up, duration, .. } = plan;
    let (run_start, unrelated_before) = (Instant::now(), unrelated_cpu_time()?);
    for &test in plan.tests {
        let start = Instant::now();
        let Test::Load(mailboxes, mode) = test else {
            let millis = failover::run(cluster).await?.as_secs_f64() * 1000.0;
            eprintln!("  failover: {millis:.0} ms");
            run.failover_ms = Some(millis);
            break;
        };
        let plan = LoadPlan { mode, mailboxes, warm_up, duration };
        let load = cluster.run_load(plan).await.with_context(|| plan.name())?;
        eprintln!(
            "  {}: accepted {:.0}/s, delivered {:.0}/s, p50 {:.1} ms, p99 {:.1} ms (took {:.0?})",
            load.name,
            load.accepted_per_second,
            load.delivered_per_second,
            load.deliver.p50_ms,
            load.deliver.p99_ms,
            start.elapsed(),
        );
        run.loads.push(load);
        // Measure this before the failover test. The CPU time of a killed node's child processes
        // would count as unrelated.
        let unrelated = unrelated_cpu_time()?.saturating_sub(unrelated_before);
        run.unrelated_cores = unrelated.div_duration_f64(run_start.elapsed());
    }
    Ok(())
}

/// Returns the CPU time that processes unrelated to the benchmark have used since boot.
fn unrelated_cpu_time() -> Result<Duration> {
    // The servers and the load generator are descendants of this process.
    let own_cpu = process_tree_usage(std::process::id())?.cpu;
    Ok(host_cpu_time()?.saturating_sub(own_cpu))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_test_names() {
        let parse = |text: &str| text.parse::<Test>().ok();
        assert_eq!(parse("1x128"), Some(Test::Load(1, LoadMode::ClosedLoop(128))));
        assert_eq!(parse("100@500"), Some(Test::Load(100, LoadMode::OpenLoop(500))));
        assert_eq!(parse("failover"), Some(Test::Failover));
        for invalid in ["", "100", "0x1", "1@0", "1x2x3"] {
            assert_eq!(parse(invalid), None, "{invalid}");
        }
    }
}
