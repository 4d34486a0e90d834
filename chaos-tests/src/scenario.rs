//! Test harness that runs a workload on a local cluster, injects faults and checks the history.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::time::{Instant, sleep};

use crate::{
    checker::{Expectation, Verdict, check},
    cluster::{ClusterOptions, LocalCluster},
    history::Fault,
    nemesis::{InjectionResult, Nemesis},
    recorder::Recorder,
    report::{HISTORY_FILE, Report},
    workload::{Workload, WorkloadConfig, WorkloadReport},
};

/// A running cluster with a workload, a nemesis and a history recorder.
#[derive(Debug)]
pub struct Scenario {
    /// The cluster under test.
    pub cluster: LocalCluster,
    /// Records the history of the scenario.
    pub recorder: Recorder,
    /// The clients that send and receive messages.
    pub workload: Workload,
    /// Injects faults into the cluster under test.
    pub nemesis: Nemesis,
}

impl Scenario {
    /// Starts a cluster and the senders. Recipients are not started yet.
    ///
    /// # Errors
    /// Returns an error if the cluster fails to start or a device cannot be registered.
    pub async fn start(options: ClusterOptions, config: WorkloadConfig) -> Result<Self> {
        let cluster = LocalCluster::start(options).await?;
        let recorder = Recorder::new(Instant::now());
        let workload = Workload::start(&cluster.client_addresses(), config, &recorder).await;
        match workload {
            Ok(workload) => {
                let nemesis = Nemesis::new(&recorder, None);
                Ok(Self { cluster, recorder, workload, nemesis })
            }
            Err(error) => {
                let mut cluster = cluster;
                cluster.keep_logs();
                Err(error)
            }
        }
    }

    /// Injects a fault.
    ///
    /// # Errors
    /// Returns an error if the fault cannot be injected or a node fails to restart.
    pub async fn inject(&mut self, fault: Fault) -> Result<()> {
        let injection = self.nemesis.inject(&mut self.cluster, &mut self.workload, fault.clone());
        match injection.await {
            InjectionResult::Installed(_) => Ok(()),
            InjectionResult::Skipped(reason) | InjectionResult::Indeterminate(reason) => {
                self.cluster.keep_logs();
                bail!("{fault}: {reason}")
            }
        }
    }

    /// Runs the workload for `duration`, then waits until one more message is accepted.
    ///
    /// # Errors
    /// Returns an error if no message is accepted within a further `duration` plus 60 s.
    pub async fn run_traffic(&mut self, duration: Duration) -> Result<()> {
        sleep(duration).await;
        let result =
            self.workload.driver.wait_for_accepted(1, duration + Duration::from_secs(60)).await;
        if result.is_err() {
            self.cluster.keep_logs();
            self.recorder.history().save(&self.cluster.artifacts_dir()?.join(HISTORY_FILE))?;
        }
        result
    }

    /// Stops the senders, waits for all replicas to catch up and compares their state.
    ///
    /// # Errors
    /// Returns an error if replicas have diverged, or if a node fails to stop or start.
    pub async fn compare_replicas(&mut self) -> Result<()> {
        self.workload.stop_sending().await?;
        let compared = self.cluster.compare_replicas().await;
        let compared = compared.inspect_err(|_| self.cluster.keep_logs())?;
        eprintln!("{compared} replicas are consistent with the rest of their groups");
        Ok(())
    }

    /// Ends the scenario, checks the history and prints the verdict. If the scenario did not pass,
    /// saves the report, the history and the node logs.
    ///
    /// # Errors
    /// Returns an error if the workload fails, the files cannot be saved or the cluster does not
    /// stop cleanly.
    pub async fn finish(self, expectation: &Expectation) -> Result<(Verdict, WorkloadReport)> {
        let Self { mut cluster, recorder, workload, .. } = self;
        let report = workload.finish().await.inspect_err(|_| cluster.keep_logs())?;
        let history = recorder.history();
        let verdict = check(&history, expectation);
        eprintln!("{verdict}{report:?}");
        if !verdict.passed() || cluster.should_keep_data() {
            cluster.keep_logs();
            let artifacts_dir = cluster.artifacts_dir()?;
            history.save(&artifacts_dir.join(HISTORY_FILE))?;
            Report::new("scenario".to_owned(), verdict.clone(), recorder.finish())
                .write(&artifacts_dir)?;
        }
        cluster.stop().await.context("the cluster did not stop cleanly")?;
        Ok((verdict, report))
    }
}
