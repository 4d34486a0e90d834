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
    container::{Container, PROGRAM},
    manifest::{self, Probe},
};
use crate::{
    cluster::process::{Process, signal},
    wire::Rest,
};

/// Before a container is started that has ended again, doubled each time; the first time it is started at once.
const BACK_OFF: Duration = Duration::from_secs(10);
/// How long clients are still brought to a pod that is told to end: Services hear of it after a while.
const LAG: Duration = Duration::from_secs(3);
/// Between two looks at whether a process has ended.
const POLL: Duration = Duration::from_millis(100);
/// What is there for a killed process to be gone.
const KILLED: Duration = Duration::from_secs(20);

/// Where the pods are that are ready, by their numbers.
pub(super) type Endpoints = Arc<watch::Sender<BTreeMap<u16, IpAddr>>>;

/// A pod that runs.
#[derive(Debug)]
pub(super) struct Pod {
    pub(super) space: String,
    container: Arc<Container>,
    end: CancellationToken,
    /// The container's first process, as this machine numbers it; none while there is none.
    pid: watch::Receiver<Option<u32>>,
    task: JoinHandle<Result<()>>,
}

/// What keeps a pod running.
struct Kubelet {
    number: u16,
    address: IpAddr,
    container: Arc<Container>,
    probes: [(Probe, u16); 3],
    pre_stop: Option<Vec<String>>,
    grace: Duration,
    endpoints: Endpoints,
    end: CancellationToken,
    pid: watch::Sender<Option<u32>>,
}

/// Why a container is looked after no more.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Over {
    /// It ended by itself.
    Ended,
    /// It says that it does not live.
    Unhealthy,
    /// The pod is to end.
    Told,
}

impl Pod {
    /// Starts a pod and looks after it.
    pub(super) fn start(
        (number, address): (u16, IpAddr),
        container: Container,
        of: &manifest::Container,
        grace: Duration,
        endpoints: &Endpoints,
    ) -> Result<Self> {
        let probe = |probe: &Option<Probe>| {
            let probe = probe.as_ref().context("a node has all three probes")?;
            ensure!(probe.success_threshold == 1, "one good answer is enough here");
            Ok((probe.clone(), of.port(&probe.http_get.port)?))
        };
        let probes = [&of.startup_probe, &of.liveness_probe, &of.readiness_probe].map(probe);
        let [startup, liveness, readiness] = probes;
        let (container, end) = (Arc::new(container), CancellationToken::new());
        let (pid, seen) = watch::channel(None);
        let kubelet = Kubelet {
            number,
            address,
            container: container.clone(),
            probes: [startup?, liveness?, readiness?],
            pre_stop: of.lifecycle.pre_stop.as_ref().map(|hook| hook.exec.command.clone()),
            grace,
            endpoints: endpoints.clone(),
            end: end.clone(),
            pid,
        };
        let space = container.space.clone();
        Ok(Self { space, container, end, pid: seen, task: tokio::spawn(kubelet.run()) })
    }

    /// `kill -9` of the container, as the kernel does it that is short of memory.
    pub(super) fn kill(&self) -> Result<()> {
        signal(self.pid()?, Signal::KILL)
    }

    /// Runs `heliograph` within, as `kubectl exec` does.
    pub(super) async fn heliograph(&self, args: &[&str]) -> Result<String> {
        self.container.execute(self.pid()?, PROGRAM, args).await
    }

    fn pid(&self) -> Result<u32> {
        let pid = *self.pid.borrow();
        pid.context("the pod's container does not run")
    }

    /// Ends it as Kubernetes does: SIGTERM, and SIGKILL when its time is up.
    pub(super) async fn terminate(self) -> Result<()> {
        self.end.cancel();
        self.task.await?
    }
}

impl Kubelet {
    async fn run(self) -> Result<()> {
        let mut pause = Duration::ZERO;
        loop {
            let mut process = self.container.start()?;
            let over = self.look_after(&mut process).await?;
            if over != Over::Ended {
                self.stop(&mut process).await?;
            }
            self.pid.send_replace(None);
            if over == Over::Told {
                return Ok(());
            }
            self.is_ready(false);
            let waited = self.end.run_until_cancelled(sleep(pause)).await;
            if waited.is_none() {
                return Ok(());
            }
            pause = (pause * 2).max(BACK_OFF);
        }
    }

    /// Asks the container how it does until there is a reason to stop.
    async fn look_after(&self, process: &mut Process) -> Result<Over> {
        let [startup, liveness, readiness] = &self.probes;
        let mut ticks = [startup, liveness, readiness].map(|(probe, _)| {
            let mut ticks = interval(Duration::from_secs(probe.period_seconds));
            ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
            ticks
        });
        let mut failures = [0; 3];
        let mut has_started = false;
        loop {
            let [first, second, third] = &mut ticks;
            let which = tokio::select! {
                biased;
                () = self.end.cancelled() => return Ok(Over::Told),
                () = sleep(POLL) => {
                    self.pid.send_if_modified(|pid| {
                        let now = process.first_child();
                        std::mem::replace(pid, now) != now
                    });
                    if process.has_ended() {
                        return Ok(Over::Ended);
                    }
                    continue;
                }
                _ = first.tick(), if !has_started => 0,
                _ = second.tick(), if has_started => 1,
                _ = third.tick(), if has_started => 2,
            };
            let (probe, port) = &self.probes[which];
            let is_well = self.ask(probe, *port).await;
            failures[which] = if is_well { 0 } else { failures[which] + 1 };
            let has_failed = failures[which] >= probe.failure_threshold;
            match which {
                0 | 1 if has_failed => return Ok(Over::Unhealthy),
                0 => has_started = is_well,
                2 if is_well || has_failed => self.is_ready(is_well),
                _ => {}
            }
        }
    }

    async fn ask(&self, probe: &Probe, port: u16) -> bool {
        let mut rest = Rest::new(SocketAddr::new(self.address, port), None);
        let answer =
            rest.get(&probe.http_get.path, Duration::from_secs(probe.timeout_seconds)).await;
        answer.is_ok_and(|reply| reply.status.as_u16() < 400)
    }

    /// Has Services bring clients here, or not.
    fn is_ready(&self, is_ready: bool) {
        self.endpoints.send_if_modified(|endpoints| match is_ready {
            true => endpoints.insert(self.number, self.address) != Some(self.address),
            false => endpoints.remove(&self.number).is_some(),
        });
    }

    async fn stop(&self, process: &mut Process) -> Result<()> {
        let until = Instant::now() + self.grace;
        let pid = process.first_child();
        if let (Some([program, args @ ..]), Some(pid)) = (self.pre_stop.as_deref(), pid) {
            // As Kubernetes: whatever comes of it, the container is stopped.
            let _said = timeout(self.grace, self.container.execute(pid, program, args)).await;
        }
        if let Some(pid) = pid {
            signal(pid, Signal::TERM)?;
        }
        let lagging = async {
            sleep(LAG).await;
            self.is_ready(false);
        };
        let (ended, ()) = tokio::join!(process.ended(until - Instant::now()), lagging);
        if ended.is_err() {
            eprintln!("pod {} had to be killed: it did not end in {:?}", self.number, self.grace);
            process.signal(Signal::KILL)?;
            process.ended(KILLED).await?;
        }
        Ok(())
    }
}
