//! Reads and acknowledges a mailbox.

use std::{
    sync::{Arc, atomic::Ordering},
    time::Duration,
};

use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::FutureExt as _;
use heliograph_client::{
    AckItem, AuthMethod, ClientError, ClientEvent, EventStream, MessageSender, ReceiveOptions,
    ReceivedMessage,
};
use heliograph_cluster_api::model::{DeviceId, Priority};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::connection::{Connection, Failure, Http, Inbox, Node, TestDevice};
use crate::{
    history::{Delivery, Integrity, Operation, Phase, ReadId},
    wire::{AckMode, DeliveredMessage, ServerFrame, WireError, WsClient},
};

/// The default number of messages per poll.
const POLL_LIMIT: u32 = 100;
/// The largest number of messages per poll that the API allows.
const MAX_POLL_LIMIT: u32 = 1_000;
/// The maximum number of messages from a WebSocket in one acknowledgement.
const MAX_ACK_BATCH: u32 = 64;
/// The time for which a recipient that acknowledges with Pongs waits for a Ping before it leaves.
const PING_WAIT: Duration = Duration::from_millis(5);
/// The pause after a session or an empty poll. It keeps a recipient from spinning if the cluster
/// keeps returning old messages, or ignores the waiting time of a poll.
const PAUSE: Duration = Duration::from_millis(30);
/// The interval at which a recipient uses REST to acknowledge retained messages. It is long enough
/// that faults can affect those messages, and short enough not to delay the end of a run.
const SWEEP_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between checks of whether a mailbox has become empty.
const FINAL_READ_INTERVAL: Duration = Duration::from_millis(100);
/// The WebSocket close code of a node that is draining.
const NODE_RESTARTING: u16 = 1012;

/// The way in which a recipient reads its mailbox and acknowledges the messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ReceiveMode {
    /// Polls and acknowledges over REST.
    Polling,
    /// Reads over WebSocket and acknowledges with `ack` frames, which the relay does not confirm.
    FrameAck,
    /// Reads over WebSocket and acknowledges over REST, which the relay confirms.
    RestAck,
    /// Reads over WebSocket and only replies to Pings, like an unmodified MOSA client. If the relay
    /// retains a message after the Pong, the recipient acknowledges that message over REST.
    PongAck,
}

/// A task that reads one mailbox and regularly switches between nodes.
#[derive(Debug)]
pub(crate) struct Recipient {
    pub(crate) device: Arc<TestDevice>,
    pub(crate) mode: ReceiveMode,
}

/// A WebSocket on which a recipient receives.
enum Socket {
    Wire(Box<WsClient>),
    Sdk(MessageSender, EventStream),
}

impl Recipient {
    /// Reads the mailbox until `stop` is canceled. Returns the recipient, which can run again.
    pub(super) async fn run(self, stop: CancellationToken) -> Self {
        let work = async { tokio::join!(self.read_forever(), self.sweep_retained()) };
        stop.run_until_cancelled(work).await;
        self.device.inbox().sender = None;
        record_offline(&self.device);
        self
    }

    async fn read_forever(&self) {
        let mut connection = Connection::new(&self.device);
        loop {
            let result = match self.mode {
                ReceiveMode::Polling => self.poll_node(&mut connection).await,
                _ => self.read_socket(&mut connection).await,
            };
            self.device.inbox().sender = None;
            connection.end_session(result, PAUSE).await;
        }
    }

    async fn poll_node(&self, connection: &mut Connection) -> Result<(), Failure> {
        let options = &self.device.shared.options;
        let mut received = 0;
        while received < options.messages_per_node as usize {
            match connection.poll(options.poll_wait).await? {
                0 => sleep(PAUSE).await,
                count => received += count,
            }
        }
        Ok(())
    }

