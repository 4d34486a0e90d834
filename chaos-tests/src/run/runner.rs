//! Puts cluster, traffic, faults and checks together.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use super::{
    observer::{self, Observer},
    profile::{FaultSpec, Profile, Step},
    schedule::{self, NodePicker, Schedule},
};
use crate::{
    checker::{self, Verdict, check, resources::UsageLimits},
    cluster::{ClientProtocol, ClockMode, ClusterOptions, DiskMode, LocalCluster, READY_TIMEOUT},
    faults::{Fault, Impairment, InjectionResult, Nemesis, clock, disk},
    fd_limit,
    history::{History, Recorder},
    workload::{BankWorkload, InvitationWorkload, PLANS_SETTING, Workload, WorkloadReport},
};

/// How much longer than asked a run may take to do each of its steps once.
const MAX_OVERRUN_FACTOR: u32 = 4;
/// How long nothing may arrive in the end before what is missing counts as lost.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(45);
/// The same, when a broken promise was seen already and nothing more is wanted.
const FAIL_FAST_DRAIN_TIMEOUT: Duration = Duration::from_secs(3);
/// How long nodes may take to get ready when a broken promise is all that is wanted: those that have lost too much never do.
const FAIL_FAST_READY_TIMEOUT: Duration = Duration::from_secs(45);
/// How long traffic may take to flow again after a step.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// How long replicas that were found damaged may take to be made anew.
const REPAIR_TIMEOUT: Duration = Duration::from_secs(120);
/// How long traffic flows before resources are read for the first time.
const WARM_UP: Duration = Duration::from_secs(3);

/// What is to be run.
#[derive(Clone, Debug)]
pub struct RunConfig {
    /// The profile, with what was changed on the command line.
    pub profile: Profile,
    /// Decides order, nodes, and what chance decides.
    pub seed: u64,
    /// The build under test.
    pub binary: PathBuf,
    /// The other build of an upgrade.
    pub upgrade_binary: Option<PathBuf>,
    /// More variables for the nodes.
    pub environment: Vec<(String, String)>,
    /// When it is over.
    pub stop_condition: StopCondition,
}

/// When a run is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopCondition {
    /// When its time is up and each step was done.
    Completed,
    /// As soon as a promise is seen to be broken: what more there would be to see is not wanted.
    FirstViolation,
}

/// What a run came to.
#[derive(Debug)]
pub struct RunResult {
    /// Everything that happened.
    pub history: History,
    /// What the checks say of it.
    pub verdict: Verdict,
    /// What the traffic came to.
    pub report: Option<WorkloadReport>,
    /// Why the run ended before its time, if it did.
    pub abort_reason: Option<String>,
}

/// Told how far a run is.
pub trait ProgressListener {
    /// Something begins.
    fn on_step(&mut self, description: &str);
    /// So many messages were accepted.
    fn on_accepted(&mut self, count: u64);
}

/// Runs a profile. What breaks in between ends the run, and what was seen is judged. The nodes' logs
/// go to `folder`.
///
/// # Errors
/// When no cluster can be started, or evidence cannot be kept.
pub async fn run(
    config: &RunConfig,
    run_dir: &Path,
    stop: &CancellationToken,
    listener: &mut impl ProgressListener,
) -> Result<RunResult> {
    let profile = &config.profile;
    listener.on_step("starting the cluster");
    fd_limit::raise_to_max();
    let cluster = LocalCluster::start(cluster_options(config)).await?;
    for node in cluster.ids() {
        if let Ok(disk) = cluster.disk(node) {
            disk.set_rules(&profile.disk_rules)?;
        }
    }
    let started = Instant::now();
    let recorder = Recorder::new(started);
    // Clients go to whoever joins, too; before and after they find nobody there.
    let spare_node = profile.has_joins().then(|| cluster.spare_node());
    let all_nodes: Vec<_> = cluster.nodes().iter().cloned().chain(spare_node).collect();
    let addresses: Vec<_> = all_nodes.iter().map(|node| node.http).collect();
    let mut workload = Workload::start(&addresses, profile.workload_config(), &recorder).await?;
    workload.start_recipients();
    let admins: Vec<_> = all_nodes.iter().filter_map(|node| node.admin).collect();
    let observer = Observer::spawn(&admins, &recorder, started);
    let invitations = InvitationWorkload::spawn(&admins, &recorder);
    let bank = BankWorkload::spawn(&addresses, &recorder);
    let mut runner = Runner {
        config,
        nemesis: Nemesis::new(&recorder, config.upgrade_binary.clone()),
        cluster,
        resource_limits: None,
        workload,
        recorder,
        listener,
    };
    let mut abort_reason = runner.run_nemesis(stop).await.err();
    observer.stop().await;
    // A cluster that was seen to break a promise may never be whole again.
    let failed_fast = runner.should_fail_fast();
    let mut is_healthy = !failed_fast;
    if is_healthy {
        let settled = runner.heal_and_stop_sending().await;
        is_healthy = settled.is_ok();
        abort_reason = abort_reason.or(settled.err());
    }
    abort_reason = abort_reason.or(invitations.finish(is_healthy).await.err());
    abort_reason = abort_reason.or(bank.finish(is_healthy).await.err());
    let Runner { cluster, resource_limits, workload, recorder, listener, .. } = runner;
    listener.on_step("waiting for the last messages");
    // A node that did not come back proves nothing: what is missing then has to be missed for as long as ever.
    let is_violation_certain = failed_fast && checker::has_permanent_anomaly(&recorder.history());
    let drain_timeout = if is_violation_certain { FAIL_FAST_DRAIN_TIMEOUT } else { DRAIN_TIMEOUT };
    let finished = workload.finish_with_timeout(drain_timeout).await;
    let (report, error) = match finished {
        Ok(report) => (Some(report), None),
        Err(error) => (None, Some(error)),
    };
    abort_reason = abort_reason.or(error);
    let compared = collect_final_state(
        (cluster, resource_limits),
        config,
        run_dir,
        &recorder,
        is_healthy,
        listener,
    )
    .await;
    abort_reason = abort_reason.or(compared.err());
    let history = recorder.take_history();
    let verdict = check(&history, &profile.expectation());
    let abort_reason = abort_reason.map(|error| format!("{error:#}"));
    Ok(RunResult { history, verdict, report, abort_reason })
}

