//! Measures the cost of a message among very many devices, over time.
//!
//! Each message goes from a random device to a random device, over one of a few keep-alive REST
//! connections. The same connections poll and acknowledge for offline devices. Online devices
//! receive and acknowledge over WebSocket. Failed sends are retried with the same id, so the run
//! continues while an operator restarts nodes or changes the cluster.
//!
//! All devices share one IP address and are new. The cluster must therefore have no registration
//! limit and no quotas per network, like the clusters of `heliograph dev` and of this program.

use std::{
    collections::BTreeMap,
    path::PathBuf,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::value_parser;
use serde::Serialize;
use tokio::time::{Instant, timeout_at};

use crate::{
    checker::TestOutcome,
    fd_limit,
    load::{
        key_file::KeyFile,
        meter::{Meter, Period},
        progress::{PhaseReport, watch},
        target::TargetCluster,
        traffic::{check_messages, message_verdict, start_recipients},
    },
    recorder::Recorder,
    workload::{
        ClientOptions, Driver, Expiry, Node, Population, ReceiveMode, Schedule, SendMode, Sender,
    },
};

/// The longest pause after a request has failed on all nodes. With a shorter pause, thousands of
/// online devices would take the CPU from the restarting nodes.
const BACKOFF: Duration = Duration::from_secs(1);

/// The parameters of the population benchmark.
#[derive(Clone, Debug, Serialize, clap::Args)]
pub struct Params {
    /// Number of devices
    #[arg(long, default_value_t = Self::DEFAULT.devices,
        value_parser = value_parser!(u32).range(1..=100_000_000))]
    pub devices: u32,
    /// Share of the devices that are online and receive over WebSocket, from 0 to 1. Each needs a
    /// file descriptor
    #[arg(long, default_value_t = Self::DEFAULT.online, value_name = "SHARE")]
    pub online: f64,
    /// Polls by offline devices per message sent. A poll reads a mailbox over REST, and
    /// acknowledges its messages
    #[arg(long, default_value_t = Self::DEFAULT.polls)]
    pub polls: f64,
    /// Zipf exponent of how often each device sends, receives and polls. With 0, all devices are
    /// equally active
    #[arg(long, default_value_t = Self::DEFAULT.skew)]
    pub skew: f64,
    /// Duration of the traffic in seconds
    #[arg(long, default_value_t = Self::DEFAULT.seconds,
        value_parser = value_parser!(u32).range(1..))]
    pub seconds: u32,
    /// End the traffic early, after this number of messages
    #[arg(long, value_parser = value_parser!(u64).range(1..))]
    pub messages: Option<u64>,
    /// Length of each reported interval in seconds
    #[arg(long, default_value_t = Self::DEFAULT.interval,
        value_parser = value_parser!(u32).range(1..))]
    pub interval: u32,
    /// Number of keep-alive REST connections, each with one request in flight
    #[arg(long, default_value_t = Self::DEFAULT.connections,
        value_parser = value_parser!(u32).range(1..))]
    pub connections: u32,
    /// Message size in bytes, before Base64 encoding
    #[arg(long, default_value_t = Self::DEFAULT.content_bytes)]
    pub content_bytes: usize,
    /// Fixed send rate in messages per second [default: as fast as the cluster responds]
    #[arg(long, value_parser = value_parser!(u32).range(1..))]
    pub rate: Option<u32>,
    /// Time to live of the messages in seconds. A message that expires before the benchmark reads
    /// its mailbox counts as lost [default: the cluster's setting]
    #[arg(long, value_name = "SECONDS", value_parser = value_parser!(u32).range(1..))]
    pub ttl: Option<u32>,
    /// Count the time to live from the end of the registration, so that all messages expire at once
    #[arg(long, requires = "ttl")]
    pub expire_together: bool,
    /// Leave the backlog in the cluster. Messages that are still waiting are not verified
    #[arg(long)]
    pub no_drain: bool,
    /// Do not use each API key before the measurement. A device's first request then costs an
    /// additional Raft write
    #[arg(long)]
    pub no_key_warm_up: bool,
    /// File that keeps the API keys for later runs with the same `--cluster`. A run registers only
    /// the devices that are not in the file
    #[arg(long, value_name = "FILE")]
    pub keys: Option<PathBuf>,
}

impl Params {
    /// A million devices for 20 minutes, which includes many checkpoints and snapshots. The 5,000
    /// online devices fit a common file descriptor limit. A poll finds 2 messages on average in the
    /// long term, and the most active 1% of the devices cause 10% of the traffic.
    pub const DEFAULT: Self = Self {
        devices: 1_000_000,
        online: 0.005,
        polls: 0.5,
        skew: 0.5,
        seconds: 1_200,
        messages: None,
        interval: 30,
        connections: 128,
        content_bytes: 256,
        rate: None,
        ttl: None,
        expire_together: false,
        no_drain: false,
        no_key_warm_up: false,
        keys: None,
    };

    fn online_count(&self) -> u32 {
        (f64::from(self.devices) * self.online).round() as u32
    }

    fn validate(&self) -> Result<()> {
        for (name, value, max) in [
            ("online", self.online, 1.0),
            ("polls", self.polls, 1_000.0),
            ("skew", self.skew, 10.0),
        ] {
            ensure!(
                (0.0..=max).contains(&value),
                "--{name} is {value}, but must be from 0 to {max}"
            );
        }
        fd_limit::check_capacity(self.online_count().saturating_add(self.connections))
    }
}

