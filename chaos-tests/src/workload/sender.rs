//! Sends messages, and retries each with the same id until the relay accepts it.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_client::{ClientError, MessageSender, OutgoingMessage};
use heliograph_cluster_api::model::{DeviceId, MessageId, Priority};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{
    connection::{Connection, Expiry, Failure, FailureKind, Http, Node},
    generator::MessageGenerator,
    schedule::Schedule,
};
use crate::{
    history::{MailboxNumber, MessageNumber, Operation, Phase},
    wire::{AckMode, ClientEndpoint, SendSocket, WireError, WsClient, message_frame},
};

/// Senders that could otherwise run for days pause while this many accepted messages are missing.
/// The limit bounds the checker's memory if a cluster accepts messages but delivers none.
const MAX_UNDELIVERED: u64 = 100_000;
/// The interval at which a paused sender checks whether it may continue.
const PAUSE_INTERVAL: Duration = Duration::from_millis(100);
/// The interval at which a population's connections return to their first node, so that a restarted
/// node gets its share of the traffic again. It is long enough that a dead node causes few errors.
const RETURN_INTERVAL: Duration = Duration::from_secs(10);

/// The way in which a sender submits messages to the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SendMode {
    /// Sends with `POST /api/v1/messages/send`.
    Rest,
    /// Sends `message` frames. The client library sends them over the WebSocket on which the device
    /// receives, and uses REST while that WebSocket is closed.
    WebSocket,
}

/// A task that has one message in flight at a time. For more messages in flight, run several clones
/// of a sender. They share one WebSocket, but each has its own REST connection.
///
/// If the schedule belongs to a population, each message comes from a random device, and the task
/// also makes the polls of that population's offline devices.
#[derive(Clone, Debug)]
pub(crate) struct Sender {
    pub(crate) connection: Connection,
    pub(crate) mode: SendMode,
    pub(crate) schedule: Arc<Schedule>,
}

impl Sender {
    /// Sends until the schedule ends or `stop` is canceled. A send that is in progress is completed
    /// first.
    pub(super) async fn run(self, stop: CancellationToken) {
        let Self { mut connection, mode, schedule } = self;
        let shared = connection.device.shared.clone();
        let is_blocked = || {
            schedule.is_periodic()
                && shared.recorder.observe(|seen, _| seen.messages.undelivered_count())
                    >= MAX_UNDELIVERED
        };
        let (mut count, mut returned_at) = (0_u64, Instant::now());
        while let Some(Some((mailbox, due))) = stop.run_until_cancelled(schedule.next()).await {
            if is_blocked() {
                sleep(PAUSE_INTERVAL).await;
                continue;
            }
            count += 1;
            if count.is_multiple_of(shared.options.messages_per_node.into()) {
                connection.switch_node().await;
            }
            let Some(population) = schedule.population() else {
                connection.send(mode, mailbox, due).await;
                continue;
            };
            if returned_at.elapsed() >= RETURN_INTERVAL {
                connection.return_home();
                returned_at = Instant::now();
            }
            connection.act_as(population.pick());
            connection.send(mode, mailbox, due).await;
            population.poll_after_send(&mut connection).await;
        }
    }
}

impl Connection {
    /// Opens the WebSocket for sending in advance, so that the handshake does not count as latency.
    pub(crate) async fn open_socket(&self) -> Result<(), Failure> {
        match self.node() {
            Node::Wire(endpoint) => self.send_socket(endpoint).await.map(drop),
            Node::Sdk(_) => Ok(()),
        }
    }

    /// Sends a new message to `mailbox`, and records and returns the outcome. The latency counts
    /// from `due`, if that time is given.
    pub(crate) async fn send(
        &mut self,
        mode: SendMode,
        mailbox: MailboxNumber,
        due: Option<Instant>,
    ) -> Phase {
        let device = self.device.clone();
        let (shared, count) = (&device.shared, device.sent_count.fetch_add(1, Ordering::Relaxed));
        let message = MessageGenerator::message_number(device.number, count);
        let priority = shared.generator.priority(message);
        let operation = Operation::Send { mailbox, priority, message };
        shared.recorder.record_at(due, device.process(), Phase::Invoke, operation.clone());
        let deadline = Instant::now() + shared.options.retry_timeout;
        let (mut outcome, ttl) = (Phase::Fail, shared.options.expiry.map(Expiry::ttl_seconds));
        loop {
            let Err(failure) = self.attempt(mode, mailbox, message, ttl).await else {
                (outcome, self.failures) = (Phase::Ok, 0);
                break;
            };
            let phase = match failure.kind {
                FailureKind::Retryable | FailureKind::Rejected => Phase::Fail,
                FailureKind::Indeterminate | FailureKind::Interrupted => Phase::Unknown,
            };
            if phase == Phase::Unknown {
                outcome = phase;
            }
            if failure.kind != FailureKind::Interrupted {
                device.record(phase, Operation::SendAttempt { error: failure.label.clone() });
                self.fail_over(&failure).await;
            }
            if failure.kind == FailureKind::Rejected || Instant::now() >= deadline {
                break;
            }
        }
        device.record(outcome, operation);
        outcome
    }

