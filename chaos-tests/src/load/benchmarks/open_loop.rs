//! Open-loop latency benchmark. It sends messages at a fixed rate and does not wait for responses.
//!
//! Latency is measured from each message's scheduled send time. If the relay stalls, the latency
//! therefore rises for every message that was scheduled during the stall. This avoids the
//! measurement error known as coordinated omission.

use std::{pin::pin, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rustix::event::{Timespec, poll};
use tokio::{
    task::{JoinHandle, JoinSet},
    time::timeout,
};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::closed_loop::post_message;
use crate::{
    load::{
        generator::{
            counters::{Counters, message_frame, message_id, parse_summary},
            fleet::{Fleet, SenderConnection},
            send_queue::{ScheduledMessage, SendQueue},
            traffic::{DEFAULT_SENDERS, TrafficConfig},
        },
        report::{LoadModel, LoadProfile, LoadReport},
        target::TargetCluster,
        window::measure_window,
    },
    wire::{ClientEndpoint, RestClient, WsClient, WsReader},
};

/// Maximum time to wait for responses after the last message is sent.
const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Each sender gets one REST connection for every 100 messages per second of the total rate. The
/// number depends on the rate, because at low rates extra connections would stay idle until the
/// relay closed them.
const RATE_PER_REST_CONNECTION: u32 = 100;
/// The maximum number of REST connections per sender. The 12 senders together have at most 384
/// connections.
const MAX_REST_CONNECTIONS: u32 = 32;

/// The parameters of an open-loop run.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The send rate, in messages per second.
    pub rate: u32,
    /// The transport, mailboxes, message size and duration.
    pub traffic: TrafficConfig,
}

/// The error returned when messages become due faster than they can be sent.
#[derive(Debug, thiserror::Error)]
#[error("the requested message rate cannot be sustained")]
pub struct RateNotSustained;

/// Runs the open-loop benchmark.
///
/// # Errors
/// Returns [`RateNotSustained`] if the senders fall too far behind. Also fails if a connection
/// breaks or an accepted message is never delivered.
pub async fn run(target: &TargetCluster, params: Params) -> Result<LoadReport> {
    let senders = OpenLoop::start(target.endpoints(), params).await?;
    let counters = senders.counters();
    let window = measure_window(target, &counters).await?;
    let drain_time = senders.finish().await?;
    let profile = LoadProfile {
        mode: LoadModel::Open,
        load: params.rate,
        senders: DEFAULT_SENDERS,
        traffic: params.traffic,
    };
    Ok(LoadReport::new(&profile, &counters, window, drain_time))
}

/// Senders that send at a fixed rate in the background, and their recipients.
pub(super) struct OpenLoop {
    fleet: Fleet,
    senders: JoinSet<Result<()>>,
    pacer: JoinHandle<Result<()>>,
    /// Stops the pacer's thread when dropped.
    stop: DropGuard,
}

impl OpenLoop {
    /// Connects the devices and starts to send, for at most the duration in `params`.
    pub(super) async fn start(endpoints: &[ClientEndpoint], params: Params) -> Result<Self> {
        ensure!(params.rate > 0, "the rate must be positive");
        let rest_connections =
            (params.rate / RATE_PER_REST_CONNECTION).clamp(1, MAX_REST_CONNECTIONS);
        let mut fleet =
            Fleet::connect(endpoints, DEFAULT_SENDERS, rest_connections, &params.traffic).await?;
        let counters = fleet.counters.clone();
        let mut queues = Vec::new();
        let mut senders = JoinSet::new();
        for connection in std::mem::take(&mut fleet.connections) {
            let queue = Arc::new(SendQueue::default());
            let connections = match connection {
                SenderConnection::Ws(socket) => {
                    senders.spawn(run_ws_sender(*socket, queue.clone(), counters.clone()));
                    1
                }
                SenderConnection::Rest(rest_connections) => {
                    let connections = rest_connections.len();
                    for rest in rest_connections {
                        senders.spawn(run_rest_sender(rest, queue.clone(), counters.clone()));
                    }
                    connections
                }
            };
            queues.push((queue, connections));
        }
        let stop = CancellationToken::new();
        let pacer = Pacer {
            rate: params.rate,
            stop: stop.clone(),
            counters,
            mailboxes: fleet.mailboxes.clone(),
            content: fleet.content.clone(),
            queues,
        };
        let pacer = tokio::task::spawn_blocking(move || pacer.run());
        Ok(Self { fleet, senders, pacer, stop: stop.drop_guard() })
    }

