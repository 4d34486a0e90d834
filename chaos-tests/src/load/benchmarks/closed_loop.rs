//! Closed-loop throughput benchmark. A fixed number of sent messages wait for a response at all
//! times. Whenever the relay accepts a message, the benchmark sends the next one.

use std::sync::Arc;

use anyhow::{Context as _, Result, ensure};
use futures_util::FutureExt as _;
use hyper::StatusCode;
use tokio::{task::JoinSet, time::sleep};

use crate::{
    load::{
        generator::{
            backoff::{BackoffSlots, POLL_INTERVAL, back_off},
            counters::{Counters, message_frame, message_id, parse_summary},
            fleet::{Fleet, REQUEST_TIMEOUT, SenderConnection},
            traffic::TrafficConfig,
        },
        report::{LoadModel, LoadProfile, LoadReport},
        target::TargetCluster,
        window::measure_window,
    },
    wire::{RestClient, WsClient},
};

/// The parameters of a closed-loop run.
#[derive(Clone, Copy, Debug)]
pub struct Params {
    /// The total number of messages to keep in flight.
    pub in_flight: u32,
    /// The number of sending devices. At most `in_flight` devices are used.
    pub senders: u32,
    /// The transport, mailboxes, message size and duration.
    pub traffic: TrafficConfig,
}

/// Runs the closed-loop benchmark.
///
/// # Errors
/// Returns an error if a connection fails or an accepted message is never delivered.
pub async fn run(target: &TargetCluster, params: Params) -> Result<LoadReport> {
    ensure!(
        params.in_flight > 0 && params.senders > 0,
        "the numbers of senders and of messages in flight must be positive"
    );
    let senders = params.senders.min(params.in_flight);
    let connections = params.in_flight.div_ceil(senders);
    let mut fleet =
        Fleet::connect(target.endpoints(), senders, connections, &params.traffic).await?;
    let counters = fleet.counters.clone();
    let mut tasks = JoinSet::new();
    for (number, connection) in (0..).zip(std::mem::take(&mut fleet.connections)) {
        // Divide the messages in flight among the senders. If the division is uneven, the first
        // senders get one more each.
        let window = params.in_flight / senders + u32::from(number < params.in_flight % senders);
        match connection {
            SenderConnection::Ws(socket) => {
                let source = MessageSource::new(&fleet, number, senders);
                tasks.spawn(run_ws_sender(*socket, window, source));
            }
            SenderConnection::Rest(connections) => {
                for (index, rest) in (0..window).zip(connections) {
                    let source =
                        MessageSource::new(&fleet, index * senders + number, params.in_flight);
                    tasks.spawn(run_rest_sender(rest, source));
                }
            }
        }
    }
    let window = measure_window(target, &counters).await?;
    while let Some(result) = tasks.join_next().await {
        result.context("a sender task failed")??;
    }
    let drain_time = fleet.drain().await?;
    let profile = LoadProfile {
        mode: LoadModel::Closed,
        load: params.in_flight,
        senders,
        traffic: params.traffic,
    };
    Ok(LoadReport::new(&profile, &counters, window, drain_time))
}

/// Generates one sender's messages. Together, the senders cover all mailboxes round-robin.
struct MessageSource {
    next: u64,
    step: u64,
    counters: Arc<Counters>,
    mailboxes: Arc<Vec<String>>,
    content: Arc<str>,
}

impl MessageSource {
    fn new(fleet: &Fleet, first: u32, step: u32) -> Self {
        Self {
            next: u64::from(first),
            step: u64::from(step),
            counters: fleet.counters.clone(),
            mailboxes: fleet.mailboxes.clone(),
            content: fleet.content.clone(),
        }
    }

    /// Creates a message for the next mailbox, and returns the message's JSON frame and id. No id
    /// is ever reused, because the benchmark does not resend rejected messages.
    fn next_message(&mut self) -> (String, String) {
        let number = self.next;
        self.next += self.step;
        let mailbox = &self.mailboxes[number as usize % self.mailboxes.len()];
        let id = message_id(self.counters.run_id, self.counters.started.elapsed(), number);
        (message_frame(mailbox, &id, &self.content), id)
    }
}

/// Sends messages on one WebSocket, and keeps `window` messages waiting for a response at all
/// times. Reads all available responses before it writes the next batch of messages.
async fn run_ws_sender(mut socket: WsClient, window: u32, mut source: MessageSource) -> Result<()> {
    let counters = source.counters.clone();
    let mut backoff = BackoffSlots::default();
    let (mut free, mut in_flight) = (window, 0);
    loop {
        free += backoff.release_ready(&counters);
        if counters.is_finished() {
            (free, backoff) = (0, BackoffSlots::default());
            if in_flight == 0 {
                return Ok(());
            }
        }
        if free > 0 {
            for _ in 0..free {
                socket.feed_text(source.next_message().0).await?;
            }
            socket.flush().await?;
            in_flight += free;
            free = 0;
        }
        let mut response = tokio::select! {
            // Check for a response before checking the backoff timer. `select!` cannot panic here,
            // because at least one of the two conditions is always true.
            biased;
            response = socket.next_text(), if in_flight > 0 => Some(response),
            () = sleep(POLL_INTERVAL), if !backoff.is_empty() => None,
        };
        while let Some(text) = response {
            in_flight -= 1;
            free += record_response(&text?, &counters, &mut backoff)?;
            response = if in_flight > 0 { socket.next_text().now_or_never() } else { None };
        }
    }
}

/// Records the relay's response to a sent message. Returns the number of new messages that the
/// sender may now send: 1 if the relay accepted the message, and 0 if the relay rejected it.
fn record_response(text: &str, counters: &Counters, backoff: &mut BackoffSlots) -> Result<u32> {
    let frame = parse_summary(text)?;
    if let ("accepted", Some(id)) = (&*frame.kind, &frame.message_id) {
        counters.record_accepted(id);
        return Ok(1);
    }
    let code = frame.code.with_context(|| format!("unexpected response to a send: {text}"))?;
    counters.record_rejected(&code);
    backoff.park(&code, counters);
    Ok(0)
}

/// Keeps one message in flight on a REST connection until the run ends.
async fn run_rest_sender(mut rest: RestClient, mut source: MessageSource) -> Result<()> {
    let counters = source.counters.clone();
    while !counters.is_finished() {
        let (body, id) = source.next_message();
        if let Some(code) = post_message(&mut rest, body, &id, &counters).await? {
            back_off(&code, &counters).await;
        }
    }
    Ok(())
}

/// Sends one message over REST and records the response. Returns the error code if the message was
/// rejected.
pub(crate) async fn post_message(
    rest: &mut RestClient,
    body: String,
    id: &str,
    counters: &Counters,
) -> Result<Option<String>> {
    let response = rest.post_raw("/api/v1/messages/send", body, REQUEST_TIMEOUT).await?;
    if response.status == StatusCode::ACCEPTED {
        counters.record_accepted(id);
        return Ok(None);
    }
    let reply = response.parse()?;
    let code = reply.code().to_owned();
    ensure!(!code.is_empty(), "unexpected response to a send: {} {}", reply.status, reply.body);
    counters.record_rejected(&code);
    Ok(Some(code))
}