    async fn attempt(
        &mut self,
        mode: SendMode,
        mailbox: MailboxNumber,
        message: MessageNumber,
        ttl_seconds: Option<u64>,
    ) -> Result<(), Failure> {
        let shared = self.device.shared.clone();
        let (generator, limit) = (&shared.generator, shared.options.request_timeout);
        let (recipient, id) = (generator.device_id(mailbox.0), generator.message_id(message));
        let (priority, content) = (generator.priority(message), generator.content(message));
        let frame = || with_ttl(message_frame(&recipient, &id, priority, &content), ttl_seconds);
        let outgoing = || OutgoingMessage {
            ttl: ttl_seconds.map(Duration::from_secs),
            ..outgoing_message(&recipient, &id, priority, &content)
        };
        match (self.node(), mode) {
            (Node::Wire(endpoint), SendMode::WebSocket) => {
                let (socket, frame) = (self.send_socket(endpoint).await?, frame());
                let response = timeout(limit, socket.send(id, frame)).await;
                return Ok(response.unwrap_or(Err(WireError::Timeout))?);
            }
            (Node::Sdk(_), SendMode::WebSocket) => {
                let socket = self.device.inbox().sender.clone();
                if let Some(socket) = socket {
                    return self.attempt_on_inbox(&socket, &outgoing()).await;
                }
            }
            (_, SendMode::Rest) => {}
        }
        match self.http() {
            Http::Wire(rest) => {
                let response = rest.post_raw("/api/v1/messages/send", frame(), limit).await?;
                response.with_status(hyper::StatusCode::ACCEPTED)?;
            }
            Http::Sdk(client) => drop(client.send(&outgoing()).await?),
        }
        Ok(())
    }

    /// Sends over the client library's WebSocket. After an error, the device uses REST until its
    /// recipient has reconnected.
    async fn attempt_on_inbox(
        &self,
        socket: &MessageSender,
        message: &OutgoingMessage,
    ) -> Result<(), Failure> {
        let Err(error) = socket.send(message).await else { return Ok(()) };
        self.device.inbox().sender = None;
        let is_closed = matches!(error, ClientError::ConnectionLost);
        let mut failure = Failure::from(error);
        if is_closed {
            failure.kind = FailureKind::Interrupted;
        }
        Err(failure)
    }

    /// Returns the WebSocket for sending, and opens it if necessary.
    async fn send_socket(&self, endpoint: &ClientEndpoint) -> Result<Arc<SendSocket>, Failure> {
        let mut socket = self.socket.lock().await;
        if let Some(socket) = &*socket {
            return Ok(socket.clone());
        }
        let dial = endpoint.dial_options(self.device.shared.options.request_timeout);
        match WsClient::connect(dial, &self.device.api_key, AckMode::Explicit).await {
            Ok(client) => Ok(socket.insert(Arc::new(SendSocket::new(client))).clone()),
            Err(error @ (WireError::UnexpectedResponse { .. } | WireError::NotConnected(_))) => {
                Err(error.into())
            }
            // No message has been sent yet.
            Err(error) => Err(WireError::NotConnected(std::io::Error::other(error)).into()),
        }
    }
}

/// Adds a time to live to a [`message_frame`], if one is given.
fn with_ttl(frame: String, ttl_seconds: Option<u64>) -> String {
    match ttl_seconds {
        Some(ttl) => format!(r#"{{"ttl_seconds":{ttl},{}"#, &frame[1..]),
        None => frame,
    }
}

fn outgoing_message(recipient: &str, id: &str, priority: u8, content: &str) -> OutgoingMessage {
    let content = BASE64.decode(content).expect("generated content is valid Base64");
    OutgoingMessage {
        message_id: MessageId::new(id).expect("generated ids are valid"),
        priority: Priority::try_from(priority).expect("generated priorities are valid"),
        ..OutgoingMessage::new(DeviceId::new(recipient).expect("generated ids are valid"), content)
    }
}