    pub(super) fn counters(&self) -> Arc<Counters> {
        self.fleet.counters.clone()
    }

    /// Stops sending, and waits until all accepted messages are delivered and acknowledged. Returns
    /// the time from the last response until then.
    pub(super) async fn finish(self) -> Result<Duration> {
        let Self { fleet, mut senders, pacer, stop } = self;
        drop(stop);
        pacer.await??;
        let senders_done = async {
            while let Some(result) = senders.join_next().await {
                result.context("a sender task failed")??;
            }
            Ok::<_, anyhow::Error>(())
        };
        timeout(FINAL_RESPONSE_TIMEOUT, senders_done)
            .await
            .context("timed out waiting for the final responses")??;
        fleet.drain().await
    }
}

/// Queues each message at its scheduled send time. This runs on a dedicated thread instead of
/// Tokio's timer, because that timer's 1 ms resolution would dominate the measured latency.
struct Pacer {
    rate: u32,
    stop: CancellationToken,
    counters: Arc<Counters>,
    mailboxes: Arc<Vec<String>>,
    content: Arc<str>,
    /// Each sender's queue of messages to send, with the number of connections that take messages
    /// from that queue.
    queues: Vec<(Arc<SendQueue>, usize)>,
}

impl Pacer {
    fn run(self) -> Result<()> {
        let result = self.pace();
        for (queue, connections) in &self.queues {
            queue.close(*connections);
        }
        result
    }

    fn pace(&self) -> Result<()> {
        for number in 0u64.. {
            let send_at = Duration::from_nanos(number * 1_000_000_000 / u64::from(self.rate));
            if send_at >= self.counters.measure_until || self.stop.is_cancelled() {
                break;
            }
            let wait = send_at.saturating_sub(self.counters.started.elapsed());
            if !wait.is_zero() {
                // If a signal interrupts the wait, one message is sent slightly early, which is
                // harmless.
                let _ = poll(&mut [], Some(&Timespec::try_from(wait)?));
            }
            let id = message_id(self.counters.run_id, send_at, number);
            let mailbox = &self.mailboxes[number as usize % self.mailboxes.len()];
            let (queue, _) = &self.queues[number as usize % self.queues.len()];
            let text = message_frame(mailbox, &id, &self.content);
            if !queue.push(ScheduledMessage { id, text }) {
                return Err(RateNotSustained.into());
            }
        }
        Ok(())
    }
}

/// Sends queued messages over a WebSocket and reads responses until every message has one.
async fn run_ws_sender(
    socket: WsClient,
    queue: Arc<SendQueue>,
    counters: Arc<Counters>,
) -> Result<()> {
    let (mut writer, mut reader) = socket.split();
    let write = async {
        let mut written = 0u64;
        while let Some(scheduled) = queue.recv().await {
            writer.feed_text(scheduled.text).await?;
            written += 1;
            // Add all other queued messages to the same socket write, because their send time has
            // also arrived.
            while let Some(scheduled) = queue.try_recv() {
                writer.feed_text(scheduled.text).await?;
                written += 1;
            }
            writer.flush().await?;
        }
        Ok::<_, anyhow::Error>(written)
    };
    let mut write = pin!(write);
    let (mut written, mut responses) = (None, 0);
    while written != Some(responses) {
        tokio::select! {
            // Read responses before writing more messages, because the benchmark measures when
            // responses arrive.
            biased;
            response = read_response(&mut reader, &counters) => {
                response?;
                responses += 1;
            }
            total = &mut write, if written.is_none() => written = Some(total?),
        }
    }
    Ok(())
}

/// Reads and records one response. This function is cancel safe.
async fn read_response(reader: &mut WsReader, counters: &Counters) -> Result<()> {
    let text = reader.next_text().await?;
    let frame = parse_summary(&text)?;
    match (&*frame.kind, &frame.message_id, frame.code) {
        ("accepted", Some(id), _) => counters.record_accepted(id),
        (_, _, Some(code)) => counters.record_rejected(&code),
        _ => anyhow::bail!("unexpected response to a send: {text}"),
    }
    Ok(())
}

async fn run_rest_sender(
    mut rest: RestClient,
    queue: Arc<SendQueue>,
    counters: Arc<Counters>,
) -> Result<()> {
    while let Some(scheduled) = queue.recv().await {
        // Ignore the error code, because `post_message` has already counted any rejection. Do not
        // wait after a rejection, because this benchmark sends at a fixed rate.
        let _code = post_message(&mut rest, scheduled.text, &scheduled.id, &counters).await?;
    }
    Ok(())
}