    /// Reads over one WebSocket. When it is time to switch nodes, this drops the connection without
    /// a last acknowledgement, to test that the next node redelivers the messages.
    async fn read_socket(&self, connection: &mut Connection) -> Result<(), Failure> {
        let (device, options) = (&self.device, &self.device.shared.options);
        let read_id = start_read(device);
        let mut socket = self.connect(connection.node()).await?;
        // Acknowledge some messages before switching, or each node could deliver the same ones.
        let batch_size = (options.messages_per_node / 2).clamp(1, MAX_ACK_BATCH) as usize;
        let (mut unacknowledged, mut remaining) = (Vec::new(), options.messages_per_node);
        while remaining > 0 || self.mode == ReceiveMode::PongAck {
            let next = self.next_frame(&mut socket);
            let frame = match (unacknowledged.is_empty(), remaining) {
                (false, _) => next.now_or_never(),
                (true, 0) => timeout(PING_WAIT, next).await.ok(),
                (true, _) => timeout(options.idle_timeout, next).await.ok(),
            };
            let is_idle = frame.is_none();
            match frame.transpose()? {
                Some(ServerFrame::Message(message)) => {
                    record_delivery(device, read_id, &message);
                    (connection.failures, remaining) = (0, remaining.saturating_sub(1));
                    unacknowledged.extend((self.mode != ReceiveMode::PongAck).then_some(message));
                }
                Some(ServerFrame::Skipped { priority, from, to }) => {
                    let mailbox = device.mailbox();
                    device.record(
                        Phase::Ok,
                        Operation::Skipped { mailbox, read_id, priority, from, to },
                    );
                }
                None if unacknowledged.is_empty() => break,
                _ => {}
            }
            if is_idle || unacknowledged.len() >= batch_size {
                match self.mode {
                    ReceiveMode::RestAck => connection.acknowledge(&unacknowledged).await?,
                    _ => self.send_ack_frame(&mut socket, &unacknowledged).await?,
                }
                unacknowledged.clear();
            }
        }
        Ok(())
    }

    async fn connect(&self, node: &Node) -> Result<Socket, Failure> {
        let is_pong = self.mode == ReceiveMode::PongAck;
        let (socket, sender) = match node {
            Node::Wire(endpoint) => {
                let dial = endpoint.dial_options(self.device.shared.options.request_timeout);
                let mode = if is_pong { AckMode::Pong } else { AckMode::Explicit };
                let socket = WsClient::connect(dial, &self.device.api_key, mode).await?;
                (Socket::Wire(Box::new(socket)), None)
            }
            Node::Sdk(client) => {
                use heliograph_client::AckMode::{Explicit, Pong};
                let (sender, events) =
                    client.connect(if is_pong { Pong } else { Explicit }).await?;
                (Socket::Sdk(sender.clone(), events), Some(sender))
            }
        };
        *self.device.inbox() = Inbox { connected_at: Some(Instant::now()), sender };
        Ok(socket)
    }

    /// Receives the next frame. This method is cancel safe.
    async fn next_frame(&self, socket: &mut Socket) -> Result<ServerFrame, Failure> {
        let events = match socket {
            Socket::Wire(socket) => return Ok(socket.next().await?),
            Socket::Sdk(_, events) => events,
        };
        loop {
            match events.next().await {
                Some(ClientEvent::Message(message)) => {
                    return Ok(ServerFrame::Message(from_sdk(&message)));
                }
                Some(ClientEvent::Skipped { priority, from, to, .. }) => {
                    return Ok(ServerFrame::Skipped { priority: priority.level(), from, to });
                }
                Some(ClientEvent::Resumed(AuthMethod::Ticket)) => {
                    self.device.shared.resumed_by_ticket.fetch_add(1, Ordering::Relaxed);
                }
                // The library has reconnected to the draining node, which would also get the
                // acknowledgements.
                Some(ClientEvent::Resumed(_)) if self.mode == ReceiveMode::RestAck => {
                    return Err(ClientError::Closed(NODE_RESTARTING).into());
                }
                Some(ClientEvent::Closed(Some(code))) => {
                    return Err(ClientError::Closed(code).into());
                }
                Some(ClientEvent::Closed(None)) | None => {
                    return Err(ClientError::ConnectionLost.into());
                }
                Some(_) => {}
            }
        }
    }

    async fn send_ack_frame(
        &self,
        socket: &mut Socket,
        messages: &[DeliveredMessage],
    ) -> Result<(), Failure> {
        // The relay does not confirm `ack` frames, so the outcome is never known.
        self.device.record(Phase::Invoke, acknowledgement(&self.device, messages));
        match socket {
            Socket::Wire(socket) => {
                socket.send(&json!({"type": "ack", "message_ids": ids(messages)})).await?
            }
            Socket::Sdk(sender, _) => sender.acknowledge(&ack_items(messages)).await?,
        }
        Ok(())
    }

