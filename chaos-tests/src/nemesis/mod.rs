//! The nemesis, which injects faults and records their outcomes in the history.
//!
//! A fault is *installed* once its effect has been observed, such as an exited process, a dropped
//! packet or a failed system call. It is *skipped* if this machine cannot inject it, and
//! *indeterminate* if there is no evidence that it took effect.

mod attacker;
mod blobs;
mod connection_storm;
mod operator;
mod periodic;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use rand::{SeedableRng as _, rngs::SmallRng};
use rustix::process::Signal;
use tokio::time::{Instant, sleep};

use self::{
    attacker::Attacker,
    connection_storm::ConnectionStorm,
    operator::Operator,
    periodic::{PeriodicFault, strobe_clock, throttle_process},
};
use crate::{
    cluster::LocalCluster,
    faults::{
        Build, CorruptionKind, Fault, FaultyClock, Impairment,
        corruption::{self, FileSnapshot},
        netfilter::{self, DropRules},
        power_cut,
    },
    fd_limit,
    history::{NEMESIS_PROCESS, NodeRoles, Operation, Phase},
    recorder::Recorder,
    text::format_duration,
    workload::Workload,
};

/// Maximum time to wait for evidence that a fault took effect, such as a dropped packet. It is
/// longer than the longest interval between two packets from one node to another.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum time for the cluster to become healthy after the last fault.
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The time for which a node with a slow link falls behind before the next fault.
const BACKLOG_TIME: Duration = Duration::from_secs(10);
/// The interval between checks of whether an injected fault has taken effect.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// The outcome of injecting a fault: it took effect, was skipped, or could not be confirmed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum InjectionResult {
    /// The fault took effect. The value describes the evidence, such as the number of dropped
    /// packets, or is `None` if no evidence is needed.
    Installed(Option<String>),
    /// The fault cannot be injected in this environment, for the given reason.
    Skipped(String),
    /// The fault may or may not have taken effect, for the given reason.
    Indeterminate(String),
}

/// The fault injector. It injects faults into a cluster and records each fault and its outcome in
/// the test's history.
#[derive(Debug)]
pub struct Nemesis {
    recorder: Recorder,
    /// Each node's background task for a repeating fault, if it has one. The task either pauses the
    /// node repeatedly or makes its clock jump back and forth.
    periodic_faults: BTreeMap<u16, PeriodicFault>,
    file_snapshots: BTreeMap<u16, FileSnapshot>,
    storm: Option<ConnectionStorm>,
    attacker: Option<Attacker>,
    /// The number of attacks that have been started.
    attack_count: u32,
    is_partitioned: bool,
    /// The node that [`Fault::StopIfSafe`] has left running, so that it needs no restart.
    spared: Option<u16>,
    operator: Operator,
    /// The second binary of an upgrade test.
    upgrade_binary: Option<PathBuf>,
}

impl Nemesis {
    /// Creates a fault injector. `upgrade_binary` is the binary that nodes switch to in an upgrade
    /// test.
    pub fn new(recorder: &Recorder, upgrade_binary: Option<PathBuf>) -> Self {
        Self {
            recorder: recorder.clone(),
            periodic_faults: BTreeMap::new(),
            file_snapshots: BTreeMap::new(),
            storm: None,
            attacker: None,
            attack_count: 0,
            is_partitioned: false,
            spared: None,
            operator: Operator::new(recorder),
            upgrade_binary,
        }
    }

