//! Request and response types of the MOSA API.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::{
    AckItem,
    model::{DeviceId, MessageId, Priority},
};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use serde_json::{Value, json};

/// The way a WebSocket client confirms that it received a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// The client confirms the messages that it has read by answering the server's WebSocket Ping
    /// with a Pong.
    ///
    /// A Pong does not delete two kinds of messages: those that were already waiting when the
    /// connection opened, and those delivered in the connection's first 10 seconds. The server does
    /// not push these messages again. The REST API still returns them until the client acknowledges
    /// them explicitly.
    Pong,
    /// The application confirms each received message by sending an acknowledgment for it.
    Explicit,
}

/// A message to send to another device. If the client sends the same message twice, the server
/// stores it only once.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The id of the recipient device.
    pub recipient: DeviceId,
    /// The message id, which the sender chooses. The server uses the id to recognize a message that
    /// is sent twice.
    pub message_id: MessageId,
    /// The message's priority. Messages with a higher priority are delivered first.
    pub priority: Priority,
    /// Maximum time to store the message. `None` uses the gateway's default.
    pub ttl: Option<Duration>,
    /// Whether the sender wants a [`DeliveryReport`] when the message is acknowledged or expires.
    pub request_report: bool,
    /// The content of the message, encrypted for the recipient.
    pub content: Bytes,
}

impl OutgoingMessage {
    /// Creates a message with normal priority and a random message id.
    pub fn new(recipient: DeviceId, content: impl Into<Bytes>) -> Self {
        Self {
            recipient,
            message_id: MessageId::random(),
            priority: Priority::default(),
            ttl: None,
            request_report: false,
            content: content.into(),
        }
    }

    pub(crate) fn to_json(&self) -> Value {
        let mut body = json!({
            "recipient_id": self.recipient.as_str(),
            "message_id": self.message_id.as_str(),
            "priority": self.priority.name(),
            "content": STANDARD.encode(&self.content),
        });
        if let Some(ttl) = self.ttl {
            body["ttl_seconds"] = Value::from(ttl.as_secs().max(1));
        }
        if self.request_report {
            body["receipt"] = Value::Bool(true);
        }
        body
    }
}

/// The server's confirmation that a majority of replicas has stored a sent message on disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct SendReceipt {
    /// The time at which the server accepted the message, in Unix seconds.
    #[serde(default)]
    pub timestamp: u64,
    /// Whether the server had already stored this message, because the client had sent it before.
    #[serde(default)]
    pub duplicate: bool,
}

/// A message that a device received from its mailbox (its queue of waiting messages on the server).
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ReceivedMessage {
    /// The message's id in the recipient's mailbox.
    pub message_id: MessageId,
    /// The message id that the sender chose. Set only if the gateway gave the message a new id,
    /// because another sender had already used the chosen id.
    #[serde(default)]
    pub sender_message_id: Option<MessageId>,
    /// The id of the sending device.
    #[serde(rename = "sender_id")]
    pub sender: DeviceId,
    /// The id of the recipient device.
    #[serde(rename = "recipient_id")]
    pub recipient: DeviceId,
    /// The content of the message, as the sender encrypted it.
    #[serde(deserialize_with = "content")]
    pub content: Bytes,
    /// The message's priority. Messages with a higher priority are delivered first.
    #[serde(deserialize_with = "priority")]
    pub priority: Priority,
    /// The time the message was accepted, in Unix seconds.
    pub timestamp: u64,
    /// The time at which the server accepted the message, in Unix milliseconds. It is 0 if the
    /// server runs other software than Heliograph.
    #[serde(default)]
    pub timestamp_ms: u64,
    /// The message's sequence number. Each mailbox has a separate counter for each priority.
    pub seq: u64,
    /// The device to which the message was addressed. Set only if this device received a copy of
    /// the message because the two devices are linked.
    #[serde(default)]
    pub copy_for: Option<DeviceId>,
    /// Whether this message is a copy for a linked device and has no content, because the content
    /// was too large to copy. Only the original recipient has the content.
    #[serde(default)]
    pub content_missing: bool,
    /// Whether the gateway has lost the content. The sender must send the message again.
    #[serde(default)]
    pub content_lost: bool,
    /// The details of a file that is ready to download, if this message notifies the recipient of a
    /// file. The `content` field is then empty.
    #[serde(flatten)]
    pub file: Option<FileNotification>,
    /// The delivery report, if this message reports what happened to an earlier message from this
    /// device. The `content` field is then empty.
    #[serde(flatten)]
    pub report: Option<DeliveryReport>,
}