    /// Periodically acknowledges the messages that the relay retains after an early Pong.
    ///
    /// This task acknowledges only messages that have already arrived over WebSocket. So if the
    /// relay never pushes a message, the test still reports that message as lost.
    async fn sweep_retained(&self) {
        if self.mode != ReceiveMode::PongAck {
            return;
        }
        let (mut connection, shared) = (Connection::new(&self.device), &self.device.shared);
        let has_arrived = |message: &DeliveredMessage| {
            let number = shared.generator.parse_id(&message.message_id);
            number.is_some_and(|n| shared.recorder.observe(|seen, _| seen.messages.has_arrived(n)))
        };
        loop {
            let sweep = async {
                loop {
                    let mut messages = connection.fetch(POLL_LIMIT, Duration::ZERO).await?;
                    messages.retain(has_arrived);
                    connection.acknowledge(&messages).await?;
                    if messages.is_empty() {
                        return Ok(());
                    }
                }
            };
            let result = sweep.await;
            connection.end_session(result, Duration::ZERO).await;
            sleep(SWEEP_INTERVAL).await;
        }
    }
}

impl Connection {
    /// Fetches, records and acknowledges the waiting messages. Returns their number.
    pub(crate) async fn poll(&mut self, wait: Duration) -> Result<usize, Failure> {
        let read_id = start_read(&self.device);
        let limit = self.device.shared.options.messages_per_node.clamp(POLL_LIMIT, MAX_POLL_LIMIT);
        let messages = self.fetch(limit, wait).await?;
        messages.iter().for_each(|message| record_delivery(&self.device, read_id, message));
        self.acknowledge(&messages).await?;
        self.failures = 0;
        Ok(messages.len())
    }

    /// Polls until the mailbox is empty, and records that poll as the final read.
    pub(crate) async fn poll_until_empty(&mut self) -> Result<(), Failure> {
        while self.poll(Duration::ZERO).await? > 0 {}
        let mailbox = self.device.mailbox();
        self.device.record(Phase::Ok, Operation::FinalRead { mailbox, pending: 0 });
        Ok(())
    }

    /// Records a failure of the recipient, and fails over.
    pub(crate) async fn fail_read(&mut self, failure: &Failure) {
        self.device.record(Phase::Fail, Operation::ReadAttempt { error: failure.label.clone() });
        if is_device_unknown(failure) {
            self.device
                .record(Phase::Ok, Operation::DeviceUnknown { mailbox: self.device.mailbox() });
        }
        self.fail_over(failure).await;
    }

    /// Moves to the next node. After a success, waits for `pause` first.
    async fn end_session(&mut self, result: Result<(), Failure>, pause: Duration) {
        match result {
            Ok(()) => {
                sleep(pause).await;
                self.switch_node().await;
            }
            Err(failure) => self.fail_read(&failure).await,
        }
    }

    /// Waits until the mailbox is empty or the deadline passes, and records the number of messages
    /// left in it. Each request goes to the next node, because every node must serve every mailbox.
    pub(super) async fn final_read(mut self, deadline: Instant) -> Result<(), Failure> {
        let mut late_attempts = 0;
        loop {
            let is_late = Instant::now() >= deadline;
            late_attempts += usize::from(is_late);
            match self.fetch(if is_late { POLL_LIMIT } else { 1 }, Duration::ZERO).await {
                Ok(messages) if messages.is_empty() || is_late => {
                    let (mailbox, pending) = (self.device.mailbox(), messages.len() as u64);
                    self.device.record(Phase::Ok, Operation::FinalRead { mailbox, pending });
                    return Ok(());
                }
                Ok(_) => self.end_session(Ok(()), FINAL_READ_INTERVAL).await,
                Err(failure) if late_attempts >= self.device.nodes.len() => return Err(failure),
                Err(failure) => {
                    self.fail_read(&failure).await;
                    if is_device_unknown(&failure) {
                        return Ok(());
                    }
                }
            }
        }
    }