/// The results of the population benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct PopulationReport {
    /// The parameters of the run.
    #[serde(flatten)]
    pub params: Params,
    /// The measurements of the whole traffic, without the setup and the final drain.
    pub total: Period,
    /// The measurements over time.
    pub intervals: Vec<Period>,
    /// The number of failed requests and broken connections since the setup, by cause.
    pub errors: BTreeMap<String, u64>,
    /// The size of each node's data directory at the end of the traffic, in bytes, by node id.
    pub disk_bytes: BTreeMap<u16, u64>,
    /// The rate at which the mailboxes were emptied at the end, or `None` with `no_drain`.
    pub drain: Option<PhaseReport>,
    /// The number of this run's messages that arrived and were verified.
    pub verified: u64,
    /// The number of deliveries of messages that earlier runs left in the mailboxes.
    pub inherited: u64,
}

/// Runs the population benchmark.
///
/// # Errors
/// Returns an error if the setup fails, or if a message is lost, duplicated, changed, out of order
/// or in the wrong mailbox.
pub async fn run(target: &TargetCluster, params: Params) -> Result<PopulationReport> {
    params.validate()?;
    let (mut driver, population) = set_up(target, &params).await?;
    let (intervals, total) = run_traffic(target, &params, &mut driver, &population).await?;
    let disk_bytes = target.disk_usage();
    let disk_mib: Vec<_> = disk_bytes.values().map(|bytes| (bytes >> 20).to_string()).collect();
    eprintln!("total: {total}; disk {} MiB", disk_mib.join("/"));
    driver.stop_sending().await?;
    driver.pause_recipients().await?;
    let drain = if params.no_drain {
        let verdict = message_verdict(&driver);
        ensure!(verdict.outcome() != TestOutcome::Failed, "a message failed a check:\n{verdict}");
        ensure!(driver.accepted() > 0, "the cluster accepted no message");
        None
    } else {
        let report = drain(driver.recorder(), &population, params.connections).await?;
        check_messages(&driver)?;
        Some(report)
    };
    let (verified, errors) = driver
        .recorder()
        .observe(|seen, _| (seen.timeline.delivered, seen.timeline.errors.clone()));
    let inherited = driver.inherited();
    eprintln!("{verified} messages verified, {} accepted", driver.accepted());
    Ok(PopulationReport {
        params,
        total,
        intervals,
        errors,
        disk_bytes,
        drain,
        verified,
        inherited,
    })
}

/// Registers the missing devices, and connects the online devices.
async fn set_up(target: &TargetCluster, params: &Params) -> Result<(Driver, Arc<Population>)> {
    let endpoints = target.endpoints();
    let mut keys = KeyFile::begin_run(params.keys.as_deref(), params.content_bytes)?;
    let recorder = Recorder::without_history(keys.checker_mode());
    keys.register(endpoints, params.devices, &recorder).await?;
    if !params.no_key_warm_up {
        keys.use_keys(endpoints, params.devices, &recorder).await?;
    }
    let expiry = params.ttl.map(seconds).map(|ttl| match params.expire_together {
        true => Expiry::At(Instant::now() + ttl),
        false => Expiry::After(ttl),
    });
    let options = ClientOptions { backoff: BACKOFF, expiry, ..ClientOptions::BENCHMARK };
    let mut driver = Driver::new(recorder, keys.generator(), options);
    let nodes: Arc<[Node]> = endpoints.iter().cloned().map(Node::Wire).collect();
    let devices = (0..params.devices).zip(keys.api_keys);
    let devices = devices.map(|(number, api_key)| driver.device(number, &api_key, nodes.clone()));
    let population = Population::new(devices.collect(), params.skew, params.polls);
    let online = population.take_online(params.online_count() as usize);
    eprintln!("connecting {} online devices", online.len());
    start_recipients(&mut driver, &online, ReceiveMode::FrameAck).await?;
    Ok((driver, population))
}

/// Starts the senders, and measures until the traffic should end. Returns the intervals and their
/// total.
async fn run_traffic(
    target: &TargetCluster,
    params: &Params,
    driver: &mut Driver,
    population: &Arc<Population>,
) -> Result<(Vec<Period>, Period)> {
    let mut meter = Meter::start(target, driver.recorder().clone()).await?;
    let count = params.messages.unwrap_or(u64::MAX);
    let schedule = Schedule::random(population.clone(), params.rate, count);
    for connection in population.connections(params.connections) {
        let schedule = schedule.clone();
        driver.start_sender(Sender { connection, mode: SendMode::Rest, schedule });
    }
    let (mut intervals, mut interval_end) = (Vec::new(), Instant::now());
    let end = interval_end + seconds(params.seconds);
    loop {
        interval_end = end.min(interval_end + seconds(params.interval));
        let senders = timeout_at(interval_end, driver.wait_for_senders()).await;
        let has_sent_all = senders.ok().transpose()?.is_some();
        let (interval, total) = meter.end_interval().await?;
        eprintln!("{:.0} s: {interval}", interval.end_seconds);
        intervals.push(interval);
        if has_sent_all || interval_end == end {
            return Ok((intervals, total));
        }
    }
}

/// Empties every mailbox to which the run has sent a message.
async fn drain(
    recorder: &Recorder,
    population: &Population,
    connections: u32,
) -> Result<PhaseReport> {
    let mailboxes = recorder.observe(|seen, _| seen.messages.recipients());
    let (total, completed) = (mailboxes.len() as u64, AtomicU64::new(0));
    let progress =
        watch("mailboxes drained", total, recorder, || completed.load(Ordering::Relaxed));
    let work = async {
        population.drain(&mailboxes, connections, &completed).await;
        Ok(())
    };
    Ok(tokio::try_join!(progress, work)?.0)
}

fn seconds(count: u32) -> Duration {
    Duration::from_secs(count.into())
}
