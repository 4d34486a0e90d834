//! A recipient that reads its mailbox and regularly switches between nodes.

use std::{
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use hyper::StatusCode;
use serde_json::json;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::{generator::MessageGenerator, progress::Progress};
use crate::{
    history::{Integrity, MailboxNumber, MessageNumber, Operation, Phase, ReadId, Recorder},
    wire::{
        AckMode, DeliveredMessage, Device, DialOptions, RestClient, ServerFrame, WireError,
        WsClient,
    },
};

/// The timeout for connecting or for one request.
pub(super) const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The long-poll wait time, in seconds.
const POLL_WAIT_SECONDS: u64 = 2;
/// The maximum number of messages per poll.
const POLL_LIMIT: usize = 100;
/// A recipient acknowledges the messages that it has received once no new message has arrived for
/// this long.
pub(super) const ACK_DELAY: Duration = Duration::from_millis(5);
/// The maximum number of messages in one acknowledgement.
const MAX_ACK_BATCH: u32 = 16;
/// A recipient switches to another node if no frame arrives for this long. An unmodified MOSA
/// client does the same when its connection is half open.
pub(super) const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The backoff before connecting to the next node.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(30);
/// The interval at which a recipient uses REST to acknowledge retained messages. A recipient can
/// confirm a message with a WebSocket Pong. If that Pong arrives early, the relay retains the
/// message instead of deleting it.
///
/// The interval is long enough that faults can affect retained messages. It is also short enough
/// that it does not delay the end of a test run.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);

/// The way in which a test recipient reads its mailbox and acknowledges the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ReceiveMode {
    /// Reads over WebSocket and acknowledges with `ack` frames.
    ExplicitAck,
    /// Reads over WebSocket and confirms messages only by replying to Pings, like an unmodified
    /// MOSA client. If the relay still stores a message after the Pong, the recipient acknowledges
    /// that message over REST.
    PongAck,
    /// Polls and acknowledges over REST.
    Polling,
    /// Reads over WebSocket with Heliograph's client library, which acknowledges by sequence
    /// number.
    Sdk,
}

/// Allocates a unique id for each session of reading a mailbox (a WebSocket connection or a REST
/// request) in a test run.
#[derive(Debug, Default)]
pub(super) struct ReadIdAllocator(AtomicU64);

impl ReadIdAllocator {
    fn next(&self) -> ReadId {
        ReadId(self.0.fetch_add(1, Ordering::Relaxed))
    }
}

/// A client that reads one mailbox and records its deliveries.
#[derive(Debug)]
pub(super) struct Recipient {
    pub(super) process: u32,
    pub(super) device: Device,
    pub(super) mailbox: MailboxNumber,
    pub(super) mode: ReceiveMode,
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) messages_per_node: u32,
    pub(super) generator: MessageGenerator,
    pub(super) recorder: Recorder,
    pub(super) read_ids: Arc<ReadIdAllocator>,
    pub(super) progress: Arc<Progress>,
}

impl Recipient {
    /// Reads the mailbox until `stop` is canceled. Returns the recipient, which can run again.
    pub(super) async fn run(self, stop: CancellationToken) -> Self {
        if self.mode == ReceiveMode::PongAck {
            tokio::join!(self.read_loop(&stop), stop.run_until_cancelled(self.sweep_retained()));
        } else {
            self.read_loop(&stop).await;
        }
        self
    }

    /// Periodically uses REST to acknowledge messages that the relay still stores after a WebSocket
    /// Pong confirmed them. The relay keeps such a message if the Pong arrived early.
    ///
    /// This task acknowledges only messages that have already arrived over WebSocket. So if the
    /// relay never pushes a message over WebSocket, the test still reports that message as lost.
    async fn sweep_retained(&self) {
        for node in self.nodes.iter().cycle() {
            sleep(SWEEP_INTERVAL).await;
            let mut rest = self.device.rest_client(*node);
            // Fetch and acknowledge the messages page by page. If a request fails, the outer loop
            // continues with the next node.
            while let Ok(mut messages) = fetch_pending(&mut rest, &self.device.id, 0).await {
                let is_last_page = messages.len() < POLL_LIMIT;
                messages.retain(|message| {
                    let number = self.generator.parse_id(&message.message_id);
                    number.is_some_and(|number| self.progress.is_delivered(number))
                });
                if messages.is_empty()
                    || self.acknowledge_rest(&mut rest, &messages).await.is_err()
                    || is_last_page
                {
                    break;
                }
            }
        }
    }