    async fn fetch(
        &mut self,
        limit: u32,
        wait: Duration,
    ) -> Result<Vec<DeliveredMessage>, Failure> {
        let (id, request_timeout) = (self.device.id(), self.device.shared.options.request_timeout);
        match self.http() {
            Http::Wire(rest) => {
                let path =
                    format!("/api/v1/messages/receive/{id}?limit={limit}&wait={}", wait.as_secs());
                let response = rest.get_raw(&path, request_timeout + wait).await?.success()?;
                Ok(serde_json::from_slice(&response.bytes).map_err(WireError::InvalidJson)?)
            }
            Http::Sdk(client) => {
                let id = DeviceId::new(&id).expect("generated ids are valid");
                let options = ReceiveOptions { limit: limit as usize, wait, after: None };
                Ok(client.receive(&id, options).await?.iter().map(from_sdk).collect())
            }
        }
    }

    async fn acknowledge(&mut self, messages: &[DeliveredMessage]) -> Result<(), Failure> {
        if messages.is_empty() {
            return Ok(());
        }
        let operation = acknowledgement(&self.device, messages);
        self.device.record(Phase::Invoke, operation.clone());
        let request_timeout = self.device.shared.options.request_timeout;
        let result = match self.http() {
            Http::Wire(rest) => {
                let body = json!({"message_ids": ids(messages)}).to_string();
                let response = rest.post_raw("/api/v1/messages/acknowledge", body, request_timeout);
                response
                    .await
                    .and_then(|response| response.success())
                    .map(drop)
                    .map_err(Failure::from)
            }
            Http::Sdk(client) => {
                client.acknowledge(&ack_items(messages)).await.map(drop).map_err(Failure::from)
            }
        };
        self.device.record(if result.is_ok() { Phase::Ok } else { Phase::Unknown }, operation);
        result
    }
}

pub(super) fn is_device_unknown(failure: &Failure) -> bool {
    failure.code.as_deref() == Some("token_invalid")
}

fn start_read(device: &TestDevice) -> ReadId {
    let read_id = ReadId(device.read_count.fetch_add(1, Ordering::Relaxed) + 1);
    device.record(Phase::Invoke, Operation::Read { mailbox: device.mailbox(), read_id });
    read_id
}

/// Records that a device has ended its latest read, and no longer waits for messages.
pub(super) fn record_offline(device: &TestDevice) {
    let read_id = ReadId(device.read_count.load(Ordering::Relaxed));
    device.record(Phase::Ok, Operation::Read { mailbox: device.mailbox(), read_id });
}

fn record_delivery(device: &TestDevice, read_id: ReadId, received: &DeliveredMessage) {
    let generator = &device.shared.generator;
    let message = generator.parse_id(&received.message_id);
    if message.is_none() && generator.is_inherited(received) {
        device.shared.inherited.fetch_add(1, Ordering::Relaxed);
        return;
    }
    let delivery = Delivery {
        mailbox: device.mailbox(),
        read_id,
        // If the priority is invalid, record a level that no message has. The checker then reports
        // that the message was delivered with the wrong priority.
        priority: received.priority_level().unwrap_or(u8::MAX),
        seq: received.seq,
        message,
        integrity: if message.is_some_and(|message| generator.is_intact(message, received)) {
            Integrity::Intact
        } else {
            Integrity::Corrupt
        },
    };
    device.record(Phase::Ok, Operation::Deliver(delivery));
}

fn acknowledgement(device: &TestDevice, messages: &[DeliveredMessage]) -> Operation {
    let numbers = messages.iter().filter_map(|m| device.shared.generator.parse_id(&m.message_id));
    Operation::Acknowledge { mailbox: device.mailbox(), messages: numbers.collect() }
}

fn ids(messages: &[DeliveredMessage]) -> Vec<&str> {
    messages.iter().map(|message| message.message_id.as_str()).collect()
}

/// Selects messages by sequence number, as applications that use the client library do.
fn ack_items(messages: &[DeliveredMessage]) -> Vec<AckItem> {
    let item = |message: &DeliveredMessage| {
        Some(AckItem::Seq(Priority::try_from(message.priority_level()?).ok()?, message.seq))
    };
    messages.iter().filter_map(item).collect()
}

/// Converts a message from the client library, so that all messages are verified in the same way.
fn from_sdk(message: &ReceivedMessage) -> DeliveredMessage {
    DeliveredMessage {
        message_id: message.message_id.as_str().to_owned(),
        sender_id: message.sender.as_str().to_owned(),
        content: BASE64.encode(&message.content),
        priority: json!(message.priority.level()),
        seq: message.seq,
    }
}
