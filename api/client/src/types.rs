//! What is said between a client and a gateway.

use std::time::Duration;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use heliograph_cluster_api::{
    AckItem,
    model::{DeviceId, MessageId, Priority},
};
use serde::{Deserialize, Deserializer, Serialize, de::Error as _};
use serde_json::{Value, json};

use crate::FileNotification;

/// What tells a gateway that a message has arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AckMode {
    /// That it was read from the socket. Messages from a connection's backlog and first 10 seconds
    /// are not pushed again, but REST returns them until they are acknowledged.
    Pong,
    /// What the application acknowledges.
    Explicit,
}

/// A message to be sent. The same letter sent twice is accepted once.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// To whom.
    pub recipient: DeviceId,
    /// The sender's id for it: what makes repeating safe.
    pub message_id: MessageId,
    /// The priority.
    pub priority: Priority,
    /// How long it may wait; the gateway's default for `None`.
    pub ttl: Option<Duration>,
    /// Whether the sender wants to know what becomes of it: see [`DeliveryReport`].
    pub request_report: bool,
    /// The ciphertext.
    pub content: Bytes,
}

impl OutgoingMessage {
    /// A letter of normal priority with a fresh message id.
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

/// The gateway's promise: the message is on disk on a majority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct SendReceipt {
    /// When it was accepted, in Unix seconds.
    #[serde(default)]
    pub timestamp: u64,
    /// Whether an earlier attempt had been accepted.
    #[serde(default)]
    pub duplicate: bool,
}

/// A message as it was received.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ReceivedMessage {
    /// Its id in this mailbox.
    pub message_id: MessageId,
    /// What its sender calls it, where another sender had used that id.
    #[serde(default)]
    pub sender_message_id: Option<MessageId>,
    /// Who sent it.
    #[serde(rename = "sender_id")]
    pub sender: DeviceId,
    /// To whom.
    #[serde(rename = "recipient_id")]
    pub recipient: DeviceId,
    /// The ciphertext.
    #[serde(deserialize_with = "content")]
    pub content: Bytes,
    /// Its priority.
    #[serde(deserialize_with = "priority")]
    pub priority: Priority,
    /// When it was accepted, in Unix seconds.
    pub timestamp: u64,
    /// When it was accepted, in Unix milliseconds; 0 from another gateway than ours.
    #[serde(default)]
    pub timestamp_ms: u64,
    /// Its number in (mailbox, priority).
    pub seq: u64,
    /// The linked device that it was for; then this is a copy.
    #[serde(default)]
    pub copy_for: Option<DeviceId>,
    /// Whether the content was too large to be copied: that device alone has it.
    #[serde(default)]
    pub content_missing: bool,
    /// Whether the gateway has lost the content. The sender must send the message again.
    #[serde(default)]
    pub content_lost: bool,
    /// The file that it tells of; then there is no content.
    #[serde(flatten)]
    pub file: Option<FileNotification>,
    /// What became of a message of this device; then there is no content, either.
    #[serde(flatten)]
    pub report: Option<DeliveryReport>,
}

/// What became of a message whose sender wanted to know.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[non_exhaustive]
pub struct DeliveryReport {
    /// Its id.
    pub receipt_for: MessageId,
    /// `acknowledged` or `expired`.
    pub status: String,
}

impl ReceivedMessage {
    /// The id under which its sender sealed it.
    pub fn original_id(&self) -> &MessageId {
        self.sender_message_id.as_ref().unwrap_or(&self.message_id)
    }

    /// What acknowledges it: its number, which no other message has.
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
    all.find(|priority| priority.name() == text)
        .ok_or_else(|| D::Error::custom("an unknown priority"))
}

/// What to read from a mailbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ReceiveOptions {
    /// At most so many messages.
    pub limit: usize,
    /// How long to wait for a first message; zero answers at once.
    pub wait: Duration,
    /// Only what comes after this (priority, seq) in the order of delivery.
    pub after: Option<(Priority, u64)>,
}

impl Default for ReceiveOptions {
    fn default() -> Self {
        Self { limit: 100, wait: Duration::ZERO, after: None }
    }
}

impl ReceiveOptions {
    pub(crate) fn to_query(&self) -> String {
        let mut query = format!("limit={}&wait={}", self.limit, self.wait.as_secs());
        if let Some((priority, seq)) = self.after {
            query.push_str(&format!("&after={}:{seq}", priority.name()));
        }
        query
    }
}

/// What a gateway says of itself.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct GatewayStatus {
    /// `online`, `degraded` or `draining`.
    pub status: String,
    /// The version of the protocol.
    pub version: String,
    /// What it offers.
    pub capabilities: Capabilities,
}

/// What a gateway offers.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct Capabilities {
    /// Whether it speaks WebSocket.
    pub websocket_enabled: bool,
    /// Where.
    pub websocket_url: String,
    /// `open`, `signed`, `invite` or `closed`; empty from another gateway than ours.
    #[serde(default)]
    pub registration: String,
    /// Its clock, in Unix seconds; 0 from another gateway than ours.
    #[serde(default)]
    pub server_time: u64,
    /// How long it recognises a repeated message id; 0 from another gateway than ours.
    #[serde(default)]
    pub dedup_window_seconds: u64,
}

/// An acknowledgement as JSON fields.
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

/// An `auth` frame with these fields.
pub(crate) fn auth_frame(mut fields: Value, ack_mode: AckMode) -> Vec<u8> {
    fields["type"] = Value::from("auth");
    if ack_mode == AckMode::Explicit {
        fields["ack"] = Value::from("explicit");
    }
    fields.to_string().into_bytes()
}

/// An `ack` frame.
pub(crate) fn ack_frame(items: &[AckItem]) -> Value {
    let mut frame = ack_fields(items);
    frame["type"] = Value::from("ack");
    frame
}
