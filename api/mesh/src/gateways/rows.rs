//! What is kept of gateways.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use crate::{
    messages::rows::PacketContent,
    nodes::{
        self, SenderInfo,
        rows::{DeliveryId, NodeUser},
    },
};

/// A gateway. Its key is its number, 8 hexadecimal digits.
pub(crate) const GATEWAY_KIND: EntityKind = EntityKind(23);
/// All gateways that ever signed in; one entity.
pub(crate) const GATEWAY_LIST_KIND: EntityKind = EntityKind(24);

/// The row of a gateway itself: the hash of its password.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PasswordHash(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for PasswordHash {}

/// A gateway that an operator has pause: it hears, and transmits nothing. Under [`PausedRow::KEY`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PausedRow;
impl Row for PausedRow {}

impl PausedRow {
    /// Where the row is.
    pub(crate) const KEY: &str = "paused";
}

/// What a gateway has transmitted within the last hour, under [`AirtimeLog::KEY`]: numbers of parts of an hour since the Unix
/// epoch, ascending, and how many milliseconds of each.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AirtimeLog(pub(crate) Vec<(u64, u32)>);
impl Row for AirtimeLog {}

impl AirtimeLog {
    /// Where the row is.
    pub(crate) const KEY: &str = "aired";
}

/// A message that a gateway is to transmit, under `j/`, when it came, and its way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct TransmitJob {
    /// Names it.
    pub(crate) delivery_id: DeliveryId,
    /// For which radio.
    pub(crate) to: u32,
    /// Who writes.
    pub(crate) sender: SenderInfo,
    /// What it says.
    pub(crate) content: PacketContent,
    /// Over how many radios it may go.
    pub(crate) hop_limit: u8,
    /// Whether the radio seems not to know the sender.
    pub(crate) needs_announcement: bool,
}
impl Row for TransmitJob {}

/// The number of the web user whose job was done last, under [`LastSenderRow::KEY`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastSenderRow(pub(crate) u32);
impl Row for LastSenderRow {}

impl LastSenderRow {
    /// Where the row is.
    pub(crate) const KEY: &str = "turn";
}

/// Where the job of a way lies, under `w/` and the way.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobKeyRow(pub(crate) String);
impl Row for JobKeyRow {}

/// When a web user was announced, and wrote last, under `a/` and its number: in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AnnouncementRow(pub(crate) u64, pub(crate) u64);
impl Row for AnnouncementRow {}

/// A radio that the gateway hears, under `h/` and its number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NeighborRow {
    /// What it says of itself.
    pub(crate) user: NodeUser,
    /// When it was heard, in milliseconds since the Unix epoch.
    pub(crate) last_heard_ms: u64,
    /// Over how many others.
    pub(crate) hops: u8,
    /// Where it is, if it shares that.
    pub(crate) position: Option<nodes::rows::GeoPosition>,
    /// Whether the gateway sends it texts in its own name.
    pub(crate) supports_text: bool,
}
impl Row for NeighborRow {}

/// The row of a gateway in the list, under its number: when it signed in last, in milliseconds since the Unix epoch.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastLoginRow(pub(crate) u64);
impl Row for LastLoginRow {}

/// How many gateways are in the list, under [`GatewayCountRow::KEY`]: to count them each time would take a thousand rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GatewayCountRow(pub(crate) usize);
impl Row for GatewayCountRow {}

impl GatewayCountRow {
    /// Where the row is: behind all numbers.
    pub(crate) const KEY: &str = "~listed";
}

/// The entity of a gateway.
pub(crate) fn gateway_entity(number: u32) -> EntityId {
    EntityId::new(GATEWAY_KIND, &format!("{number:08x}")).expect("digits are a key")
}

/// The list.
pub(crate) fn gateway_list_entity() -> EntityId {
    EntityId::new(GATEWAY_LIST_KIND, "all").expect("a word is a key")
}
