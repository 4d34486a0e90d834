//! A sender that sends one message at a time, and retries with the same id until it is accepted.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use hyper::StatusCode;
use rand::RngExt as _;
use serde_json::{Value, json};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{generator::MessageGenerator, progress::Progress};
use crate::{
    history::{MailboxNumber, MessageNumber, Operation, Phase, Recorder},
    wire::{AckMode, Device, DialOptions, RestClient, ServerFrame, WireError, WsClient},
};

/// The timeout of one attempt, after which the sender tries another node. It exceeds the expected
/// failover time, so that a hanging request shows up as downtime.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(5);
/// The time for which a sender retries a message before it gives up.
pub(super) const RETRY_TIMEOUT: Duration = Duration::from_secs(60);
/// The maximum backoff between attempts, in milliseconds. Without a backoff, retries would overload
/// the cluster.
const MAX_BACKOFF_MS: u64 = 60;

/// The way in which a sender submits messages to the relay.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum SendMode {
    /// Sends with `POST /api/v1/messages/send`.
    Rest,
    /// Sends `message` frames over a WebSocket.
    WebSocket,
    /// Sends with Heliograph's client library, which retries and fails over by itself.
    Sdk,
}

/// The outcome of one attempt to send a message. A failure has a description of the error.
#[derive(Debug)]
enum AttemptOutcome {
    Accepted,
    /// The message was definitely not accepted, but a retry may succeed.
    Retryable(String),
    /// The message may or may not have been accepted.
    Indeterminate(String),
    /// The message was permanently rejected, which must never happen to a valid request.
    Rejected(String),
}

/// A client that sends messages to one mailbox and records the outcomes.
#[derive(Debug)]
pub(super) struct Sender {
    pub(super) process: u32,
    pub(super) device: Device,
    pub(super) mailbox: MailboxNumber,
    pub(super) recipient: String,
    pub(super) mode: SendMode,
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) send_interval: Duration,
    pub(super) messages_per_node: u32,
    pub(super) generator: MessageGenerator,
    pub(super) recorder: Recorder,
    pub(super) progress: Arc<Progress>,
}

impl Sender {
    /// Sends messages until `stop` is canceled. A send that is in progress is completed first.
    pub(super) async fn run(self, stop: CancellationToken) {
        let mut connection = NodeConnection::new(&self);
        let mut tick = interval(self.send_interval);
        tick.set_missed_tick_behavior(MissedTickBehavior::Delay);
        for count in 0u32.. {
            tokio::select! {
                // Check for cancellation before the timer. Otherwise, a timer that is always ready
                // could keep the sender from stopping.
                biased;
                () = stop.cancelled() => return,
                _ = tick.tick() => {}
            }
            if count % self.messages_per_node == self.messages_per_node - 1 {
                connection.switch_node();
            }
            let message = MessageNumber(u64::from(self.process) << 32 | u64::from(count));
            let priority = self.generator.priority(message);
            let operation = Operation::Send { mailbox: self.mailbox, priority, message };
            self.recorder.record(self.process, Phase::Invoke, operation.clone());
            let sdk_phase = match self.mode {
                SendMode::Sdk => self.send_with_sdk(connection.node_index, message, priority).await,
                _ => None,
            };
            let phase = match sdk_phase {
                Some(phase) => phase,
                None => self.send_with_retry(&mut connection, message, priority).await,
            };
            self.recorder.record(self.process, phase, operation);
            if phase == Phase::Ok {
                self.progress.record_accepted(message);
            }
        }
    }

    async fn send_with_retry(
        &self,
        connection: &mut NodeConnection<'_>,
        message: MessageNumber,
        priority: u8,
    ) -> Phase {
        let body = json!({
            "recipient_id": self.recipient,
            "message_id": self.generator.message_id(message),
            "content": self.generator.content(message),
            "priority": priority,
        });
        let record_attempt = |phase, error| {
            self.recorder.record(self.process, phase, Operation::SendAttempt { error });
        };
        let started = Instant::now();
        let mut is_indeterminate = false;
        while started.elapsed() < RETRY_TIMEOUT {
            match connection.attempt(&body).await {
                AttemptOutcome::Accepted => return Phase::Ok,
                AttemptOutcome::Retryable(error) => record_attempt(Phase::Fail, error),
                AttemptOutcome::Indeterminate(error) => {
                    record_attempt(Phase::Unknown, error);
                    is_indeterminate = true;
                }
                AttemptOutcome::Rejected(response) => {
                    record_attempt(Phase::Fail, "rejected".to_owned());
                    self.progress.record_rejection(response);
                    return if is_indeterminate { Phase::Unknown } else { Phase::Fail };
                }
            }
            connection.switch_node();
            let backoff_ms = rand::rng().random_range(0..=MAX_BACKOFF_MS);
            sleep(Duration::from_millis(backoff_ms)).await;
        }
        if is_indeterminate { Phase::Unknown } else { Phase::Fail }
    }
}

