//! Background workloads that run alongside the message queues: live streams, device registrations,
//! files, Mosaic and Meshtastic.

use std::{net::SocketAddr, time::Duration};

use anyhow::{Context as _, Result, bail, ensure};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use heliograph_mesh_wire::{Data, NodeNum, User};
use heliograph_mosaic_wire::{
    Filter, FilterElement, Kind, MosaicMessage, RecordDraft, ResultCode, SecretKey, Timestamp,
};
use hyper::StatusCode;
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{connection::ClientOptions, generator::MessageGenerator};
use crate::{
    history::{Integrity, MailboxNumber, MessageNumber, Operation, Phase, SoakTraffic},
    recorder::Recorder,
    wire::{AckMode, Device, DialOptions, ServerFrame, WireError, WsClient, register},
    wire::{RadioClient, RestClient, mosaic::MosaicClient},
};

const REQUEST_TIMEOUT: Duration = ClientOptions::FAULT_TEST.request_timeout;
/// The interval between the frames of a simulated live audio stream. Real speech has 10 times as
/// many frames per second.
const FRAME_INTERVAL: Duration = Duration::from_millis(200);
/// The receiver of a live audio stream switches to another node if no frame arrives for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(5);
/// The backoff before connecting to the next node.
const RECONNECT_BACKOFF: Duration = Duration::from_millis(100);
/// The pause after each exchange of a file, a Mosaic record or a Meshtastic packet.
const EXCHANGE_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of one exchange, which has several requests and is not retried.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(15);
/// The chunk sizes of a small and a large file. The large chunks are stored as blobs.
const CHUNK_BYTES: [usize; 2] = [2 * 1024, 64 * 1024];
/// One of this many files is large. Files stay until the end of the round, so the 1,200 files of a
/// round must fit in the sender's quota, which is 16 MiB in the profile `soak`.
const LARGE_FILE_INTERVAL: usize = 21;
/// The number of chunks of a file.
const CHUNKS: usize = 2;
/// A public, replaceable kind of record. Mosaic records do not expire, so each replaces the last.
const RECORD_KIND: Kind = Kind(0x0000_0001_0100_001e);
/// The node number of the gateway radio. The radios that it hears have the following numbers.
const GATEWAY: u32 = 0x5000_0000;
/// The number of radios. It is fixed, because the cluster remembers a radio for days.
const RADIOS: u32 = 16;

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
        for node_index in self.process as usize..usize::MAX {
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
        for node_index in 1 + self.process as usize..usize::MAX {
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
        for number in 0..u32::MAX {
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

/// A client that uses files, Mosaic and Meshtastic in turn, each time on a new connection.
#[derive(Debug)]
pub(super) struct ExchangeWorkload {
    pub(super) process: u32,
    pub(super) from: Device,
    pub(super) to: Device,
    pub(super) nodes: Vec<SocketAddr>,
    pub(super) mqtt: Vec<SocketAddr>,
    pub(super) recorder: Recorder,
}

impl ExchangeWorkload {
    /// Runs exchanges until canceled.
    pub(super) async fn run(self) {
        let author = SecretKey::new(&rand::random());
        for number in 0..usize::MAX {
            for protocol in SoakTraffic::ALL {
                let exchange = async {
                    match protocol {
                        SoakTraffic::Files => self.transfer_file(number).await,
                        SoakTraffic::Mosaic => self.publish_record(number, &author).await,
                        SoakTraffic::Meshtastic => self.upload_packet(number).await,
                    }
                };
                let result = timeout(EXCHANGE_TIMEOUT, exchange).await.context("timeout").flatten();
                let (phase, error) = match result {
                    Ok(Integrity::Intact) => (Phase::Ok, None),
                    Ok(Integrity::Corrupt) => (Phase::Fail, None),
                    Err(error) => (Phase::Unknown, Some(error.to_string())),
                };
                self.recorder.record(self.process, phase, Operation::Exchange { protocol, error });
                sleep(EXCHANGE_INTERVAL).await;
            }
        }
    }

    fn node(&self, number: usize) -> SocketAddr {
        self.nodes[number % self.nodes.len()]
    }

    /// Uploads a file to one node and downloads it from the next. The file is left to expire. For a
    /// large file, the sender then gets a receipt, which expires too.
    async fn transfer_file(&self, number: usize) -> Result<Integrity> {
        let is_large = number.is_multiple_of(LARGE_FILE_INTERVAL);
        let chunk_bytes = CHUNK_BYTES[usize::from(is_large)];
        let mut content = vec![0u8; CHUNKS * chunk_bytes];
        rand::fill(&mut content[..]);
        let (mut rest, mut reply) = (self.from.rest_client(self.node(number)), Value::Null);
        for (index, chunk) in content.chunks(chunk_bytes).enumerate() {
            let body = json!({"message_id": format!("file-{number}"), "recipient_id": self.to.id,
                "chunk_index": index, "total_chunks": CHUNKS, "chunk_data": BASE64.encode(chunk),
                "receipt": is_large});
            let response = rest.post_raw("/api/v1/files/chunk", body.to_string(), EXCHANGE_TIMEOUT);
            reply = response.await?.success()?.parse()?.body;
        }
        let id = reply["file_id"].as_str().context("the response has no file id")?;
        let mut rest = self.to.rest_client(self.node(number + 1));
        let file =
            rest.get_raw(&format!("/api/v1/files/{id}"), EXCHANGE_TIMEOUT).await?.success()?;
        Ok(if file.bytes == content { Integrity::Intact } else { Integrity::Corrupt })
    }

    async fn publish_record(&self, number: usize, author: &SecretKey) -> Result<Integrity> {
        let draft = RecordDraft {
            kind: RECORD_KIND,
            nonce: Default::default(),
            author: author.public_key(),
            timestamp: Timestamp(number as u64 + 1),
            is_from_author: false,
            tags: &[],
            payload: &rand::random::<[u8; 32]>(),
        };
        let record = draft.sign(author)?.bytes().clone();
        let dial = DialOptions::new(self.node(number), EXCHANGE_TIMEOUT);
        let mut client = MosaicClient::connect(dial).await?;
        client.send(&MosaicMessage::Submission(record.clone())).await?;
        let MosaicMessage::SubmissionResult(code, _) = client.recv().await? else {
            bail!("the node ended the Mosaic session");
        };
        ensure!(code == ResultCode::ACCEPTED, "Mosaic result code {}", code.0);
        let filter = Filter::new(&[FilterElement::Authors(vec![author.public_key()])])?;
        client.send(&MosaicMessage::Query([0; 2], 1, filter)).await?;
        let MosaicMessage::Record(_, found) = client.recv().await? else {
            bail!("the query returned no record");
        };
        Ok(if found == record { Integrity::Intact } else { Integrity::Corrupt })
    }

    async fn upload_packet(&self, number: usize) -> Result<Integrity> {
        let dial = DialOptions::new(self.mqtt[number % self.mqtt.len()], EXCHANGE_TIMEOUT);
        let mut gateway = RadioClient::connect(dial, GATEWAY).await?;
        let radio = NodeNum(GATEWAY + 1 + number as u32 % RADIOS);
        let user = User::new(radio, "Soak test", "S", &[radio.0 as u8; 32]);
        gateway.upload(radio, &Data::user(&user, false)).await?;
        Ok(Integrity::Intact)
    }
}

/// Converts a zero-based node index to a node id, which starts at 1.
fn node_id(node_index: usize) -> u16 {
    u16::try_from(node_index + 1).expect("test clusters have only a few nodes")
}
