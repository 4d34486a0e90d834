//! Simulates phones that are mostly offline and use only the REST calls of the stock MOSA app.
//!
//! In one session, a phone opens a TLS connection, gets the gateway's status, polls its mailbox
//! without waiting, acknowledges the messages, sends one message to a random phone and disconnects.
//! A fixed number of sessions run at the same time. The nodes have the default rate limits and
//! quotas of `heliograph serve`, and each phone has its own IP address.

use std::{collections::HashSet, sync::Arc, time::Duration};

use anyhow::{Result, ensure};
use clap::value_parser;
use futures_util::future::try_join_all;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use crate::{
    cluster::{ClientProtocol, ClusterOptions},
    load::{
        generator::{
            counters::{Counters, message_frame, message_id},
            fleet::{REQUEST_TIMEOUT, random_content},
            recipient::receive_rest,
            traffic::{ClientTransport, TrafficConfig},
        },
        histogram::{LatencyHistogram, LatencySummary},
        progress::Progress,
        report::{LoadModel, LoadProfile, LoadReport},
        target::{ClusterSpec, TargetCluster},
        window::measure_window,
    },
    wire::{ClientEndpoint, Device, RestClient, WireError, registration::register_devices},
};

/// The pause after a failed session, so that failures do not flood the relay.
const FAILURE_BACKOFF: Duration = Duration::from_millis(100);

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
    /// `rejected` counts failed sessions by HTTP status and error code. `deliver` includes the time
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
    let devices = register_devices(&endpoints, "phone", count).await?;
    let recipients: Vec<_> = devices.iter().map(|device| device.id.clone()).collect();
    let mut phones: Vec<_> = devices.into_iter().zip(endpoints).map(Phone::new).collect();
    let traffic = TrafficConfig {
        transport: ClientTransport::Rest,
        mailboxes: count,
        content_bytes,
        warm_up: Duration::ZERO,
        duration: Duration::from_secs(seconds),
    };
    let new_round = || Round {
        counters: Counters::new(&traffic),
        sessions: LatencyHistogram::default(),
        recipients: &recipients,
        content: random_content(content_bytes),
        online: online as usize,
    };

    // The first session of each phone is not measured. It costs more, because the first use of an
    // API key is a write, and it finds fewer messages than later sessions.
    let warm_up = new_round();
    warm_up.visit_all("phones warmed up", &mut phones, Visit::Send).await?;
    eprintln!("measuring for {seconds} s");
    let round = new_round();
    let groups = round.groups(&mut phones).map(|group| round.run_until_finished(group));
    let (window, _) =
        tokio::try_join!(measure_window(&target, &round.counters), try_join_all(groups))?;
    let drain_started = Instant::now();
    round.visit_all("mailboxes drained", &mut phones, Visit::Drain).await?;
    check_nothing_lost(&phones)?;
    let profile = LoadProfile { mode: LoadModel::Closed, load: online, senders: count, traffic };
    let load = LoadReport::new(&profile, &round.counters, window, drain_started.elapsed());
    Ok(PhonesReport { session: round.sessions.summary(), load })
}

/// Returns the options of a cluster that treats its clients as `heliograph serve` treats phones on
/// the internet.
fn production_options(spec: &ClusterSpec) -> ClusterOptions {
    let mut options = spec.to_options("load-phones");
    options.client_protocol = ClientProtocol::Tls;
    options.production_limits = true;
    options.settings.retain(|(name, _)| !name.starts_with("HELIOGRAPH_LIMITS__"));
    // By default, a node takes a client on a loopback address for a reverse proxy.
    options.settings.push(("HELIOGRAPH_CLIENT__TRUSTED_PROXIES".to_owned(), "[]".to_owned()));
    options
}

fn check_nothing_lost(phones: &[Phone]) -> Result<()> {
    let received: HashSet<_> = phones.iter().flat_map(|phone| &phone.received).collect();
    let accepted = phones.iter().flat_map(|phone| &phone.accepted);
    let lost = accepted.filter(|id| !received.contains(id)).count();
    ensure!(lost == 0, "{lost} accepted messages were not delivered");
    Ok(())
}

struct Phone {
    device: Device,
    endpoint: ClientEndpoint,
    expected_seq: u64,
    /// The ids of the phone's messages that the relay accepted.
    accepted: Vec<String>,
    /// The ids of the messages that the phone received.
    received: Vec<String>,
}