fn cluster_options(config: &RunConfig) -> ClusterOptions {
    let profile = &config.profile;
    let mut settings: Vec<(String, String)> = profile.settings.clone().into_iter().collect();
    settings.push((PLANS_SETTING.0.to_owned(), PLANS_SETTING.1.to_owned()));
    settings.extend(config.environment.iter().cloned());
    ClusterOptions {
        name: "chaos",
        nodes: profile.nodes,
        zones: profile.zones,
        disks: match profile.faulty_disks && disk::preload_library().is_ok() {
            true => DiskMode::Faulty { seed: config.seed },
            false => DiskMode::Real,
        },
        peer_network: profile.wiring(),
        impairment: Impairment::default(),
        clocks: match profile.faulty_clocks && clock::find_libfaketime().is_some() {
            true => ClockMode::Faulty,
            false => ClockMode::Real,
        },
        binary: Some(config.binary.clone()),
        settings,
        client_protocol: ClientProtocol::Plain,
        mqtt_enabled: true,
        ready_timeout: match config.stop_condition {
            StopCondition::Completed => READY_TIMEOUT,
            StopCondition::FirstViolation => FAIL_FAST_READY_TIMEOUT,
        },
    }
}

/// Compares replicas and reads logs, when the traffic has ended.
async fn collect_final_state(
    (mut cluster, resource_limits): (LocalCluster, Option<UsageLimits>),
    config: &RunConfig,
    run_dir: &Path,
    recorder: &Recorder,
    is_healthy: bool,
    listener: &mut impl ProgressListener,
) -> Result<()> {
    let mut compared = Ok(());
    if is_healthy {
        listener.on_step("waiting for memory to be given back");
        observer::record_final_resources(&mut cluster, recorder, resource_limits).await;
        let mut scrubbed = Ok(());
        if config.profile.corrupts_files() {
            listener.on_step("waiting until the nodes have read their disks");
            scrubbed = cluster.wait_for_scrub(&cluster.ids()).await;
        }
        listener.on_step("comparing the replicas");
        compared = scrubbed.and(observer::record_replicas(&mut cluster, recorder).await);
    }
    let stopped = cluster.stop().await;
    for node in cluster.all_known_nodes() {
        observer::scan_log(node.id, &node.log, &config.profile.expected_errors, recorder)?;
        let destination = run_dir.join(format!("node-{}.log", node.id));
        std::fs::copy(&node.log, destination).context("a log cannot be kept")?;
    }
    compared.and(stopped)
}

/// A run that goes on.
struct Runner<'a, W> {
    config: &'a RunConfig,
    nemesis: Nemesis,
    cluster: LocalCluster,
    /// What nodes may use in the end, once there was a look at them.
    resource_limits: Option<UsageLimits>,
    workload: Workload,
    recorder: Recorder,
    listener: &'a mut W,
}