/// A report that tells a sender whether its message was acknowledged or expired. The sender must
/// request the report when sending.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeliveryReport {
    /// The id of the sent message whose delivery is reported.
    pub receipt_for: MessageId,
    /// What happened to the sent message: `acknowledged` (the recipient confirmed it) or `expired`.
    pub status: String,
}

impl ReceivedMessage {
    /// Returns the message id that the sender chose. The server may have given the message another
    /// id, but decryption needs the id that the sender used for encryption.
    pub fn original_id(&self) -> &MessageId {
        self.sender_message_id.as_ref().unwrap_or(&self.message_id)
    }

    /// Returns the acknowledgment for this message, which identifies it by priority and sequence
    /// number.
    pub fn ack(&self) -> AckItem {
        AckItem::Seq(self.priority, self.seq)
    }
}

fn content<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = String::deserialize(deserializer)?;
    STANDARD.decode(&text).map(Bytes::from).map_err(D::Error::custom)
}

pub(crate) fn priority<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Priority, D::Error> {
    let text = String::deserialize(deserializer)?;
    let mut all = Priority::ALL.into_iter();
    all.find(|priority| priority.name() == text).ok_or_else(|| D::Error::custom("unknown priority"))
}

/// Options for fetching a device's waiting messages from the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// Maximum number of messages that one request fetches from the mailbox.
    pub limit: usize,
    /// Maximum time that the server waits for a message if the mailbox is empty. With zero, the
    /// server responds immediately.
    pub wait: Duration,
    /// The priority and sequence number of a message. If set, only messages that come after that
    /// message in delivery order are returned.
    pub after: Option<(Priority, u64)>,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { limit: 100, wait: Duration::ZERO, after: None }
    }
}

impl ReceiveOptions {
    pub(crate) fn to_query(self) -> String {
        let mut query = format!("limit={}&wait={}", self.limit, self.wait.as_secs());
        if let Some((priority, seq)) = self.after {
            query.push_str(&format!("&after={}:{seq}", priority.name()));
        }
        query
    }
}

/// The health, protocol version and supported features that a server reports to clients.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct GatewayStatus {
    /// The server's health: `online`, `degraded`, or `draining` (the server is sending its clients
    /// to other nodes).
    pub status: String,
    /// The version of the client protocol (MOSA) that the server implements.
    pub version: String,
    /// The features that the gateway supports.
    pub capabilities: GatewayCapabilities,
}

/// The features and settings that a server announces to its clients.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct GatewayCapabilities {
    /// Whether clients can connect to the server over WebSocket.
    pub websocket_enabled: bool,
    /// The URL of the WebSocket endpoint.
    pub websocket_url: String,
    /// The server's rule for registering new devices: `open`, `signed`, `invite` or `closed`. It is
    /// empty if the server runs other software than Heliograph.
    #[serde(default)]
    pub registration: String,
    /// The server's current time, in Unix seconds. It is 0 if the server runs other software than
    /// Heliograph.
    #[serde(default)]
    pub server_time: u64,
    /// Number of seconds for which the server remembers a message id, in order to detect a message
    /// that is sent twice. It is 0 if the server runs other software than Heliograph.
    #[serde(default)]
    pub dedup_window_seconds: u64,
}

/// Builds the JSON object that lists the messages to acknowledge, by id or by sequence number.
pub(crate) fn ack_fields(items: &[AckItem]) -> Value {
    let mut ids = Vec::new();
    let mut seqs = Vec::new();
    for item in items {
        match item {
            AckItem::Id(id) => ids.push(id.as_str()),
            AckItem::Seq(priority, seq) => {
                seqs.push(json!({ "priority": priority.name(), "seq": seq }));
            }
        }
    }
    json!({ "message_ids": ids, "seqs": seqs })
}

/// Builds the `auth` WebSocket frame, which authenticates a new connection with the credentials in
/// `fields`.
pub(crate) fn auth_frame(mut fields: Value, ack_mode: AckMode) -> Vec<u8> {
    fields["type"] = Value::from("auth");
    if ack_mode == AckMode::Explicit {
        fields["ack"] = Value::from("explicit");
    }
    fields.to_string().into_bytes()
}

/// Builds the `ack` WebSocket frame, which acknowledges the received messages in `items`.
pub(crate) fn ack_frame(items: &[AckItem]) -> Value {
    let mut frame = ack_fields(items);
    frame["type"] = Value::from("ack");
    frame
}

/// The part of a message that tells the recipient that a file is ready to download.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileNotification {
    /// The id with which the recipient downloads the file from the server.
    pub file_id: String,
    /// The size of the file that is ready to download, in bytes.
    pub size: u64,
    /// The name that the sender gave to the uploaded file.
    #[serde(default)]
    pub file_name: String,
}
