//! What is kept of messages, in the rows of their account: under `m/` and a hash of its id each message, under `c/` and a number
//! which one changed then, its last change alone.

use std::fmt;

use heliograph_cluster_api::entities::Row;
use serde::{Deserialize, Serialize};

/// What one packet says.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PacketContent {
    /// The packet's id.
    #[serde(rename = "packet")]
    pub(crate) packet_id: u32,
    /// Sealed as it goes over the air, ciphertext ‖ tag (8) ‖ nonce's random part (4), or a text in UTF-8.
    #[serde(with = "serde_bytes")]
    pub(crate) payload: Vec<u8>,
    /// Whether nobody but the two at its ends can read it. What is in clear is sent by a gateway in its own name, and
    /// was written to that.
    #[serde(rename = "is_sealed")]
    pub(crate) is_encrypted: bool,
}

impl PacketContent {
    /// What was sealed under this id.
    pub(crate) fn encrypted(packet_id: u32, payload: Vec<u8>) -> Self {
        Self { packet_id, payload, is_encrypted: true }
    }

    /// A text in clear. Its id follows from the name of its message: radios know it again when it is sent twice.
    pub(crate) fn plaintext(message_name: &str, text: String) -> Self {
        let hash = *blake3::hash(message_name.as_bytes()).as_bytes();
        let packet_id = u32::from_le_bytes([hash[0], hash[1], hash[2], hash[3]]).max(1);
        Self { packet_id, payload: text.into_bytes(), is_encrypted: false }
    }

    /// What it says, where it is in clear.
    pub(crate) fn as_text(&self) -> Option<&str> {
        str::from_utf8(&self.payload).ok().filter(|_| !self.is_encrypted)
    }
}

/// What it says reaches no log.
impl fmt::Debug for PacketContent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Content({:08x}, …)", self.packet_id)
    }
}

/// Where a message is on its way.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "UPPERCASE")]
pub(crate) enum MessageState {
    /// On disk on a majority.
    Pending,
    /// The radio is known, and the message waits for its turn at a gateway.
    Queued,
    /// A gateway has taken it.
    Transmitted,
    /// The radio has acknowledged it.
    Delivered,
    /// It has not arrived, as far as is known.
    Failed,
    /// It came from a radio.
    Received,
}

impl MessageState {
    /// Its name in the types of events.
    pub(crate) fn as_str(self) -> &'static str {
        match self {
            Self::Pending => "pending",
            Self::Queued => "queued",
            Self::Transmitted => "transmitted",
            Self::Delivered => "delivered",
            Self::Failed => "failed",
            Self::Received => "received",
        }
    }

    /// By whose word it is known.
    pub(crate) fn evidence(self) -> &'static str {
        match self {
            Self::Pending | Self::Queued | Self::Failed => "relay",
            Self::Transmitted | Self::Received => "gateway",
            Self::Delivered => "radio",
        }
    }
}

/// Why a message failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub(crate) enum FailureReason {
    /// No gateway has ever heard the radio.
    UnknownNode,
    /// Web users have written to the radio as often as they may within an hour.
    NodeBusy,
    /// As much waits for the radio as may.
    NodeFull,
    /// Its packet id was used for another message, which is on its way.
    PacketUsed,
    /// It is in clear, and no gateway that hears the radio sends such in its own name.
    #[serde(rename = "must_be_sealed")]
    EncryptionRequired,
    /// One of the two wants nothing of the other.
    Blocked,
    /// No gateway took it within its time.
    NoGateway,
    /// A gateway took it, and the radio never answered.
    NoAcknowledgement,
    /// The radio does not know the sender's key.
    KeyUnknown,
    /// The radio could not read it.
    NotReadable,
    /// The mesh refused it.
    #[serde(rename = "refused")]
    Rejected,
}

/// How a packet was heard.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct RxMetadata {
    /// By which gateway.
    pub(crate) gateway: u32,
    /// Over how many radios.
    pub(crate) hops: u8,
    /// Signal strength, in dBm; 0 where the gateway does not say.
    pub(crate) rssi: i32,
    /// Signal to noise, in dB.
    pub(crate) snr: f32,
}

/// A message of an account.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct MessageRow {
    /// The radio at the other end.
    pub(crate) node: u32,
    /// What it went through, and when, in milliseconds since the Unix epoch. The last one is how it is.
    pub(crate) history: Vec<(MessageState, u64)>,
    /// Why it failed.
    pub(crate) reason: Option<FailureReason>,
    /// Whether no gateway is there for it.
    pub(crate) is_delayed: bool,
    /// What it says.
    pub(crate) content: PacketContent,
    /// The radio's key, with which it can be read again.
    pub(crate) radio_key: Option<[u8; 32]>,
    /// How it was heard, if a radio sent it.
    pub(crate) rx: Option<RxMetadata>,
    /// The gateway that took it first, if it is for a radio; once it has arrived, the one that heard the radio say so.
    pub(crate) gateway: Option<u32>,
    /// The month of the account's plan that it was taken from, if it was.
    pub(crate) charged_period: Option<u64>,
    /// Whether it took a turn of the account's, which sends one message in ten seconds.
    pub(crate) used_rate_limit: bool,
    /// The number of its first change, by which it is in its talk ([`super::conversations`]).
    pub(crate) created_seq: u64,
    /// The number of its last change.
    pub(crate) change_seq: u64,
}
impl Row for MessageRow {}

impl MessageRow {
    /// What was just written to a radio, or by one.
    pub(crate) fn new(node: u32, content: PacketContent) -> Self {
        Self {
            node,
            history: Vec::new(),
            reason: None,
            is_delayed: false,
            content,
            radio_key: None,
            rx: None,
            gateway: None,
            charged_period: None,
            used_rate_limit: false,
            created_seq: 0,
            change_seq: 0,
        }
    }

    /// How it is.
    pub(crate) fn state(&self) -> MessageState {
        self.history.last().map_or(MessageState::Pending, |(state, _)| *state)
    }
}

/// When a gateway's next message for the account is due at a steady rate, under `i/` and its number: in milliseconds since the
/// Unix epoch (GCRA).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct InboundRateRow(pub(crate) u64);
impl Row for InboundRateRow {}

/// The id of a message.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct MessageIdRow(pub(crate) String);
impl Row for MessageIdRow {}