    /// Injects a fault and records its outcome. A recovery action returns once the nodes are ready.
    pub async fn inject(
        &mut self,
        cluster: &mut LocalCluster,
        workload: &mut Workload,
        fault: Fault,
    ) -> InjectionResult {
        let targets = target_roles(cluster, &fault).await;
        let invocation =
            Operation::Fault { fault: fault.clone(), targets: targets.clone(), reason: None };
        self.recorder.record(NEMESIS_PROCESS, Phase::Invoke, invocation);
        let result = match self.apply(cluster, workload, &fault).await {
            Ok(result) => result,
            Err(error) => InjectionResult::Indeterminate(format!("{error:#}")),
        };
        let (phase, reason) = match result.clone() {
            InjectionResult::Installed(reason) => (Phase::Ok, reason),
            InjectionResult::Skipped(reason) => (Phase::Fail, Some(reason)),
            InjectionResult::Indeterminate(reason) => (Phase::Unknown, Some(reason)),
        };
        self.recorder.record(NEMESIS_PROCESS, phase, Operation::Fault { fault, targets, reason });
        result
    }

    /// Copies a node's files, so that a later corruption fault can revert one page of a file to its
    /// old content.
    ///
    /// # Errors
    /// Returns an error if the node is unknown or its files cannot be listed.
    pub fn snapshot_files(&mut self, cluster: &LocalCluster, node: u16) -> Result<()> {
        self.file_snapshots.insert(node, FileSnapshot::capture(&cluster.node(node)?.data_dir)?);
        Ok(())
    }

    async fn apply(
        &mut self,
        cluster: &mut LocalCluster,
        workload: &mut Workload,
        fault: &Fault,
    ) -> Result<InjectionResult> {
        match fault {
            Fault::Kill { .. }
            | Fault::Stop { .. }
            | Fault::NewAddresses { .. }
            | Fault::Restart { .. }
            | Fault::Pause { .. }
            | Fault::Resume { .. }
            | Fault::Slow { .. } => self.apply_process_fault(cluster, fault).await?,
            Fault::Partition { cuts, clients, .. } => {
                return self.partition(cluster, cuts, clients).await;
            }
            Fault::Heal => self.heal_partition()?,
            Fault::LoseRegion { nodes, .. } => return self.lose_region(cluster, nodes).await,
            Fault::ReturnRegion { nodes, .. } => cluster.return_region(nodes).await?,
            Fault::Links { .. }
            | Fault::ExitProxy { .. }
            | Fault::SlowLink { .. }
            | Fault::ResetLinks => return apply_link_fault(cluster, fault).await,
            Fault::StopIfSafe { node } => return self.stop_if_safe(cluster, *node).await,
            Fault::Clock { .. } | Fault::Strobe { .. } | Fault::ResetClocks { .. } => {
                return self.apply_clock_fault(cluster, fault).await;
            }
            Fault::PowerCut { .. }
            | Fault::Disk { .. }
            | Fault::RepairDisk { .. }
            | Fault::Corrupt { .. }
            | Fault::LoseDisk { .. } => return self.apply_disk_fault(cluster, fault).await,
            Fault::LoseBlobs { node } => {
                return blobs::delete_and_await_repair(cluster, *node).await;
            }
            Fault::Drain { node } => {
                let led = cluster.drain(*node).await?;
                let reason = format!("the node led {led} groups before the drain and none after");
                return Ok(InjectionResult::Installed(Some(reason)));
            }
            Fault::Renew => {
                let count = cluster.renew_certificates().await?;
                let reason = format!("{count} nodes renewed their certificates");
                return Ok(InjectionResult::Installed(Some(reason)));
            }
            Fault::Split { until, seed } => {
                let shard = cluster.split_shard(*seed, *until).await?;
                return Ok(InjectionResult::Installed(Some(format!("shard {shard}"))));
            }
            Fault::Rollback { node } => cluster.roll_back(*node).await?,
            Fault::FinishUpgrade => cluster.finish_upgrade().await?,
            Fault::Backup => cluster.back_up().await?,
            Fault::Restore { .. } => cluster.restore().await?,
            Fault::Incident { guide, nodes } => {
                self.operator.cause_incident(cluster, *guide, *nodes).await?;
            }
            Fault::GuideStep { action } => return self.operator.perform(cluster, action).await,
            Fault::FollowGuide => self.operator.follow_guide(cluster).await?,
            Fault::HealAll => self.heal_all(cluster, workload).await?,
            Fault::Upgrade { node, build } => return self.upgrade(cluster, *node, *build).await,
            Fault::Overload { .. }
            | Fault::Storm { .. }
            | Fault::Attack { .. }
            | Fault::StopLoad => {
                return self.apply_load_fault(cluster, workload, fault).await;
            }
            Fault::Join { .. } | Fault::Leave { .. } | Fault::Replace { .. } => {
                return apply_membership_fault(cluster, fault).await;
            }
        }
        Ok(InjectionResult::Installed(None))
    }

