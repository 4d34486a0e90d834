//! Background workloads that run alongside the message queues: live streams and device
//! registrations.

use std::{net::SocketAddr, time::Duration};

use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{connection::ClientOptions, generator::MessageGenerator};
use crate::{
    history::{Integrity, MailboxNumber, MessageNumber, Operation, Phase},
    recorder::Recorder,
    wire::RestClient,
    wire::{AckMode, Device, DialOptions, ServerFrame, WireError, WsClient, register},
};

const REQUEST_TIMEOUT: Duration = ClientOptions::FAULT_TEST.request_timeout;
/// The interval between the frames of a simulated live audio stream. Real speech has 10 times as
/// many frames per second.
const FRAME_INTERVAL: Duration = Duration::from_millis(200);
/// The receiver of a live audio stream switches to another node if no frame arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff before connecting to the next node.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);

/// A live stream from one device to another.
#[derive(Clone, Debug)]
pub(super) struct LiveStream {
    pub(super) process: u32,
    pub(super) mailbox: MailboxNumber,
    pub(super) from: Device,
    pub(super) to: Device,
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) generator: MessageGenerator,
    pub(super) recorder: Recorder,
}

impl LiveStream {
    /// Sends frames until canceled, switching to the next node after an error.
    pub(super) async fn run_sender(self) {
        let mut count = 0;
        for node_index in self.process as usize.. {
            let _result: Result<(), WireError> = self.send_via(node_index, &mut count).await;
            sleep(RECONNECT_BACKOFF).await;
        }
    }

    async fn send_via(&self, node_index: usize, count: &mut u64) -> Result<(), WireError> {
        let dial = DialOptions::new(self.nodes[node_index % self.nodes.len()], REQUEST_TIMEOUT);
        let mut socket = WsClient::connect(dial, &self.from.api_key, AckMode::Explicit).await?;
        loop {
            *count += 1;
            let frame = MessageNumber(u64::from(self.process) << 32 | *count);
            // Record the audio frame in the history before sending it. Otherwise, its arrival could
            // be recorded first.
            let sent = Operation::SendLive { mailbox: self.mailbox, frame };
            self.recorder.record(self.process, Phase::Ok, sent);
            let frame = json!({"type": "audio_stream", "recipient_id": self.to.id,
                "id": self.generator.message_id(frame), "data": self.generator.content(frame)});
            socket.send(&frame).await?;
            // Discard incoming frames until the next audio frame is due. The sender does not need
            // them: they are only Pings, or notifications that the recipient is offline.
            if let Ok(Err(error)) =
                timeout(FRAME_INTERVAL, self.discard_incoming(&mut socket)).await
            {
                return Err(error);
            }
        }
    }

    async fn discard_incoming(&self, socket: &mut WsClient) -> Result<(), WireError> {
        loop {
            socket.next().await?;
        }
    }

    /// Receives frames until canceled, switching to the next node after an error or timeout.
    pub(super) async fn run_receiver(self) {
        for node_index in 1 + self.process as usize.. {
            let _result: Result<(), WireError> = self.receive_via(node_index).await;
            sleep(RECONNECT_BACKOFF).await;
        }
    }

    async fn receive_via(&self, node_index: usize) -> Result<(), WireError> {
        let dial = DialOptions::new(self.nodes[node_index % self.nodes.len()], REQUEST_TIMEOUT);
        let mut socket = WsClient::connect(dial, &self.to.api_key, AckMode::Explicit).await?;
        loop {
            let next =
                timeout(IDLE_TIMEOUT, socket.next()).await.map_err(|_| WireError::Timeout)??;
            if let ServerFrame::Other(frame) = next
                && frame["type"] == "audio_stream"
            {
                self.record_frame(&frame);
            }
        }
    }

    fn record_frame(&self, frame: &Value) {
        let number = frame["id"].as_str().and_then(|id| self.generator.parse_id(id));
        let is_intact = number.is_some_and(|number| {
            frame["sender_id"] == self.from.id && frame["data"] == *self.generator.content(number)
        });
        let integrity = if is_intact { Integrity::Intact } else { Integrity::Corrupt };
        let operation = Operation::ReceiveLive { mailbox: self.mailbox, frame: number, integrity };
        self.recorder.record(self.process, Phase::Ok, operation);
    }
}

/// A test client that registers devices one at a time, and checks that every node accepts each new
/// API key.
#[derive(Debug)]
pub(super) struct RegistrationWorkload {
    pub(super) process: u32,
    pub(super) interval: Duration,
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) generator: MessageGenerator,
    pub(super) recorder: Recorder,
}

impl RegistrationWorkload {
    /// Registers devices until canceled.
    pub(super) async fn run(self) {
        for number in 0u32.. {
            self.register(number).await;
            sleep(self.interval).await;
        }
    }

    async fn register(&self, device: u32) {
        let node_index = device as usize % self.nodes.len();
        let operation = Operation::Register { device, node: node_id(node_index) };
        self.recorder.record(self.process, Phase::Invoke, operation.clone());
        let mut rest = RestClient::new(self.nodes[node_index], None);
        let id = format!("{}-new-{device}", self.generator.device_prefix());
        let registered = register(&mut rest, &id, REQUEST_TIMEOUT).await;
        let phase = match &registered {
            Ok(_) => Phase::Ok,
            Err(WireError::NotConnected(_)) => Phase::Fail,
            Err(_) => Phase::Unknown,
        };
        self.recorder.record(self.process, phase, operation);
        let Ok(registered) = registered else { return };
        for node_index in 0..self.nodes.len() {
            self.authenticate(device, &registered, node_index).await;
        }
    }

    async fn authenticate(&self, device: u32, registered: &Device, node_index: usize) {
        let operation = Operation::Authenticate { device, node: node_id(node_index) };
        self.recorder.record(self.process, Phase::Invoke, operation.clone());
        let path = format!("/api/v1/messages/receive/{}", registered.id);
        let phase = match registered
            .rest_client(self.nodes[node_index])
            .get(&path, REQUEST_TIMEOUT)
            .await
        {
            Ok(reply) if reply.status == StatusCode::OK => Phase::Ok,
            Ok(reply) if reply.status == StatusCode::UNAUTHORIZED => Phase::Fail,
            Ok(reply) if reply.status == StatusCode::FORBIDDEN => Phase::Fail,
            _ => Phase::Unknown,
        };
        self.recorder.record(self.process, phase, operation);
    }
}

/// Converts a zero-based node index to a node id, which starts at 1.
fn node_id(node_index: usize) -> u16 {
    u16::try_from(node_index + 1).expect("test clusters have only a few nodes")
}
