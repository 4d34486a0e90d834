//! WebSocket frames.

use heliograph_cluster_api::{
    AckPolicy,
    model::{DeviceId, MessageId, Priority},
};
use serde::{Deserialize, Serialize};

use crate::{
    encoding::{PriorityName, is_false},
    messages::{Acknowledgement, MailboxPosition, OutgoingMessage, SendReceipt},
};

/// A frame that a device sends.
#[derive(Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ClientFrame<'a> {
    /// The first frame of every connection.
    Auth {
        /// The secret that identifies the device.
        #[serde(flatten)]
        credential: Credential<'a>,
        /// How the device acknowledges messages. `None` uses the gateway's default.
        #[serde(skip_serializing_if = "Option::is_none")]
        ack: Option<AckPolicy>,
        /// The messages that the device received on an earlier connection.
        #[serde(skip_serializing_if = "Vec::is_empty")]
        received: Vec<MailboxPosition>,
    },
    /// A message to send.
    Message(&'a OutgoingMessage),
    /// The messages to acknowledge.
    Ack(Acknowledgement),
}

impl ClientFrame<'_> {
    /// Encodes the frame as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("frames always serialize to JSON")
    }
}

/// The secret with which a device authenticates a connection.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Credential<'a> {
    /// An API key.
    Token(&'a str),
    /// The ticket of a [`Resume`] frame.
    Ticket(&'a str),
}

/// A frame from the gateway that is not a message, an error, or an audio or video frame.
#[derive(Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub enum ControlFrame {
    /// The connection is authenticated.
    AuthSuccess {
        /// The id of the device.
        device_id: Option<DeviceId>,
        /// How the device must acknowledge messages.
        #[serde(default)]
        ack: AckPolicy,
        /// The gateway's time, in Unix seconds.
        #[serde(default)]
        server_time: u64,
        /// Whether the device authenticated with a ticket.
        #[serde(default, skip_serializing_if = "is_false")]
        resumed: bool,
    },
    /// A message is on disk on a majority of replicas.
    Accepted {
        /// The id of the message.
        message_id: MessageId,
        /// The time of acceptance, and whether the frame was a duplicate.
        #[serde(flatten)]
        receipt: SendReceipt,
        /// The sender, if it is an attached device.
        #[serde(skip_serializing_if = "Option::is_none")]
        device_id: Option<DeviceId>,
    },
    /// A range of sequence numbers will never be delivered.
    Skipped {
        /// The priority of the skipped messages.
        #[serde(with = "PriorityName")]
        priority: Priority,
        /// The first skipped sequence number.
        from: u64,
        /// The last skipped sequence number.
        to: u64,
        /// `expired` or `cancelled`.
        reason: String,
        /// The recipient, if it is an attached device.
        #[serde(skip_serializing_if = "Option::is_none")]
        recipient_id: Option<DeviceId>,
    },
    /// The recipient of an audio or video frame is not connected.
    Unavailable {
        /// The id of the recipient.
        recipient_id: DeviceId,
        /// The sender, if it is an attached device.
        #[serde(skip_serializing_if = "Option::is_none")]
        device_id: Option<DeviceId>,
    },
    /// The messages of another device now arrive on this connection too.
    Attached {
        /// The id of the attached device.
        device_id: DeviceId,
    },
    /// The node is draining, and the device should reconnect to another node.
    Resume(Resume),
}

impl ControlFrame {
    /// Encodes the frame as JSON.
    pub fn to_json(&self) -> Vec<u8> {
        serde_json::to_vec(self).expect("frames always serialize to JSON")
    }
}

/// The node and the credential with which a device continues its session.
#[derive(Serialize, Deserialize)]
pub struct Resume {
    /// The WebSocket URL of another node.
    pub url: String,
    /// A short-lived credential for that node.
    pub ticket: String,
    /// Seconds until the ticket expires.
    pub expires_in: u64,
}