    async fn stop_if_safe(
        &mut self,
        cluster: &mut LocalCluster,
        node: u16,
    ) -> Result<InjectionResult> {
        self.spared = (!cluster.stop_if_safe(node).await?).then_some(node);
        Ok(InjectionResult::Installed(self.spared.map(|_| "the stop was not safe".to_owned())))
    }

    async fn apply_process_fault(
        &mut self,
        cluster: &mut LocalCluster,
        fault: &Fault,
    ) -> Result<()> {
        match fault {
            Fault::Kill { nodes } => cluster.kill(nodes).await?,
            Fault::Stop { node } => cluster.stop_node(*node).await?,
            Fault::NewAddresses { nodes } => cluster.change_addresses(nodes).await?,
            Fault::Restart { nodes } => {
                if self.spared.take_if(|node| *nodes == [*node]).is_none() {
                    cluster.restart(nodes)?;
                }
                wait_all_ready(cluster, nodes).await?;
            }
            Fault::Pause { nodes } => {
                for node in nodes {
                    cluster.signal(*node, Signal::STOP)?;
                }
            }
            Fault::Resume { nodes } => {
                for node in nodes {
                    self.stop_periodic_fault(*node).await;
                    cluster.signal(*node, Signal::CONT)?;
                }
                wait_all_ready(cluster, nodes).await?;
            }
            Fault::Slow { nodes, stopped_percent } => {
                for node in nodes {
                    let process = cluster.process_handle(*node)?;
                    self.periodic_faults.insert(*node, throttle_process(process, *stopped_percent));
                }
            }
            _ => unreachable!("`apply` passes only process faults to this function"),
        }
        Ok(())
    }

    async fn apply_load_fault(
        &mut self,
        cluster: &mut LocalCluster,
        workload: &mut Workload,
        fault: &Fault,
    ) -> Result<InjectionResult> {
        match fault {
            Fault::Overload { senders } => workload.start_overload(*senders).await?,
            Fault::Storm { clients } => {
                if let Err(error) = fd_limit::check_capacity(*clients) {
                    return Ok(InjectionResult::Skipped(format!("{error:#}")));
                }
                let started_at = Instant::now();
                let storm = ConnectionStorm::start(&cluster.client_addresses(), *clients).await?;
                let (connected, elapsed) = (storm.connected(), started_at.elapsed());
                self.storm = Some(storm);
                let reason = format!(
                    "{connected} clients registered and connected in {}",
                    format_duration(elapsed)
                );
                return Ok(InjectionResult::Installed(Some(reason)));
            }
            Fault::Attack { attack, nodes } => {
                self.attack_count += 1;
                self.attacker =
                    Some(Attacker::start(cluster, nodes, *attack, self.attack_count).await?);
            }
            _ => {
                workload.end_overload().await?;
                if let Some(attacker) = self.attacker.take() {
                    return Ok(InjectionResult::Installed(Some(attacker.stop(cluster).await?)));
                }
                if let Some(storm) = self.storm.take() {
                    return stop_storm(storm).await;
                }
            }
        }
        Ok(InjectionResult::Installed(None))
    }

