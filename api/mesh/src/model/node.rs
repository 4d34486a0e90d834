//! Stored rows of a mesh node and the messages that its entity receives.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row, Transaction, TxnError};
use serde::{Deserialize, Serialize};

use super::message::{PacketContent, RxMetadata};

/// Entity kind of mesh nodes. The entity key is the node number as 8 hexadecimal digits.
pub(crate) const NODE_KIND: EntityKind = EntityKind(22);

/// The root row of a mesh node.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    /// The account that owns this virtual node, or `None` for a radio.
    pub(crate) account: Option<String>,
    /// The names and public key that the radio broadcasts.
    pub(crate) user: Option<NodeUser>,
    /// The gateways that heard the radio, most recent first.
    pub(crate) heard_by: Vec<GatewaySighting>,
    /// The radio's position, if it shares one.
    pub(crate) position: Option<GeoPosition>,
    /// Packet ids of the radio's recent commands, oldest first. They prevent replay of a recorded
    /// command.
    pub(crate) command_packet_ids: Vec<u32>,
    /// Times of web users' messages to this radio in the last hour, in milliseconds since the Unix
    /// epoch.
    pub(crate) recent_sends_ms: Vec<u64>,
    /// The web user whose plaintext message was delivered last, and who receives the radio's
    /// plaintext replies.
    pub(crate) reply_target: Option<ReplyTarget>,
}
impl Row for NodeRow {}

/// A record that a gateway heard a radio.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GatewaySighting {
    /// Reception details of the latest sighting.
    pub(crate) rx: RxMetadata,
    /// Time of the sighting, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// Whether the gateway can send plaintext messages.
    pub(crate) supports_text: bool,
}

/// The web user who receives a radio's plaintext replies.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplyTarget {
    /// The web user's account name.
    pub(crate) account: String,
    /// Node number of the web user's virtual node.
    pub(crate) number: u32,
    /// The gateway that transmitted the web user's message.
    pub(crate) gateway: u32,
    /// Delivery time of the web user's message, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
}

/// The names and public key that the radio broadcasts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeUser {
    /// The radio's display name.
    pub(crate) long_name: String,
    /// The radio's short name, at most 4 bytes.
    pub(crate) short_name: String,
    /// The X25519 public key. Old radios have none.
    pub(crate) key: Option<[u8; 32]>,
}

impl NodeUser {
    /// Returns `true` if the radio consents to being listed. Names are stored only for such radios.
    pub(crate) fn is_public(&self) -> bool {
        !self.long_name.is_empty() || !self.short_name.is_empty()
    }
}

/// A radio's position, in units of 1e-7 degrees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GeoPosition {
    /// Latitude, positive to the north.
    pub(crate) latitude: i32,
    /// Longitude, positive to the east.
    pub(crate) longitude: i32,
}

/// The identity of a web user that is announced to radios.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderInfo {
    /// Node number of the web user's virtual node.
    pub(crate) number: u32,
    /// The sender's X25519 public key.
    pub(crate) key: [u8; 32],
    /// The sender's name. In gateway jobs, it includes the web suffix.
    pub(crate) name: String,
    /// The packet id to use for the announcement.
    pub(crate) announcement_id: u32,
}

/// A request to deliver a message to a radio.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryRequest {
    /// Node number of the target radio.
    pub(crate) to: u32,
    /// Name of the sending account.
    pub(crate) account: String,
    /// The message's id within the sending account.
    pub(crate) message_id: String,
    /// Mesh identity of the sender.
    pub(crate) sender: SenderInfo,
    /// The message's packets. Later packets are fallbacks in case the radio cannot decrypt an
    /// earlier one.
    pub(crate) contents: Vec<PacketContent>,
    /// Maximum number of radios that may forward the packet.
    pub(crate) hops: u8,
}

/// The current phase of the delivery.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeliveryPhase {
    /// The message waits for a gateway to transmit it.
    #[serde(rename = "Waits")]
    Queued,
    /// A gateway accepted the message, and the radio's acknowledgment is outstanding.
    #[serde(rename = "OnAir")]
    AwaitingAck,
    /// The delivery has failed, but a late acknowledgment is still accepted.
    #[serde(rename = "Over")]
    Abandoned,
}

/// A delivery in progress. Stored in the radio's entity under its [`DeliveryId`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDelivery {
    /// The message to deliver.
    pub(crate) request: DeliveryRequest,
    /// Index of the current packet in the request's `contents`.
    pub(crate) packet_index: usize,
    /// Number of times that the current packet was transmitted.
    pub(crate) attempts: u32,
    /// Time of the message's latest transmission, in milliseconds since the Unix epoch.
    pub(crate) transmitted_at_ms: Option<u64>,
    /// The gateway that last transmitted the message. Cleared when an error is reported.
    pub(crate) last_gateway: Option<u32>,
    /// The current phase of the delivery.
    pub(crate) phase: DeliveryPhase,
    /// Gateways that have a job for this delivery. The first one to transmit it cancels the others.
    pub(crate) assigned_gateways: Vec<u32>,
}
impl Row for PendingDelivery {}

/// Identifies a delivery by the sender's node number, the first packet id and the radio's node
/// number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryId(pub(crate) u32, pub(crate) u32, pub(crate) u32);

impl std::fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}{:08x}{:08x}", self.0, self.1, self.2)
    }
}

impl DeliveryRequest {
    /// Returns `true` if the message is end-to-end encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.contents.iter().all(|content| content.is_encrypted)
    }

    pub(crate) fn delivery_id(&self) -> DeliveryId {
        let packet_id = self.contents.first().map_or(0, |content| content.packet_id);
        DeliveryId(self.sender.number, packet_id, self.to)
    }
}

/// Returns the entity id of a mesh node.
pub(crate) fn node_entity(number: u32) -> EntityId {
    EntityId::new(NODE_KIND, &format!("{number:08x}")).expect("hex digits are a valid entity key")
}

/// A message to a mesh node's entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeMessage {
    /// Requests delivery of a message to this radio.
    #[serde(rename = "Offer")]
    Deliver(DeliveryRequest),
    /// A gateway accepted a packet. Carries the delivery id, gateway number and packet id.
    Transmitted(DeliveryId, u32, u32),
    /// A delivery's gateway timeout or acknowledgment timeout has passed.
    #[serde(rename = "Due")]
    Timeout(DeliveryId),
    /// A delivery has reached its maximum lifetime.
    Expired(DeliveryId),
    /// The account that owns this virtual node was deleted.
    #[serde(rename = "Left")]
    AccountDeleted,
    /// The radio has not been heard for `RADIO_TTL`.
    #[serde(rename = "Silent")]
    ExpireRadio,
}
impl Row for NodeMessage {}

/// Stores a delivery under its id.
pub(crate) fn store_delivery(txn: &mut Transaction<'_>, delivery: &PendingDelivery) {
    txn.put(format!("o/{}", delivery.request.delivery_id()), delivery);
}

/// Returns the radio's deliveries whose hexadecimal sender number starts with `sender_prefix`.
pub(crate) fn list_deliveries(
    txn: &mut Transaction<'_>,
    sender_prefix: &str,
) -> Result<Vec<(bytes::Bytes, PendingDelivery)>, TxnError> {
    // '~' sorts after all hex digits, so the range covers every key with the prefix.
    txn.scan(format!("o/{sender_prefix}"), format!("o/{sender_prefix}~"), usize::MAX)
}