impl Phone {
    fn new((device, endpoint): (Device, ClientEndpoint)) -> Self {
        Self { device, endpoint, expected_seq: 1, accepted: Vec::new(), received: Vec::new() }
    }

    /// Polls the mailbox once and acknowledges its messages. Returns their number.
    async fn receive(&mut self, rest: &mut RestClient, counters: &Counters) -> Result<usize> {
        let path = format!("/api/v1/messages/receive/{}", self.device.id);
        let record = |id: &str, seq| {
            self.expected_seq = counters.record_delivered(id, seq, self.expected_seq);
            self.received.push(id.to_owned());
        };
        receive_rest(rest, &path, record).await
    }
}

/// The purpose for which a phone goes online.
#[derive(Clone, Copy)]
enum Visit {
    /// Run a normal session, which sends one message.
    Send,
    /// Only receive, until the mailbox is empty.
    Drain,
}

/// The state that all sessions of the warm-up or of the measurement share.
struct Round<'a> {
    counters: Arc<Counters>,
    sessions: LatencyHistogram,
    recipients: &'a [String],
    content: String,
    online: usize,
}

impl Round<'_> {
    /// Splits the phones into groups, in each of which one phone is online at a time.
    fn groups<'p>(&self, phones: &'p mut [Phone]) -> impl Iterator<Item = Vec<&'p mut Phone>> {
        let mut groups: Vec<_> = (0..self.online).map(|_| Vec::new()).collect();
        for (index, phone) in phones.iter_mut().enumerate() {
            groups[index % self.online].push(phone);
        }
        groups.into_iter()
    }

    /// Lets the phones of one group take turns until the measurement ends.
    async fn run_until_finished(&self, mut group: Vec<&mut Phone>) -> Result<()> {
        for index in (0..group.len()).cycle().take_while(|_| !self.counters.is_finished()) {
            self.try_visit(group[index], Visit::Send).await?;
        }
        Ok(())
    }

    /// Brings each phone online until it has succeeded once.
    async fn visit_all(
        &self,
        label: &'static str,
        phones: &mut [Phone],
        visit: Visit,
    ) -> Result<()> {
        let progress = &Progress::start(label, phones.len() as u64);
        let groups = self.groups(phones).map(|group| async move {
            for phone in group {
                while let Some(cause) = self.try_visit(phone, visit).await? {
                    progress.record_error(&cause);
                }
                progress.advance();
            }
            anyhow::Ok(())
        });
        progress.watch(try_join_all(groups)).await.map(drop)
    }

    /// Brings a phone online on a new connection. If a request fails, counts and returns the cause.
    async fn try_visit(&self, phone: &mut Phone, visit: Visit) -> Result<Option<String>> {
        let mut rest = phone.endpoint.rest_client(Some(&phone.device.api_key));
        let result = match visit {
            Visit::Send => self.run_session(phone, &mut rest).await,
            Visit::Drain => self.drain(phone, &mut rest).await,
        };
        let Err(error) = result else { return Ok(None) };
        let cause = error.downcast::<WireError>()?.label();
        self.counters.record_rejected(&cause);
        sleep(FAILURE_BACKOFF).await;
        Ok(Some(cause))
    }

    async fn run_session(&self, phone: &mut Phone, rest: &mut RestClient) -> Result<()> {
        let started = Instant::now();
        rest.get_raw("/api/v1/gateway/status", REQUEST_TIMEOUT).await?.success()?;
        phone.receive(rest, &self.counters).await?;
        let recipient = &self.recipients[rand::random_range(..self.recipients.len())];
        let id = message_id(self.counters.run_id, self.counters.started.elapsed(), rand::random());
        let body = message_frame(recipient, &id, &self.content);
        rest.post_raw("/api/v1/messages/send", body, REQUEST_TIMEOUT).await?.success()?;
        self.counters.record_accepted(&id);
        phone.accepted.push(id);
        self.sessions.record(started.elapsed());
        Ok(())
    }

    async fn drain(&self, phone: &mut Phone, rest: &mut RestClient) -> Result<()> {
        while phone.receive(rest, &self.counters).await? > 0 {}
        Ok(())
    }
}