    async fn partition(
        &mut self,
        cluster: &LocalCluster,
        cuts: &[(u16, u16)],
        clients: &[u16],
    ) -> Result<InjectionResult> {
        if let Err(error) = netfilter::check_available() {
            return Ok(InjectionResult::Skipped(format!("{error:#}")));
        }
        let port = |node: &u16| anyhow::Ok((*node, cluster.node(*node)?.http.port()));
        let clients = clients.iter().map(port).collect::<Result<_>>()?;
        if let Err(error) = netfilter::install(&DropRules { links: cuts.to_vec(), clients }) {
            return Ok(InjectionResult::Skipped(format!("{error:#}")));
        }
        self.is_partitioned = true;
        confirm_installed(netfilter::dropped_packets, "packets were dropped").await
    }

    fn heal_partition(&mut self) -> Result<()> {
        if std::mem::take(&mut self.is_partitioned) {
            netfilter::remove()?;
        }
        Ok(())
    }

    async fn lose_region(
        &mut self,
        cluster: &mut LocalCluster,
        nodes: &[u16],
    ) -> Result<InjectionResult> {
        if let Err(error) = netfilter::check_available() {
            return Ok(InjectionResult::Skipped(format!("{error:#}")));
        }
        self.is_partitioned = true;
        cluster.lose_region(nodes).await?;
        confirm_installed(netfilter::dropped_packets, "packets were dropped").await
    }

