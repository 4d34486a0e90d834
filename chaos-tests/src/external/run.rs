//! Starts a run, and ends it with a report.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use heliograph_client::{AdminClient, Client, GatewayCapabilities};
use tokio::{
    io::{AsyncBufReadExt as _, AsyncReadExt as _, BufReader},
    task::JoinSet,
    time::{Instant, sleep, timeout},
};
use tokio_util::sync::CancellationToken;

use super::{
    cluster_events,
    devices::{CleanupResult, DEVICES_FILE, MAX_DEVICES, TestDevices},
    target::{Target, retry},
};
use crate::{
    checker::{Verdict, safety::messages::Mode},
    recorder::Recorder,
    report::Report,
    timeline::EventSource,
    workload::{
        ClientOptions, Connection, Content, Driver, MessageGenerator, Node, ReceiveMode, Recipient,
        Schedule, SendMode, Sender, describe,
    },
};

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
/// The approximate time after which a client moves to the next URL, so that new nodes get traffic
/// too.
const SESSION_TIME: Duration = Duration::from_secs(30);
/// The minimum number of messages per session, so that a slow run does not mostly reconnect.
const MIN_MESSAGES_PER_SESSION: u32 = 10;
/// A recipient leaves its WebSocket if a message is this late, because the socket may be half open.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The time that missing messages get at the end, before an empty mailbox proves their loss.
const DELIVERY_TIMEOUT: Duration = Duration::from_secs(2);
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

/// The state of a run that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Progress {
    /// The number of accepted messages.
    pub accepted: u64,
    /// The number of messages that have arrived.
    pub delivered: u64,
    /// The number of violations so far. Lost messages count only at the end of the run.
    pub violations: u64,
    /// The longest stall that has ended.
    pub longest_stall: Duration,
    /// The longest stall that still continues.
    pub current_stall: Duration,
}

/// A running test of an existing cluster. Dropping it stops the traffic, but only
/// [`Self::finish`] removes the test devices.
pub struct ExternalRun {
    target: Target,
    dir: PathBuf,
    options: Options,
    devices: TestDevices,
    driver: Driver,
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
        let driver = start_traffic(&devices, &clients, options.rate, &capabilities);
        let mut watchers = JoinSet::new();
        watchers.spawn(follow_marks(marks, driver.recorder().clone()));
        if !admins.is_empty() {
            watchers.spawn(cluster_events::watch(admins, driver.recorder().clone()));
        }
        Ok(Self { target: target.clone(), dir: dir.to_owned(), options, devices, driver, watchers })
    }

    /// Returns the random id that is part of each test device's id.
    pub fn id(&self) -> String {
        format!("{:08x}", self.devices.run_id)
    }

    /// Returns the state of the run.
    pub fn progress(&self) -> Progress {
        self.driver.recorder().observe(|seen, at| {
            let (messages, timeline) = (&seen.messages, &seen.timeline);
            let stalled_since = timeline.current_stalls(messages).into_values().min();
            let downtime = timeline.stalls.check(self.options.max_downtime);
            Progress {
                accepted: timeline.accepted,
                delivered: timeline.delivered,
                violations: messages.anomaly_count() + downtime.anomaly_count,
                longest_stall: Duration::from_millis(timeline.stalls.longest_ms),
                current_stall: at.saturating_sub(stalled_since.unwrap_or(at)),
            }
        })
    }

    /// Stops sending, reads all mailboxes to their end, removes the test devices and writes the
    /// reports. Canceling `skip_wait` ends the wait for mailboxes that cannot be read.
    ///
    /// # Errors
    /// Returns an error if a report cannot be written, or if a task of the run panicked.
    pub async fn finish(self, skip_wait: &CancellationToken) -> Result<(Report, CleanupResult)> {
        let name = self.id();
        let Self { target, dir, options, devices, mut driver, watchers } = self;
        // The outer timeout ends first, so the driver fails only if one of its tasks panicked.
        let drain = driver.finish(DELIVERY_TIMEOUT, options.drain_timeout + DELIVERY_TIMEOUT);
        let drained = skip_wait.run_until_cancelled(timeout(options.drain_timeout, drain)).await;
        let (drained, recorder) = (drained.and_then(Result::ok), driver.recorder().clone());
        drop((driver, watchers));
        let measurements = recorder.finish();
        let mut checks = Vec::from(recorder.observe(|seen, _| seen.messages.results()));
        checks.push(measurements.stalls.check(options.max_downtime));
        let mut report = Report::new(name, Verdict { checks, ..Verdict::default() }, measurements);
        // The caller has already waited for a cluster whose mailboxes could not be read.
        let wait = if drained.is_some() { SETUP_TIMEOUT } else { Duration::ZERO };
        let cleanup = devices.remove(&target, Instant::now() + wait).await;
        drained.transpose().map_err(|error| anyhow!("{error:#}. {}", cleanup.detail))?;
        let prefix = MessageGenerator::prefix_of(devices.run_id);
        report.facts = vec![
            ("Cluster", target.base_urls().join(", ")),
            ("Devices", format!("{}, where `{prefix}-N` owns mailbox N", devices.count)),
            ("Cleanup", cleanup.detail.clone()),
        ];
        report.write(&dir)?;
        Ok((report, cleanup))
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

/// Starts the traffic. The devices form a ring: each sends to the next one, and reads its own
/// mailbox. Half of them use a WebSocket, and the others use only REST. All acknowledge over REST,
/// because only then does the cluster confirm an acknowledgement.
fn start_traffic(
    devices: &TestDevices,
    clients: &[Client],
    rate: u32,
    cluster: &GatewayCapabilities,
) -> Driver {
    let count = devices.count;
    let interval = (Duration::from_secs(count.into()) / rate).max(Duration::from_millis(1));
    let defaults = ClientOptions::FAULT_TEST;
    let options = ClientOptions {
        retry_timeout: defaults
            .retry_timeout
            .min(Duration::from_secs(cluster.dedup_window_seconds) / 2),
        idle_timeout: interval + IDLE_TIMEOUT,
        messages_per_node: (SESSION_TIME.div_duration_f64(interval) as u32)
            .max(MIN_MESSAGES_PER_SESSION),
        ..defaults
    };
    let content = Content::Varied { max_bytes: cluster.limits.content_bytes_max };
    let generator = MessageGenerator::new(devices.run_id, content);
    let mut driver = Driver::new(Recorder::without_history(Mode::Live), generator, options);
    for number in 0..count {
        let credentials = devices.api_key(number).zip(devices.authenticate(number, clients));
        let (api_key, clients) = credentials.expect("all devices are registered");
        let nodes: Vec<_> = clients.into_iter().map(|client| Node::Sdk(client.into())).collect();
        let device = driver.device(number, api_key, nodes);
        let (mode, receive_mode) = match cluster.websocket_enabled && number.is_multiple_of(2) {
            true => (SendMode::WebSocket, ReceiveMode::RestAck),
            false => (SendMode::Rest, ReceiveMode::Polling),
        };
        // Spread the devices' messages evenly over the interval.
        let schedule = Schedule::every(interval, interval / count * number, (number + 1) % count);
        driver.start_sender(Sender { connection: Connection::new(&device), mode, schedule });
        driver.add_recipient(Recipient { device, mode: receive_mode });
    }
    driver.start_recipients();
    driver
}

/// Records each line that is appended to `file` as a mark. Never returns.
async fn follow_marks(file: tokio::fs::File, recorder: Recorder) {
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
            recorder.observe(|seen, at| seen.timeline.add_event(at, EventSource::Mark, &text));
        }
    }
}