    async fn read_loop(&self, stop: &CancellationToken) {
        let start = self.process as usize;
        for node_index in start.. {
            let node = self.nodes[node_index % self.nodes.len()];
            let session = async {
                // Continue with the next node whether reading succeeded or failed. The checkers
                // detect any lost or duplicated messages.
                let _result: Result<(), WireError> = match self.mode {
                    ReceiveMode::Polling => self.poll(node).await,
                    ReceiveMode::ExplicitAck => self.receive_ws(node, AckMode::Explicit).await,
                    ReceiveMode::Sdk => self.receive_with_sdk(node).await,
                    ReceiveMode::PongAck => self.receive_ws(node, AckMode::Pong).await,
                };
                sleep(RECONNECT_BACKOFF).await;
            };
            tokio::select! {
                biased;
                () = stop.cancelled() => return,
                () = session => {}
            }
        }
    }

    /// Returns the number of messages to acknowledge in one request. The number is small enough
    /// that the recipient acknowledges some messages before it switches to another node. Otherwise,
    /// each node could deliver the same messages again.
    pub(super) fn ack_batch_size(&self) -> usize {
        (self.messages_per_node / 2).clamp(1, MAX_ACK_BATCH) as usize
    }

    pub(super) fn start_read(&self) -> ReadId {
        let read_id = self.read_ids.next();
        let operation = Operation::Read { mailbox: self.mailbox, read_id };
        self.recorder.record(self.process, Phase::Invoke, operation);
        read_id
    }

    async fn receive_ws(&self, node: SocketAddr, mode: AckMode) -> Result<(), WireError> {
        let read_id = self.start_read();
        let mut socket =
            WsClient::connect(DialOptions::new(node, REQUEST_TIMEOUT), &self.device.api_key, mode)
                .await
                .inspect_err(|error| self.record_rejection(error))?;
        let mut unacknowledged: Vec<String> = Vec::new();
        let mut received = 0;
        loop {
            let should_switch = received >= self.messages_per_node;
            let is_idle = unacknowledged.is_empty() && !should_switch;
            let read_timeout = if is_idle { IDLE_TIMEOUT } else { ACK_DELAY };
            let frame = timeout(read_timeout, socket.next()).await;
            match frame {
                Ok(Ok(ServerFrame::Message(message))) => {
                    self.record_delivery(read_id, &message);
                    received += 1;
                    if mode == AckMode::Explicit {
                        unacknowledged.push(message.message_id);
                    }
                }
                Ok(Ok(ServerFrame::Skipped { priority, from, to })) => {
                    let mailbox = self.mailbox;
                    let skipped = Operation::Skipped { mailbox, read_id, priority, from, to };
                    self.recorder.record(self.process, Phase::Ok, skipped);
                }
                Ok(Ok(_)) => {}
                Ok(Err(error)) => return Err(error),
                // The recipient has received enough messages from this node, and no more frames are
                // arriving. Pongs have already confirmed the received messages, so switch to the
                // next node.
                Err(_) if mode == AckMode::Pong && should_switch => return Ok(()),
                Err(_) if unacknowledged.is_empty() => return Err(WireError::Timeout),
                Err(_) => {
                    self.acknowledge_ws(&mut socket, &mut unacknowledged).await?;
                    continue;
                }
            }
            if unacknowledged.len() >= self.ack_batch_size() {
                self.acknowledge_ws(&mut socket, &mut unacknowledged).await?;
            }
            if received >= self.messages_per_node && mode == AckMode::Explicit {
                // Drop the connection abruptly on purpose, to test that the next node redelivers
                // any unacknowledged messages.
                return Ok(());
            }
        }
    }

    async fn acknowledge_ws(
        &self,
        socket: &mut WsClient,
        ids: &mut Vec<String>,
    ) -> Result<(), WireError> {
        let messages = ids.iter().filter_map(|id| self.generator.parse_id(id)).collect();
        // Record only the start of the acknowledgement. The server does not confirm `ack` frames,
        // so the outcome is never known.
        let operation = Operation::Acknowledge { mailbox: self.mailbox, messages };
        self.recorder.record(self.process, Phase::Invoke, operation);
        let frame = json!({"type": "ack", "message_ids": std::mem::take(ids)});
        socket.send(&frame).await
    }

