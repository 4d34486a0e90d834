//! Starts a run, and ends it with a report.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::{Arc, Mutex},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use heliograph_client::{AdminClient, Client, GatewayCapabilities};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    task::JoinSet,
    time::{Instant, sleep},
};
use tokio_util::sync::CancellationToken;

use super::{
    cluster_events,
    devices::{DEVICES_FILE, MAX_DEVICES, TestDevices},
    observations::{Observations, Progress},
    page,
    report::Report,
    target::{Target, describe, retry},
    timeline::{EventSource, millis},
    traffic::{Device, Shared},
};
use crate::{clock::unix_seconds, workload::MessageGenerator};

/// The name of the report for people.
pub const HTML_FILE: &str = "report.html";
/// The name of the report for scripts.
pub const JSON_FILE: &str = "report.json";
/// The name of the file to which scripts append marks, one per line. It is created when the traffic
/// starts.
pub const EVENTS_FILE: &str = "events.txt";

/// The default number of devices without admin access. By default, one IP address may register 10
/// devices at once.
const DEFAULT_DEVICES: u32 = 8;
/// The default number of devices with admin access. More mailboxes cover more shards.
const DEFAULT_DEVICES_WITH_ADMIN: u32 = 32;
/// Maximum time to retry each step of the setup, and the cleanup. A cluster that is still starting
/// becomes available within this time.
pub(super) const SETUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum time to retry one message.
const SEND_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval at which the events file is checked for new lines.
const MARK_POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The maximum length of a line in the events file, in bytes. Longer lines are split.
const MAX_MARK_BYTES: u64 = 4096;

/// The traffic and the limits of a run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// The number of test devices. The default is 8, or 32 with admin access.
    pub devices: Option<u32>,
    /// The number of messages per second, for all devices together.
    pub rate: u32,
    /// The longest time for which one mailbox may stall.
    pub max_downtime: Duration,
    /// Maximum time to wait at the end until all mailboxes have been read.
    pub drain_timeout: Duration,
}

impl Default for Options {
    fn default() -> Self {
        let (max_downtime, drain_timeout) = (Duration::from_secs(30), Duration::from_secs(120));
        Self { devices: None, rate: 20, max_downtime, drain_timeout }
    }
}

/// A running test of an existing cluster. Dropping it stops the traffic, but only
/// [`Self::finish`] removes the test devices.
pub struct ExternalRun {
    target: Target,
    dir: PathBuf,
    drain_timeout: Duration,
    started_at: u64,
    devices: TestDevices,
    shared: Arc<Shared>,
    stop: CancellationToken,
    traffic: JoinSet<()>,
    /// The tasks that record marks and cluster events.
    watchers: JoinSet<()>,
}

impl ExternalRun {
    /// Registers the test devices and starts their traffic. The run's files go to `dir`.
    ///
    /// # Errors
    /// Returns an error if the cluster is unreachable, if it rejects the devices, or if `dir`
    /// contains another run. Devices that were already registered are removed again.
    pub async fn start(target: &Target, options: Options, dir: &Path) -> Result<Self> {
        let default = target.admin.as_ref().map_or(DEFAULT_DEVICES, |_| DEFAULT_DEVICES_WITH_ADMIN);
        let count = options.devices.unwrap_or(default);
        ensure!((2..=MAX_DEVICES).contains(&count), "--devices must be from 2 to {MAX_DEVICES}");
        ensure!(options.rate > 0, "--rate must be at least 1");
        ensure_unused(dir)?;
        let (clients, admins) = (target.clients()?, target.admin_clients()?);
        let capabilities = connect(&clients, &admins).await?;
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        let mut devices = TestDevices::create(count, dir)?;
        let deadline = Instant::now() + SETUP_TIMEOUT;
        let setup = async {
            devices.register(target, capabilities.registration, deadline).await?;
            let path = dir.join(EVENTS_FILE);
            let mut options = tokio::fs::OpenOptions::new();
            let file = options.read(true).append(true).create(true).open(&path).await;
            file.with_context(|| format!("cannot create {}", path.display()))
        };
        let marks = match setup.await {
            Ok(marks) => marks,
            Err(error) => {
                let cleanup = devices.remove(target, deadline).await;
                return Err(anyhow!("{error:#}.\n{}", cleanup.detail));
            }
        };
        let shared = Arc::new(new_shared(&devices, options, &capabilities));
        let (stop, mut traffic, mut watchers) =
            (CancellationToken::new(), JoinSet::new(), JoinSet::new());
        for number in 0..count {
            let device = Device {
                shared: Arc::clone(&shared),
                number,
                clients: devices.authenticate(number, &clients).expect("all are registered"),
                uses_websocket: capabilities.websocket_enabled && number.is_multiple_of(2),
                socket: Mutex::default(),
            };
            traffic.spawn(device.run(stop.clone()));
        }
        watchers.spawn(follow_marks(marks, Arc::clone(&shared)));
        if !admins.is_empty() {
            let shared = Arc::clone(&shared);
            watchers.spawn(async move { cluster_events::watch(&admins, &shared).await });
        }
        let (target, dir, started_at) = (target.clone(), dir.to_owned(), unix_seconds());
        let drain_timeout = options.drain_timeout;
        Ok(Self {
            target,
            dir,
            drain_timeout,
            started_at,
            devices,
            shared,
            stop,
            traffic,
            watchers,
        })
    }

