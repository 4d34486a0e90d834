//! One pod: its container is started again whenever it ends, asked how it does, and stopped in order.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::process::Signal;
use tokio::{
    sync::watch,
    task::JoinHandle,
    time::{Instant, MissedTickBehavior, interval, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    container::{BINARY_PATH, ContainerInstance},
    manifest::{self, Probe},
};
use crate::{
    cluster::process::{Process, signal},
    wire::RestClient,
};

/// Before a container is started that has ended again, doubled each time; the first time it is started at once.
const RESTART_BACKOFF: Duration = Duration::from_secs(10);
/// How long clients are still brought to a pod that is told to end: Services hear of it after a while.
const ENDPOINT_REMOVAL_DELAY: Duration = Duration::from_secs(3);
/// Between two looks at whether a process has ended.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// What is there for a killed process to be gone.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);

/// Where the pods are that are ready, by their numbers.
pub(super) type Endpoints = Arc<watch::Sender<BTreeMap<u16, IpAddr>>>;

/// A pod that runs.
#[derive(Debug)]
pub(super) struct Pod {
    pub(super) netns: String,
    container: Arc<ContainerInstance>,
    shutdown: CancellationToken,
    /// The container's first process, as this machine numbers it; none while there is none.
    pid: watch::Receiver<Option<u32>>,
    task: JoinHandle<Result<()>>,
}

/// What keeps a pod running.
struct Kubelet {
    ordinal: u16,
    address: IpAddr,
    container: Arc<ContainerInstance>,
    probes: [(Probe, u16); 3],
    pre_stop: Option<Vec<String>>,
    grace_period: Duration,
    endpoints: Endpoints,
    shutdown: CancellationToken,
    pid: watch::Sender<Option<u32>>,
}

/// Why a container is looked after no more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum StopReason {
    /// It ended by itself.
    Exited,
    /// It says that it does not live.
    Unhealthy,
    /// The pod is to end.
    Terminated,
}

impl Pod {
    /// Starts a pod and looks after it.
    pub(super) fn start(
        (ordinal, address): (u16, IpAddr),
        container: ContainerInstance,
        spec: &manifest::Container,
        grace_period: Duration,
        endpoints: &Endpoints,
    ) -> Result<Self> {
        let probe = |probe: &Option<Probe>| {
            let probe = probe.as_ref().context("a node has all three probes")?;
            ensure!(probe.success_threshold == 1, "one good answer is enough here");
            Ok((probe.clone(), spec.port(&probe.http_get.port)?))
        };
        let probes = [&spec.startup_probe, &spec.liveness_probe, &spec.readiness_probe].map(probe);
        let [startup, liveness, readiness] = probes;
        let (container, shutdown) = (Arc::new(container), CancellationToken::new());
        let (pid, pid_rx) = watch::channel(None);
        let kubelet = Kubelet {
            ordinal,
            address,
            container: container.clone(),
            probes: [startup?, liveness?, readiness?],
            pre_stop: spec.lifecycle.pre_stop.as_ref().map(|hook| hook.exec.command.clone()),
            grace_period,
            endpoints: endpoints.clone(),
            shutdown: shutdown.clone(),
            pid,
        };
        let netns = container.netns.clone();
        Ok(Self { netns, container, shutdown, pid: pid_rx, task: tokio::spawn(kubelet.run()) })
    }

    /// `kill -9` of the container, as the kernel does it that is short of memory.
    pub(super) fn kill(&self) -> Result<()> {
        signal(self.pid()?, Signal::KILL)
    }

    /// Runs `heliograph` within, as `kubectl exec` does.
    pub(super) async fn exec_heliograph(&self, args: &[&str]) -> Result<String> {
        self.container.exec(self.pid()?, BINARY_PATH, args).await
    }

    fn pid(&self) -> Result<u32> {
        let pid = *self.pid.borrow();
        pid.context("the pod's container does not run")
    }

    /// Ends it as Kubernetes does: SIGTERM, and SIGKILL when its time is up.
    pub(super) async fn terminate(self) -> Result<()> {
        self.shutdown.cancel();
        self.task.await?
    }
}