    async fn apply_clock_fault(
        &mut self,
        cluster: &mut LocalCluster,
        fault: &Fault,
    ) -> Result<InjectionResult> {
        let nodes = fault.nodes();
        for node in &nodes {
            self.stop_periodic_fault(*node).await;
            let clock = match cluster.clock(*node) {
                Ok(clock) => clock.clone(),
                Err(error) => return Ok(InjectionResult::Skipped(format!("{error:#}"))),
            };
            match fault {
                Fault::Strobe { seconds, .. } => {
                    self.periodic_faults.insert(*node, strobe_clock(clock, *seconds));
                }
                Fault::Clock { seconds, .. } => clock.set_offset(*seconds)?,
                _ => clock.set_offset(0)?,
            }
        }
        let offset = match fault {
            Fault::Clock { seconds, .. } | Fault::Strobe { seconds, .. } if *seconds > 0 => {
                *seconds
            }
            // The test normally reads a node's clock from the HTTP `Date` header. That does not
            // work after a backward jump, because the node keeps sending its cached header until
            // the clock reaches that time again. So only wait until libfaketime has reloaded the
            // offset, which happens every second.
            _ => {
                sleep(FaultyClock::RELOAD_DELAY).await;
                return Ok(InjectionResult::Installed(Some(
                    "waited for the nodes to load the new clock offset".to_owned(),
                )));
            }
        };
        let deadline = Instant::now() + CONFIRM_TIMEOUT;
        for node in nodes {
            // The `Date` header of each response shows the node's wall clock.
            while !cluster.has_clock_offset(node, offset).await? {
                if Instant::now() > deadline {
                    bail!("node {node} does not report a clock offset of {offset} s");
                }
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(InjectionResult::Installed(Some(format!(
            "the Date headers show an offset of {offset:+} s"
        ))))
    }

    async fn apply_disk_fault(
        &mut self,
        cluster: &mut LocalCluster,
        fault: &Fault,
    ) -> Result<InjectionResult> {
        if let Fault::PowerCut { nodes, .. } | Fault::Disk { nodes, .. } = fault
            && let Some(Err(error)) =
                nodes.iter().map(|node| cluster.disk(*node)).find(Result::is_err)
        {
            return Ok(InjectionResult::Skipped(format!("{error:#}")));
        }
        match fault {
            Fault::PowerCut { nodes, unsynced, seed } => {
                cluster.kill(nodes).await?;
                let mut reports = Vec::new();
                for node in nodes {
                    // Use a different seed for each node, so that the nodes lose different writes.
                    let mut rng = SmallRng::seed_from_u64(seed ^ u64::from(*node));
                    let report = power_cut::simulate(cluster.disk(*node)?, *unsynced, &mut rng)
                        .with_context(|| format!("cannot simulate a power cut on node {node}"))?;
                    reports.push(format!(
                        "node {node}: {} of {} unsynced bytes survived",
                        report.surviving_bytes, report.unsynced_bytes
                    ));
                }
                return Ok(InjectionResult::Installed(Some(reports.join(", "))));
            }
            Fault::Disk { nodes, rules } => {
                for node in nodes {
                    cluster.disk(*node)?.set_rules(rules)?;
                }
                for node in nodes {
                    cluster.disk(*node)?.wait_triggered(CONFIRM_TIMEOUT).await?;
                }
            }
            Fault::RepairDisk { nodes } => {
                for node in nodes {
                    cluster.disk(*node)?.set_rules("")?;
                }
                wait_all_ready(cluster, nodes).await?;
            }
            Fault::Corrupt { node, corruption, seed } => {
                let data_dir = cluster.node(*node)?.data_dir.clone();
                ensure!(
                    !cluster.is_running(*node),
                    "cannot corrupt the files of node {node} while it is running"
                );
                return self.corrupt_file(&data_dir, *node, *corruption, *seed);
            }
            Fault::LoseDisk { node } => {
                if cluster.is_running(*node) {
                    cluster.kill(&[*node]).await?;
                }
                cluster.wipe_disk(*node)?;
            }
            _ => unreachable!("`apply` passes only disk faults to this function"),
        }
        Ok(InjectionResult::Installed(None))
    }

    fn corrupt_file(
        &mut self,
        data_dir: &std::path::Path,
        node: u16,
        kind: CorruptionKind,
        seed: u64,
    ) -> Result<InjectionResult> {
        let snapshot = match self.file_snapshots.remove(&node) {
            Some(snapshot) => snapshot,
            None => FileSnapshot::capture(data_dir)?,
        };
        let mut rng = SmallRng::seed_from_u64(seed);
        Ok(match corruption::corrupt_file(data_dir, kind, &snapshot, &mut rng)? {
            Some(site) => InjectionResult::Installed(Some(format!(
                "{} at byte {}",
                site.file.display(),
                site.offset
            ))),
            None => InjectionResult::Skipped(
                "no file is suitable for this kind of corruption".to_owned(),
            ),
        })
    }

    async fn upgrade(
        &mut self,
        cluster: &mut LocalCluster,
        node: u16,
        build: Build,
    ) -> Result<InjectionResult> {
        let binary = match (build, &self.upgrade_binary) {
            (Build::Old, _) => cluster.initial_binary()?,
            (Build::New, Some(upgrade_binary)) => upgrade_binary.clone(),
            (Build::New, None) => {
                let reason = "no second build was given: specify one with --upgrade-to";
                return Ok(InjectionResult::Skipped(reason.to_owned()));
            }
        };
        cluster.stop_node(node).await?;
        cluster.set_binary(node, &binary);
        cluster.restart(&[node])?;
        wait_all_ready(cluster, &[node]).await?;
        Ok(InjectionResult::Installed(None))
    }

    /// Ends all ongoing faults, restarts stopped nodes and waits until the cluster is healthy.
    async fn heal_all(
        &mut self,
        cluster: &mut LocalCluster,
        workload: &mut Workload,
    ) -> Result<()> {
        for (_, periodic) in std::mem::take(&mut self.periodic_faults) {
            periodic.stop().await;
        }
        self.heal_partition()?;
        if let Some(storm) = self.storm.take() {
            storm.stop().await;
        }
        self.attacker = None;
        workload.end_overload().await?;
        for node in cluster.ids() {
            match cluster.is_running(node) {
                true => cluster.signal(node, Signal::CONT)?,
                false => cluster.restart_exited(node)?,
            }
        }
        cluster.wait_healthy(RECOVERY_TIMEOUT).await
    }

    async fn stop_periodic_fault(&mut self, node: u16) {
        if let Some(periodic) = self.periodic_faults.remove(&node) {
            periodic.stop().await;
        }
    }
}

/// Returns the current Raft roles of the nodes that a fault targets. Returns an empty list if the
/// status is unavailable.
async fn target_roles(cluster: &mut LocalCluster, fault: &Fault) -> Vec<NodeRoles> {
    let nodes = fault.nodes();
    if fault.is_recovery() || nodes.is_empty() {
        return Vec::new();
    }
    let Ok(status) = cluster.status().await else { return Vec::new() };
    status.nodes.into_iter().filter(|roles| nodes.contains(&roles.node)).collect()
}

/// Ends a fault in which many extra clients connect at once. Waits until all of those clients are
/// connected, then disconnects them.
async fn stop_storm(storm: ConnectionStorm) -> Result<InjectionResult> {
    storm.wait_all_connected().await?;
    let (connected, reconnects) = (storm.connected(), storm.reconnects());
    storm.stop().await;
    let reason = format!("{connected} clients are connected after {reconnects} reconnections");
    Ok(InjectionResult::Installed(Some(reason)))
}

/// Adds, removes or replaces a node.
async fn apply_membership_fault(
    cluster: &mut LocalCluster,
    fault: &Fault,
) -> Result<InjectionResult> {
    let reason = match fault {
        Fault::Join { node } => {
            let status = cluster.join(*node).await?;
            let replica_count = status.replica_count(*node).unwrap_or_default();
            Some(format!(
                "the node hosts {replica_count} replicas, {} moves are pending",
                status.pending_moves
            ))
        }
        Fault::Leave { node } => {
            Some(format!("{} replicas moved to other nodes", cluster.leave(*node).await?))
        }
        Fault::Replace { node } => {
            cluster.replace_node(*node).await?;
            cluster.restart(&[*node])?;
            wait_all_ready(cluster, &[*node]).await?;
            None
        }
        _ => unreachable!("`apply` passes only membership faults to this function"),
    };
    Ok(InjectionResult::Installed(reason))
}

async fn wait_all_ready(cluster: &mut LocalCluster, nodes: &[u16]) -> Result<()> {
    for node in nodes {
        cluster.wait_ready(*node).await?;
    }
    Ok(())
}

async fn apply_link_fault(cluster: &LocalCluster, fault: &Fault) -> Result<InjectionResult> {
    let proxies = match cluster.links() {
        Ok(proxies) => proxies,
        Err(error) => return Ok(InjectionResult::Skipped(format!("{error:#}"))),
    };
    let before = proxies.stats().impaired;
    match *fault {
        Fault::Links { links } => proxies.set_impairment(links, before),
        Fault::ExitProxy { node } => proxies.exit(node),
        Fault::SlowLink { node, bytes_per_second } => {
            proxies.impair_node(node, Impairment { bytes_per_second, ..Impairment::default() });
            sleep(BACKLOG_TIME).await;
        }
        _ => {
            proxies.set_impairment(Impairment::default(), 0);
            return Ok(InjectionResult::Installed(None));
        }
    }
    confirm_installed(|| Ok(proxies.stats().impaired - before), "datagrams were impaired").await
}

/// Waits for evidence that a fault took effect, such as dropped packets. `read_count` returns the
/// amount of evidence, and is polled until it returns more than 0. On timeout, reports that the
/// fault could not be confirmed.
async fn confirm_installed(
    mut read_count: impl FnMut() -> Result<u64>,
    description: &str,
) -> Result<InjectionResult> {
    let deadline = Instant::now() + CONFIRM_TIMEOUT;
    loop {
        let count = read_count()?;
        if count > 0 {
            return Ok(InjectionResult::Installed(Some(format!("{count} {description}"))));
        }
        if Instant::now() > deadline {
            return Ok(InjectionResult::Indeterminate(format!(
                "no {description} within {}",
                format_duration(CONFIRM_TIMEOUT)
            )));
        }
        sleep(POLL_INTERVAL).await;
    }
}