impl<W: ProgressListener> Runner<'_, W> {
    /// Whether a broken promise is all that is wanted, and one was seen.
    fn should_fail_fast(&self) -> bool {
        self.config.stop_condition == StopCondition::FirstViolation
            && checker::has_anomaly_so_far(&self.recorder.history())
    }

    /// Inflicts step after step until the time is up and each was there once.
    async fn run_nemesis(&mut self, stop: &CancellationToken) -> Result<()> {
        let profile = &self.config.profile;
        self.listener.on_step("warming up");
        self.run_traffic(WARM_UP).await?;
        let memory_slack = profile.expectation().memory_slack;
        self.resource_limits =
            observer::record_initial_resources(&mut self.cluster, &self.recorder, memory_slack);
        let duration = Duration::from_secs_f64(profile.minutes * 60.0);
        let started = Instant::now();
        let mut schedule = Schedule::new(profile.step.len(), self.config.seed);
        loop {
            let elapsed = started.elapsed();
            let is_finished = elapsed > duration && schedule.has_run_all_steps()
                || elapsed > duration * MAX_OVERRUN_FACTOR;
            if is_finished || stop.is_cancelled() || self.should_fail_fast() {
                return Ok(());
            }
            if self.recorder.is_nearly_full() {
                self.listener.on_step("the history is as long as it may be: the run ends early");
                return Ok(());
            }
            let (index, mut rng) = schedule.next_step();
            self.run_step(&profile.step[index], &mut rng).await?;
            self.run_traffic(profile.quiet).await?;
        }
    }

    async fn run_step(&mut self, step: &Step, rng: &mut rand::rngs::SmallRng) -> Result<()> {
        let leader = self.cluster.status().await.ok().and_then(|status| status.metadata_leader());
        let nodes = self.config.profile.nodes;
        let mut picker = NodePicker { nodes, leader, targeted: Vec::new(), joined: None };
        let hold = step.hold.unwrap_or(self.config.profile.hold);
        let (mut recoveries, mut corrupted) = (Vec::<Fault>::new(), Vec::new());
        for spec in &step.faults {
            let faults = schedule::resolve_faults(spec, &mut picker, rng);
            let count = faults.len();
            for (i, fault) in faults.into_iter().enumerate() {
                if i > 0 {
                    self.wait(hold / count as u32).await;
                }
                if let (FaultSpec::Damage { .. }, Fault::Damage { node, .. }) = (spec, &fault) {
                    self.prepare_corruption(*node, hold).await?;
                    corrupted.push(*node);
                }
                let recovery = schedule::recovery_for(&fault);
                let injection = self.inject(fault).await;
                let is_active = !matches!(injection, InjectionResult::Skipped(_));
                // A shape that follows another takes its place, and one remedy is enough.
                let recovery =
                    recovery.filter(|recovery| is_active && !recoveries.contains(recovery));
                recoveries.extend(recovery);
            }
        }
        if !schedule::is_rolling(step) {
            self.wait(hold).await;
        }
        for recovery in schedule::order_recoveries(recoveries) {
            self.inject(recovery).await;
        }
        if !corrupted.is_empty() {
            self.wait_for_repair(&corrupted).await?;
        }
        Ok(())
    }

    /// A node is ready before its scrub has found what is damaged. Until that is mended the next step's fault would
    /// take a second replica of three, and nothing is promised of that.
    async fn wait_for_repair(&mut self, nodes: &[u16]) -> Result<()> {
        self.listener.on_step("waiting until the damage is found and mended");
        if self.cluster.wait_for_scrub(nodes).await.is_err() {
            // A node that finds its rows damaged begins anew, and does not answer meanwhile.
            self.cluster.wait_healthy(REPAIR_TIMEOUT).await?;
            self.cluster.wait_for_scrub(nodes).await?;
        }
        self.cluster.wait_healthy(REPAIR_TIMEOUT).await
    }

    /// A node is looked at, goes on, and is killed: then it can be damaged with what it was.
    async fn prepare_corruption(&mut self, node: u16, hold: Duration) -> Result<()> {
        self.nemesis.snapshot_files(&self.cluster, node)?;
        self.wait(hold).await;
        self.inject(Fault::Kill { nodes: vec![node] }).await;
        Ok(())
    }

    async fn inject(&mut self, fault: Fault) -> InjectionResult {
        self.listener.on_step(&fault.to_string());
        self.nemesis.inject(&mut self.cluster, &mut self.workload, fault).await
    }

    /// Lets a fault last, whatever the traffic does.
    async fn wait(&mut self, duration: Duration) {
        let deadline = Instant::now() + duration;
        while Instant::now() < deadline {
            self.listener.on_accepted(self.workload.accepted());
            sleep(POLL_INTERVAL.min(deadline - Instant::now())).await;
        }
    }

    /// Lets traffic flow, and waits until it does.
    async fn run_traffic(&mut self, duration: Duration) -> Result<()> {
        self.listener.on_step("traffic flows");
        self.wait(duration).await;
        self.workload.wait_for_accepted(1, RECOVERY_TIMEOUT).await
    }

    /// Ends all faults, waits until the cluster is whole, and sends nothing more.
    async fn heal_and_stop_sending(&mut self) -> Result<()> {
        let settled = self.inject(Fault::HealAll).await;
        self.listener.on_step("seeing the last messages through");
        self.workload.stop_sending().await?;
        match settled {
            InjectionResult::Installed(_) => Ok(()),
            InjectionResult::Skipped(reason) | InjectionResult::Indeterminate(reason) => {
                Err(anyhow!(reason))
            }
        }
    }
}
