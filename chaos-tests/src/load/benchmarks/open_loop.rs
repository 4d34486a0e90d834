//! A rate, whatever the answers: each latency counts from the time at which its message was to be
//! sent, so a stall shows in all the messages that should have been sent meanwhile.

use std::{pin::pin, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use rustix::event::{Timespec, poll};
use tokio::{task::JoinSet, time::timeout};

use super::closed_loop::{DEFAULT_SENDERS, post_message};
use crate::{
    load::{
        generator::{
            counters::{Counters, message_frame, message_id, parse_summary},
            fleet::{Fleet, SenderConnection},
            send_queue::{ScheduledMessage, SendQueue},
            traffic::TrafficConfig,
        },
        report::{LoadModel, LoadProfile, LoadReport},
        target::TargetCluster,
    },
    wire::{RestClient, WsClient, WsReader},
};

/// How long answers may take after the last message.
const FINAL_RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// One connection of each sender for so many messages a second, over REST: so that at a low rate
/// none idles so long that the relay closes it.
const RATE_PER_REST_CONNECTION: u32 = 100;
/// The most connections of a sender over REST: 384 of all together.
const MAX_REST_CONNECTIONS: u32 = 32;

/// What to measure.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// Messages a second.
    pub rate: u32,
    /// What is sent.
    pub traffic: TrafficConfig,
}

/// More is asked than can be sent: messages that are due pile up.
#[derive(Debug, thiserror::Error)]
#[error("the rate cannot be kept")]
pub struct RateNotSustained;

/// Runs the load.
///
/// # Errors
/// When a connection fails, the rate cannot be kept ([`RateNotSustained`]), or a message is not delivered at
/// all.
pub async fn run(target: &TargetCluster, params: Params) -> Result<LoadReport> {
    ensure!(params.rate > 0, "a rate of nothing");
    let rest_connections = (params.rate / RATE_PER_REST_CONNECTION).clamp(1, MAX_REST_CONNECTIONS);
    let mut fleet =
        Fleet::connect(target.endpoints(), DEFAULT_SENDERS, rest_connections, &params.traffic)
            .await?;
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
    let pacer = Pacer {
        rate: params.rate,
        counters: counters.clone(),
        mailboxes: fleet.mailboxes.clone(),
        content: fleet.content.clone(),
        queues,
    };
    let pacer = tokio::task::spawn_blocking(move || pacer.run());
    let window = target.measure_window(&counters).await?;
    pacer.await??;
    let senders_done = async {
        while let Some(result) = senders.join_next().await {
            result.context("a sender failed")??;
        }
        Ok::<_, anyhow::Error>(())
    };
    timeout(FINAL_RESPONSE_TIMEOUT, senders_done).await.context("messages were not answered")??;
    let drain_time = fleet.drain().await?;
    let profile = LoadProfile {
        mode: LoadModel::Open,
        load: params.rate,
        senders: DEFAULT_SENDERS,
        traffic: params.traffic,
    };
    Ok(LoadReport::new(&profile, &counters, window, drain_time))
}

/// Keeps the rate from a thread of its own: the async timer has a resolution of a millisecond,
/// which would be most of the latency that is measured.
struct Pacer {
    rate: u32,
    counters: Arc<Counters>,
    mailboxes: Arc<Vec<String>>,
    content: Arc<str>,
    /// With the number of connections that each is emptied by.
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
            if send_at >= self.counters.measure_until {
                break;
            }
            let wait = send_at.saturating_sub(self.counters.started.elapsed());
            if !wait.is_zero() {
                // An early wake-up by a signal sends one message a little early.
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

/// Writes what is due and reads the answers, until each message has one.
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
            // What is due already goes into the same packet.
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
            // Answers first: their time is what is measured.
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

/// Takes down one answer. Safe to drop.
async fn read_response(reader: &mut WsReader, counters: &Counters) -> Result<()> {
    let text = reader.next_text().await?;
    let frame = parse_summary(&text)?;
    match (&*frame.kind, &frame.message_id, frame.code) {
        ("accepted", Some(id), _) => counters.record_accepted(id),
        (_, _, Some(code)) => counters.record_rejected(&code),
        _ => anyhow::bail!("a sender was answered {text}"),
    }
    Ok(())
}

async fn run_rest_sender(
    mut rest: RestClient,
    queue: Arc<SendQueue>,
    counters: Arc<Counters>,
) -> Result<()> {
    while let Some(scheduled) = queue.recv().await {
        // A refusal is counted; the next message is due when it is due.
        let _code = post_message(&mut rest, scheduled.text, &scheduled.id, &counters).await?;
    }
    Ok(())
}