/// A sender's connection to its current node.
struct NodeConnection<'a> {
    sender: &'a Sender,
    node_index: usize,
    rest: RestClient,
    socket: Option<WsClient>,
}

impl<'a> NodeConnection<'a> {
    fn new(sender: &'a Sender) -> Self {
        // Start each sender on a node that depends on its number, so that the senders are spread
        // over all nodes.
        let node_index = sender.process as usize % sender.nodes.len();
        Self {
            sender,
            node_index,
            rest: sender.device.rest_client(sender.nodes[node_index]),
            socket: None,
        }
    }

    fn switch_node(&mut self) {
        self.node_index = (self.node_index + 1) % self.sender.nodes.len();
        self.rest.switch_node(self.sender.nodes[self.node_index]);
        self.socket = None;
    }

    async fn attempt(&mut self, body: &Value) -> AttemptOutcome {
        match self.sender.mode {
            SendMode::Rest | SendMode::Sdk => self.attempt_rest(body).await,
            SendMode::WebSocket => match timeout(ATTEMPT_TIMEOUT, self.attempt_ws(body)).await {
                Ok(Ok(outcome)) => outcome,
                Ok(Err(error)) => classify_wire_error(&error),
                Err(_) => classify_wire_error(&WireError::Timeout),
            },
        }
    }

    async fn attempt_rest(&mut self, body: &Value) -> AttemptOutcome {
        match self.rest.post("/api/v1/messages/send", body, ATTEMPT_TIMEOUT).await {
            Ok(reply) if reply.status == StatusCode::ACCEPTED => AttemptOutcome::Accepted,
            Ok(reply) if reply.status == StatusCode::TOO_MANY_REQUESTS => {
                AttemptOutcome::Retryable(reply.into_error().label())
            }
            Ok(reply) if reply.status.is_server_error() => match reply.code() {
                "overloaded" | "not_ready" | "connection_limit" => {
                    AttemptOutcome::Retryable(reply.into_error().label())
                }
                _ => AttemptOutcome::Indeterminate(reply.into_error().label()),
            },
            Ok(reply) => AttemptOutcome::Rejected(format!("{} {}", reply.status, reply.body)),
            Err(error) => classify_wire_error(&error),
        }
    }

    async fn attempt_ws(&mut self, body: &Value) -> Result<AttemptOutcome, WireError> {
        // Move the socket out of `self` during the attempt. If the attempt is canceled, the socket
        // is dropped and is not reused in an unknown state.
        let mut socket = match self.socket.take() {
            Some(socket) => socket,
            None => match self.connect().await {
                Ok(socket) => socket,
                // Authentication failed before the message was sent, so the message was not
                // accepted.
                Err(WireError::UnexpectedResponse { body, .. }) if body["type"] == "auth_error" => {
                    return Ok(classify_error(&body));
                }
                Err(error) => return Ok(AttemptOutcome::Retryable(error.label())),
            },
        };
        let mut frame = body.clone();
        frame["type"] = json!("message");
        socket.send(&frame).await?;
        loop {
            match socket.next().await? {
                ServerFrame::Accepted { message_id } if body["message_id"] == message_id => {
                    self.socket = Some(socket);
                    return Ok(AttemptOutcome::Accepted);
                }
                ServerFrame::Other(response) if response["type"] == "error" => {
                    self.socket = Some(socket);
                    return Ok(classify_error(&response));
                }
                // Ignore any other frame, and keep waiting for the response to this message.
                _ => {}
            }
        }
    }

    async fn connect(&self) -> Result<WsClient, WireError> {
        let dial = DialOptions::new(self.sender.nodes[self.node_index], ATTEMPT_TIMEOUT);
        WsClient::connect(dial, &self.sender.device.api_key, AckMode::Explicit).await
    }
}

/// Classifies an attempt that received no response.
fn classify_wire_error(error: &WireError) -> AttemptOutcome {
    match error {
        WireError::NotConnected(_) => AttemptOutcome::Retryable(error.label()),
        _ => AttemptOutcome::Indeterminate(error.label()),
    }
}

/// Classifies an error frame by its code.
fn classify_error(response: &Value) -> AttemptOutcome {
    match response["code"].as_str() {
        Some(code @ ("overloaded" | "mailbox_full" | "rate_limited" | "not_ready")) => {
            AttemptOutcome::Retryable(code.to_owned())
        }
        Some(code @ ("unavailable" | "storage_failed")) => {
            AttemptOutcome::Indeterminate(code.to_owned())
        }
        _ => AttemptOutcome::Rejected(response.to_string()),
    }
}