impl Kubelet {
    async fn run(self) -> Result<()> {
        let mut backoff = Duration::ZERO;
        loop {
            let mut process = self.container.start()?;
            let reason = self.supervise(&mut process).await?;
            if reason != StopReason::Exited {
                self.stop(&mut process).await?;
            }
            self.pid.send_replace(None);
            if reason == StopReason::Terminated {
                return Ok(());
            }
            self.set_ready(false);
            let waited = self.shutdown.run_until_cancelled(sleep(backoff)).await;
            if waited.is_none() {
                return Ok(());
            }
            backoff = (backoff * 2).max(RESTART_BACKOFF);
        }
    }

    /// Asks the container how it does until there is a reason to stop.
    async fn supervise(&self, process: &mut Process) -> Result<StopReason> {
        let [startup, liveness, readiness] = &self.probes;
        let mut ticks = [startup, liveness, readiness].map(|(probe, _)| {
            let mut ticks = interval(Duration::from_secs(probe.period_seconds));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let mut failures = [0; 3];
        let mut has_started = false;
        loop {
            let [startup_tick, liveness_tick, readiness_tick] = &mut ticks;
            let probe_index = tokio::select! {
                biased;
                () = self.shutdown.cancelled() => return Ok(StopReason::Terminated),
                () = sleep(POLL_INTERVAL) => {
                    self.pid.send_if_modified(|pid| {
                        let now = process.first_child();
                        std::mem::replace(pid, now) != now
                    });
                    if process.has_exited() {
                        return Ok(StopReason::Exited);
                    }
                    continue;
                }
                _ = startup_tick.tick(), if !has_started => 0,
                _ = liveness_tick.tick(), if has_started => 1,
                _ = readiness_tick.tick(), if has_started => 2,
            };
            let (probe, port) = &self.probes[probe_index];
            let is_healthy = self.run_probe(probe, *port).await;
            failures[probe_index] = if is_healthy { 0 } else { failures[probe_index] + 1 };
            let has_failed = failures[probe_index] >= probe.failure_threshold;
            match probe_index {
                0 | 1 if has_failed => return Ok(StopReason::Unhealthy),
                0 => has_started = is_healthy,
                2 if is_healthy || has_failed => self.set_ready(is_healthy),
                _ => {}
            }
        }
    }

    async fn run_probe(&self, probe: &Probe, port: u16) -> bool {
        let mut client = RestClient::new(SocketAddr::new(self.address, port), None);
        let result =
            client.get(&probe.http_get.path, Duration::from_secs(probe.timeout_seconds)).await;
        result.is_ok_and(|response| response.status.as_u16() < 400)
    }

    /// Has Services bring clients here, or not.
    fn set_ready(&self, is_ready: bool) {
        self.endpoints.send_if_modified(|endpoints| match is_ready {
            true => endpoints.insert(self.ordinal, self.address) != Some(self.address),
            false => endpoints.remove(&self.ordinal).is_some(),
        });
    }

    async fn stop(&self, process: &mut Process) -> Result<()> {
        let deadline = Instant::now() + self.grace_period;
        let pid = process.first_child();
        if let (Some([program, args @ ..]), Some(pid)) = (self.pre_stop.as_deref(), pid) {
            // As Kubernetes: whatever comes of it, the container is stopped.
            let _output = timeout(self.grace_period, self.container.exec(pid, program, args)).await;
        }
        if let Some(pid) = pid {
            signal(pid, Signal::TERM)?;
        }
        let remove_endpoint = async {
            sleep(ENDPOINT_REMOVAL_DELAY).await;
            self.set_ready(false);
        };
        let (exited, ()) =
            tokio::join!(process.wait_for_exit(deadline - Instant::now()), remove_endpoint);
        if exited.is_err() {
            eprintln!(
                "pod {} had to be killed: it did not end in {:?}",
                self.ordinal, self.grace_period
            );
            process.signal(Signal::KILL)?;
            process.wait_for_exit(KILL_TIMEOUT).await?;
        }
        Ok(())
    }
}
