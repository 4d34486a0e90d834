//! Simulates phones that are mostly offline and use only the REST calls of the stock MOSA app.
//!
//! In one session, a phone opens a TLS connection, gets the gateway's status, polls its mailbox
//! without waiting, acknowledges the messages, sends one message to a random phone and disconnects.
//! A fixed number of sessions run at the same time. The nodes have the default rate limits and
//! quotas of `heliograph serve`, and each phone has its own IP address.

use std::{
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use anyhow::{Result, ensure};
use clap::value_parser;
use futures_util::future::join_all;
use serde::Serialize;
use tokio::time::Instant;

use crate::{
    checker::safety::messages::Mode,
    cluster::{ClientProtocol, ClusterOptions},
    histogram::{LatencyHistogram, LatencySummary},
    history::{MailboxNumber, Phase},
    load::{
        progress::watch,
        report::LoadReport,
        target::{ClusterSpec, TargetCluster},
        traffic::{
            ClientTransport, LoadModel, LoadProfile, TrafficConfig, attach, check_messages,
            new_driver,
        },
        window::measure_window,
    },
    recorder::Recorder,
    wire::ClientEndpoint,
    workload::{ClientOptions, Connection, Failure, SendMode, TestDevice},
};

/// The parameters of the phones benchmark.
#[derive(Clone, Copy, Debug, clap::Args)]
pub struct Params {
    /// Number of phones
    #[arg(long, default_value_t = 10_000, value_parser = value_parser!(u32).range(1..=1_000_000))]
    pub phones: u32,
    /// Number of phones that are online at the same time
    #[arg(long, default_value_t = 128, value_parser = value_parser!(u32).range(1..))]
    pub online: u32,
    /// Message size in bytes, before Base64 encoding
    #[arg(long, default_value_t = 256)]
    pub content_bytes: usize,
    /// Duration of the measurement in seconds
    #[arg(long, default_value_t = 10, value_parser = value_parser!(u64).range(1..))]
    pub seconds: u64,
}

/// The results of the phones benchmark.
#[derive(Clone, Debug, Serialize)]
pub struct PhonesReport {
    /// The duration of a successful session, including the TLS handshake.
    pub session: LatencySummary,
    /// The other results. Each session sends one message, so `accepted` also counts the sessions.
    /// `rejected` counts failed requests by HTTP status and error code. `deliver` includes the time
    /// for which the recipient was offline.
    #[serde(flatten)]
    pub load: LoadReport,
}

/// Runs the phones benchmark on a new cluster.
///
/// # Errors
/// Returns an error if a phone cannot register or an accepted message is never delivered.
pub async fn run(spec: &ClusterSpec, params: Params) -> Result<PhonesReport> {
    let Params { phones: count, online, content_bytes, seconds } = params;
    ensure!(online <= count, "--online must not exceed --phones");
    let target = TargetCluster::start_with_options(production_options(spec)).await?;
    eprintln!("registering {count} phones");
    let endpoints = ClientEndpoint::per_client(target.endpoints(), count);
    let driver = new_driver(Mode::Live, content_bytes, ClientOptions::BENCHMARK);
    let devices = attach(&driver, 0, &driver.register(&endpoints, 0..count).await?, &endpoints);
    let phones = Phones { devices, online: online as usize, recorder: driver.recorder() };
    let traffic = TrafficConfig {
        transport: ClientTransport::Rest,
        mailboxes: count,
        content_bytes,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(seconds),
    };

    // The first session of each phone is not measured. It costs more, because the first use of an
    // API key is a write, and it finds fewer messages than later sessions.
    phones.visit_all("phones warmed up", Visit::Send).await?;
    eprintln!("measuring for {seconds} s");
    let (sessions, end) = (LatencyHistogram::default(), Instant::now() + traffic.duration);
    let groups = (0..phones.online).map(|group| phones.take_turns(group, end, &sessions));
    let (window, _) =
        tokio::join!(measure_window(&target, phones.recorder, &traffic), join_all(groups));
    let (window, drain_started) = (window?, Instant::now());
    phones.visit_all("mailboxes drained", Visit::Drain).await?;
    check_messages(&driver)?;
    let profile = LoadProfile { mode: LoadModel::Closed, load: online, senders: count, traffic };
    let load = LoadReport::new(&profile, phones.recorder, window, drain_started.elapsed());
    Ok(PhonesReport { session: sessions.summary(), load })
}

/// Returns the options of a cluster that treats its clients as `heliograph serve` treats phones on
/// the internet.
fn production_options(spec: &ClusterSpec) -> ClusterOptions {
    let mut options = spec.to_options("load-phones");
    options.client_protocol = ClientProtocol::Tls;
    options.production_limits = true;
    options.settings.retain(|(name, _)| name != "HELIOGRAPH_TEST_HOOKS__SENDER_SHARE");
    // By default, a node takes a client on a loopback address for a reverse proxy.
    options.settings.push(("HELIOGRAPH_CLIENT__TRUSTED_PROXIES".to_owned(), "[]".to_owned()));
    options
}

/// The purpose for which a phone goes online.
#[derive(Clone, Copy)]
enum Visit {
    /// Run a normal session, which sends one message.
    Send,
    /// Only receive, until the mailbox is empty.
    Drain,
}

/// The phones, in `online` groups. In each group, one phone is online at a time.
struct Phones<'a> {
    devices: Vec<Arc<TestDevice>>,
    online: usize,
    recorder: &'a Recorder,
}

impl Phones<'_> {
    fn group(&self, group: usize) -> impl Iterator<Item = &Arc<TestDevice>> + Clone {
        self.devices.iter().skip(group).step_by(self.online)
    }

    /// Lets the phones of one group take turns until `end`.
    async fn take_turns(&self, group: usize, end: Instant, sessions: &LatencyHistogram) {
        for phone in self.group(group).cycle().take_while(|_| Instant::now() < end) {
            let started = Instant::now();
            if self.try_visit(phone, Visit::Send).await {
                sessions.record(started.elapsed());
            }
        }
    }

    /// Brings each phone online until it has succeeded once.
    async fn visit_all(&self, label: &str, visit: Visit) -> Result<()> {
        let (visited, total) = (&AtomicU64::new(0), self.devices.len() as u64);
        let groups = (0..self.online).map(|group| async move {
            for phone in self.group(group) {
                while !self.try_visit(phone, visit).await {}
                visited.fetch_add(1, Ordering::Relaxed);
            }
        });
        let progress = watch(label, total, self.recorder, || visited.load(Ordering::Relaxed));
        tokio::try_join!(progress, async { Ok(join_all(groups).await) }).map(drop)
    }

    /// Brings a phone online on a new connection. Returns `false` if a request failed.
    async fn try_visit(&self, phone: &Arc<TestDevice>, visit: Visit) -> bool {
        let mut connection = Connection::new(phone);
        let result = match visit {
            Visit::Send => self.run_session(&mut connection).await,
            Visit::Drain => connection.poll_until_empty().await.map(|()| true),
        };
        if let Err(failure) = &result {
            connection.fail_read(failure).await;
        }
        result.unwrap_or(false)
    }

    async fn run_session(&self, connection: &mut Connection) -> Result<bool, Failure> {
        connection.get_status().await?;
        connection.poll(Duration::ZERO).await?;
        let recipient = MailboxNumber(rand::random_range(..self.devices.len() as u32));
        Ok(connection.send(SendMode::Rest, recipient, None).await == Phase::Ok)
    }
}
