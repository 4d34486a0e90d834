//! Stored rows of a gateway and the messages that its entity receives.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use super::{
    message::PacketContent,
    node::{DeliveryId, GeoPosition, NodeUser, SenderInfo},
};

/// Entity kind of gateways. The entity key is the node number as 8 hexadecimal digits.
pub(crate) const GATEWAY_KIND: EntityKind = EntityKind(23);
/// Entity kind of the single list of all gateways that have ever logged in.
pub(crate) const GATEWAY_LIST_KIND: EntityKind = EntityKind(24);

/// Hash of a gateway's password, stored as the gateway's root row.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PasswordHash(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for PasswordHash {}

/// Marks a gateway as paused by an operator: it receives but does not transmit.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PausedRow;
impl Row for PausedRow {}

impl PausedRow {
    /// Row key of the pause marker.
    pub(crate) const KEY: &str = "paused";
}

/// A gateway's airtime in the last hour, as (bucket index, milliseconds) in ascending order.
/// Buckets are counted from the Unix epoch.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AirtimeLog(pub(crate) Vec<(u64, u32)>);
impl Row for AirtimeLog {}

impl AirtimeLog {
    /// Row key of the airtime log.
    pub(crate) const KEY: &str = "aired";
}

/// A message queued at a gateway. Stored under `j/{enqueue time}{delivery id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransmitJob {
    /// Id of the delivery that this job belongs to.
    pub(crate) delivery_id: DeliveryId,
    /// Node number of the target radio.
    pub(crate) to: u32,
    /// Mesh identity of the sender.
    pub(crate) sender: SenderInfo,
    /// The packet to transmit.
    pub(crate) content: PacketContent,
    /// Maximum number of radios that may forward the packet.
    pub(crate) hop_limit: u8,
    /// Whether to announce the sender again because the radio may not have the sender's key.
    pub(crate) needs_announcement: bool,
}
impl Row for TransmitJob {}

/// Node number of the sender whose job completed last, used for round-robin scheduling.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastSenderRow(pub(crate) u32);
impl Row for LastSenderRow {}

impl LastSenderRow {
    /// Row key of the last sender.
    pub(crate) const KEY: &str = "turn";
}

/// Index from a delivery to its job's row key. Stored under `w/{delivery id}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobKeyRow(pub(crate) String);
impl Row for JobKeyRow {}

/// Times of a web user's last announcement and last message, in milliseconds since the Unix epoch.
/// Stored under `a/{node number}`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnnouncementRow(pub(crate) u64, pub(crate) u64);
impl Row for AnnouncementRow {}

/// A radio that the gateway hears. Stored under `h/{node number}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NeighborRow {
    /// The names and public key that the radio broadcasts.
    pub(crate) user: NodeUser,
    /// Time when the radio was last heard, in milliseconds since the Unix epoch.
    pub(crate) last_heard_ms: u64,
    /// Number of hops between the radio and the gateway.
    pub(crate) hops: u8,
    /// The radio's position, if it shares one.
    pub(crate) position: Option<GeoPosition>,
    /// Whether the gateway can send plaintext messages to this radio.
    pub(crate) supports_text: bool,
}
impl Row for NeighborRow {}

/// A gateway's last login time in milliseconds since the Unix epoch. Stored in the gateway list
/// under its node number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastLoginRow(pub(crate) u64);
impl Row for LastLoginRow {}

/// Number of gateways in the list, stored to avoid scanning up to 1,000 rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GatewayCountRow(pub(crate) usize);
impl Row for GatewayCountRow {}

impl GatewayCountRow {
    /// Row key of the count. It sorts after all node numbers.
    pub(crate) const KEY: &str = "~listed";
}

/// Returns the entity id of a gateway.
pub(crate) fn gateway_entity(number: u32) -> EntityId {
    EntityId::new(GATEWAY_KIND, &format!("{number:08x}"))
        .expect("hex digits are a valid entity key")
}

/// Returns the entity id of the gateway list.
pub(crate) fn gateway_list_entity() -> EntityId {
    EntityId::new(GATEWAY_LIST_KIND, "all").expect("the constant is a valid entity key")
}

/// A message to a gateway entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum GatewayMessage {
    /// Queues a job for transmission.
    Transmit(TransmitJob),
    /// Removes a delivery's job from the queue.
    #[serde(rename = "Withdraw")]
    Cancel(DeliveryId),
    /// Deletes the expired row with this key.
    #[serde(rename = "Forget")]
    ExpireRow(String),
}
impl Row for GatewayMessage {}

/// Hashes a gateway password for storage.
pub(crate) fn hash_password(password: &str) -> PasswordHash {
    PasswordHash(blake3::derive_key("heliograph 2026 mesh gateway v1", password.as_bytes()))
}