    /// Returns the random id that is part of each test device's id.
    pub fn id(&self) -> String {
        format!("{:08x}", self.devices.run_id)
    }

    /// Marks an event on the timeline, such as a fault that the caller is about to cause.
    pub fn mark(&self, text: &str) {
        self.shared.observe(|seen, at| seen.record_event(EventSource::Mark, text, at));
    }

    /// Returns the state of the run.
    pub fn progress(&self) -> Progress {
        self.shared.observe(|seen, at| seen.progress(at))
    }

    /// Stops sending, reads all mailboxes to their end, removes the test devices and writes the
    /// reports. Canceling `skip_wait` ends the wait for mailboxes that cannot be read.
    ///
    /// # Errors
    /// Returns an error if a report cannot be written, or if a task of the run panicked.
    pub async fn finish(mut self, skip_wait: &CancellationToken) -> Result<Report> {
        self.stop.cancel();
        let mut has_panicked = false;
        let drain = async {
            while let Some(result) = self.traffic.join_next().await {
                has_panicked |= result.is_err();
            }
        };
        tokio::select! {
            () = drain => {}
            () = sleep(self.drain_timeout) => {}
            () = skip_wait.cancelled() => {}
        }
        self.traffic.shutdown().await;
        self.watchers.shutdown().await;
        let (findings, duration) = self.shared.observe(|seen, at| (seen.finish(at), at));
        // The caller has already waited for a cluster whose mailboxes could not be read.
        let wait = if findings.missing_evidence.is_some() { Duration::ZERO } else { SETUP_TIMEOUT };
        let cleanup = self.devices.remove(&self.target, Instant::now() + wait).await;
        ensure!(!has_panicked, "a test device panicked. {}", cleanup.detail);
        let report = Report {
            verdict: findings.verdict(),
            run_id: self.id(),
            urls: self.target.base_urls(),
            started_at: self.started_at,
            duration_ms: millis(duration),
            devices: self.devices.count,
            findings,
            cleanup,
        };
        let json = serde_json::to_string(&report)?;
        for (name, content) in [(JSON_FILE, json), (HTML_FILE, page::render(&report))] {
            let path = self.dir.join(name);
            fs::write(&path, content + "\n")
                .with_context(|| format!("{report}\ncannot write {}", path.display()))?;
        }
        Ok(report)
    }
}

/// Fails if `dir` contains the files of another run.
pub(super) fn ensure_unused(dir: &Path) -> Result<()> {
    let path = dir.display();
    ensure!(
        !dir.join(DEVICES_FILE).exists(),
        "{path} belongs to a run whose devices still exist. If that run has ended, remove them \
         with `chaos cleanup --out {path}`"
    );
    ensure!(!dir.join(EVENTS_FILE).exists(), "{path} contains another run. Choose a new --out");
    Ok(())
}

/// Checks that the cluster and its admin API are reachable, before anything is changed.
async fn connect(clients: &[Client], admins: &[AdminClient]) -> Result<GatewayCapabilities> {
    let deadline = Instant::now() + SETUP_TIMEOUT;
    let status = retry(clients, deadline, |client| async move { client.status().await }).await;
    let status = status.map_err(|error| {
        anyhow!("cannot get the cluster's status: {}. Check --url and --ca-file", describe(&error))
    })?;
    if !admins.is_empty() {
        let result = retry(admins, deadline, |admin| async move { admin.status().await }).await;
        result.map_err(|error| {
            anyhow!(
                "cannot use the admin API: {}. Check --admin-url, --admin-token-file and \
                 --admin-ca-file",
                describe(&error)
            )
        })?;
    }
    Ok(status.capabilities)
}

fn new_shared(devices: &TestDevices, options: Options, cluster: &GatewayCapabilities) -> Shared {
    let generator = MessageGenerator::new(devices.run_id);
    let ids: Vec<_> = (0..devices.count).map(|number| devices.id(number)).collect();
    let names = ids.iter().map(|id| id.as_str().to_owned()).collect();
    Shared {
        started: Instant::now(),
        observations: Mutex::new(Observations::new(generator.clone(), names, options.max_downtime)),
        generator,
        devices: ids,
        send_interval: (Duration::from_secs(devices.count.into()) / options.rate)
            .max(Duration::from_millis(1)),
        send_timeout: SEND_TIMEOUT.min(Duration::from_secs(cluster.dedup_window_seconds) / 2),
        max_content_bytes: cluster.limits.content_bytes_max,
    }
}

/// Records each line that is appended to `file` as a mark. Never returns.
async fn follow_marks(file: tokio::fs::File, shared: Arc<Shared>) {
    let (mut reader, mut line) = (BufReader::new(file), Vec::new());
    loop {
        let room = MAX_MARK_BYTES - line.len() as u64;
        // After a read error, try again later. A missing mark does not affect the verdict.
        let _ = (&mut reader).take(room).read_until(b'\n', &mut line).await;
        if !line.ends_with(b"\n") && (line.len() as u64) < MAX_MARK_BYTES {
            sleep(MARK_POLL_INTERVAL).await;
            continue;
        }
        let text = String::from_utf8_lossy(&line).trim().to_owned();
        line.clear();
        if !text.is_empty() {
            shared.observe(|seen, at| seen.record_event(EventSource::Mark, &text, at));
        }
    }
}
