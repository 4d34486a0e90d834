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
    /// The client confirms the messages that it has read by answering the gateway's WebSocket Ping
    /// with a Pong.
    ///
    /// Some messages are not deleted by this confirmation: those that were waiting when the
    /// connection opened, and those from its first 10 seconds. The gateway does not push them
    /// again, but the REST API returns them until they are acknowledged.
    Pong,
    /// The application acknowledges each message explicitly.
    Explicit,
}

/// A message to send. Sending the same message twice stores it only once.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The id of the recipient device.
    pub recipient: DeviceId,
    /// The sender-chosen message id, which the gateway uses to deduplicate retries.
    pub message_id: MessageId,
    /// The delivery priority.
    pub priority: Priority,
    /// Maximum time to store the message. `None` uses the gateway's default.
    pub ttl: Option<Duration>,
    /// Whether to request a [`DeliveryReport`] for the message.
    pub request_report: bool,
    /// The encrypted message content.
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

/// Confirmation that a message is on disk on a majority of replicas.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct SendReceipt {
    /// The time the message was accepted, in Unix seconds.
    #[serde(default)]
    pub timestamp: u64,
    /// Whether an earlier attempt to send the message had already been accepted.
    #[serde(default)]
    pub duplicate: bool,
}

/// A message received from a mailbox.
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
    /// The encrypted message content.
    #[serde(deserialize_with = "content")]
    pub content: Bytes,
    /// The delivery priority.
    #[serde(deserialize_with = "priority")]
    pub priority: Priority,
    /// The time the message was accepted, in Unix seconds.
    pub timestamp: u64,
    /// The time the message was accepted, in Unix milliseconds. 0 if the gateway is not Heliograph.
    #[serde(default)]
    pub timestamp_ms: u64,
    /// The message's sequence number. Each mailbox has a separate counter for each priority.
    pub seq: u64,
    /// The original recipient, if this message is a copy from a linked device.
    #[serde(default)]
    pub copy_for: Option<DeviceId>,
    /// Whether this message is a copy for a linked device and has no content, because the content
    /// was too large to copy. Only the original recipient has the content.
    #[serde(default)]
    pub content_missing: bool,
    /// Whether the gateway has lost the content. The sender must send the message again.
    #[serde(default)]
    pub content_lost: bool,
    /// The announced file, if this message is a file notification. The content is then empty.
    #[serde(flatten)]
    pub file: Option<FileNotification>,
    /// Set if this message is a report on the delivery of a message that this device sent. The
    /// `content` field is then empty.
    #[serde(flatten)]
    pub report: Option<DeliveryReport>,
}

/// The final status of a message whose sender requested a report.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeliveryReport {
    /// The id of the message that the report is about.
    pub receipt_for: MessageId,
    /// The message's final status: `acknowledged` or `expired`.
    pub status: String,
}

impl ReceivedMessage {
    /// Returns the message id that the sender chose, even if the gateway has replaced it. The
    /// sender encrypted the message with this id, so decryption needs it.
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

/// Options for reading messages from a mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// Maximum number of messages to return.
    pub limit: usize,
    /// Maximum time to wait for the first message. Zero returns immediately.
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

/// The status and capabilities of a gateway.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct GatewayStatus {
    /// The gateway's health: `online`, `degraded`, or `draining` (the node is sending its clients
    /// to other nodes).
    pub status: String,
    /// The protocol version.
    pub version: String,
    /// The features that the gateway supports.
    pub capabilities: GatewayCapabilities,
}

/// The features that the gateway supports.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct GatewayCapabilities {
    /// Whether the gateway accepts WebSocket connections.
    pub websocket_enabled: bool,
    /// The URL of the WebSocket endpoint.
    pub websocket_url: String,
    /// The registration policy: `open`, `signed`, `invite` or `closed`. Empty if the gateway is not
    /// Heliograph.
    #[serde(default)]
    pub registration: String,
    /// The gateway's time in Unix seconds. 0 if the gateway is not Heliograph.
    #[serde(default)]
    pub server_time: u64,
    /// Number of seconds for which the gateway remembers a message id, in order to detect a
    /// repeated send. 0 if the gateway is not Heliograph.
    #[serde(default)]
    pub dedup_window_seconds: u64,
}

/// Encodes acknowledgments as a JSON object.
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

/// Builds an `auth` frame with the given fields.
pub(crate) fn auth_frame(mut fields: Value, ack_mode: AckMode) -> Vec<u8> {
    fields["type"] = Value::from("auth");
    if ack_mode == AckMode::Explicit {
        fields["ack"] = Value::from("explicit");
    }
    fields.to_string().into_bytes()
}

/// Builds an `ack` frame.
pub(crate) fn ack_frame(items: &[AckItem]) -> Value {
    let mut frame = ack_fields(items);
    frame["type"] = Value::from("ack");
    frame
}

/// The body of a message that announces a file to its recipient.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct FileNotification {
    /// The id used to download the file.
    pub file_id: String,
    /// The file size in bytes.
    pub size: u64,
    /// The file name chosen by the sender.
    #[serde(default)]
    pub file_name: String,
}