    async fn poll(&self, node: SocketAddr) -> Result<(), WireError> {
        let mut rest = self.device.rest_client(node);
        let mut received = 0;
        while received < self.messages_per_node {
            let read_id = self.start_read();
            let messages = fetch_pending(&mut rest, &self.device.id, POLL_WAIT_SECONDS)
                .await
                .inspect_err(|error| self.record_rejection(error))?;
            received += u32::try_from(messages.len()).unwrap_or(u32::MAX);
            for message in &messages {
                self.record_delivery(read_id, message);
            }
            if !messages.is_empty() {
                self.acknowledge_rest(&mut rest, &messages).await?;
            }
        }
        Ok(())
    }

    async fn acknowledge_rest(
        &self,
        rest: &mut RestClient,
        messages: &[DeliveredMessage],
    ) -> Result<(), WireError> {
        let ids: Vec<&str> = messages.iter().map(|message| message.message_id.as_str()).collect();
        let numbers = ids.iter().filter_map(|id| self.generator.parse_id(id)).collect();
        let operation = Operation::Acknowledge { mailbox: self.mailbox, messages: numbers };
        self.recorder.record(self.process, Phase::Invoke, operation.clone());
        let body = json!({"message_ids": ids});
        let reply = rest.post("/api/v1/messages/acknowledge", &body, REQUEST_TIMEOUT).await;
        let is_ok = matches!(&reply, Ok(reply) if reply.status == StatusCode::OK);
        let phase = if is_ok { Phase::Ok } else { Phase::Unknown };
        self.recorder.record(self.process, phase, operation);
        let reply = reply?;
        if reply.status.is_client_error() {
            self.progress.record_rejection(format!("acknowledge: {} {}", reply.status, reply.body));
        }
        if is_ok { Ok(()) } else { Err(reply.into_error()) }
    }

    pub(super) fn record_delivery(&self, read_id: ReadId, received: &DeliveredMessage) {
        let message = self.generator.parse_id(&received.message_id);
        let delivery = Operation::Deliver {
            mailbox: self.mailbox,
            read_id,
            // If the priority is invalid, record a level that no message has. The checker then
            // reports that the message was delivered with the wrong priority.
            priority: received.priority_level().unwrap_or(u8::MAX),
            seq: received.seq,
            message,
            integrity: self.check_integrity(message, received),
        };
        self.recorder.record(self.process, Phase::Ok, delivery);
        if let Some(message) = message {
            self.progress.record_delivered(message);
        }
    }

    fn check_integrity(
        &self,
        message: Option<MessageNumber>,
        received: &DeliveredMessage,
    ) -> Integrity {
        let Some(message) = message else { return Integrity::Corrupt };
        let sender = (message.0 >> 32) as u32;
        if received.sender_id == self.generator.device_id("from", sender)
            && received.content == self.generator.content(message)
        {
            Integrity::Intact
        } else {
            Integrity::Corrupt
        }
    }

    fn record_rejection(&self, error: &WireError) {
        if let WireError::UnexpectedResponse { status, body } = error {
            let is_rejection = (400..500).contains(status) && *status != 429;
            // The test's requests are valid, so record a rejection or an authentication error as a
            // bug in the relay. The exception is the code `unavailable`, which only means that the
            // cluster had no quorum.
            if is_rejection || body["type"] == "auth_error" && body["code"] != "unavailable" {
                self.progress.record_rejection(format!("read: {status} {body}"));
            }
        }
    }
}

/// Fetches a mailbox's pending messages over REST.
pub(super) async fn fetch_pending(
    rest: &mut RestClient,
    device: &str,
    wait_seconds: u64,
) -> Result<Vec<DeliveredMessage>, WireError> {
    let path = format!("/api/v1/messages/receive/{device}?limit={POLL_LIMIT}&wait={wait_seconds}");
    let reply = rest.get(&path, REQUEST_TIMEOUT + Duration::from_secs(wait_seconds)).await?;
    if reply.status != StatusCode::OK {
        return Err(reply.into_error());
    }
    serde_json::from_value(reply.body).map_err(WireError::InvalidJson)
}
