//! What is kept of a node of the mesh.

use heliograph_cluster_api::entities::{EntityId, EntityKind, Row};
use serde::{Deserialize, Serialize};

use crate::messages::rows::{PacketContent, RxMetadata};

/// A node of the mesh. Its key is its number, 8 hexadecimal digits.
pub(crate) const NODE_KIND: EntityKind = EntityKind(22);

/// The row of a node itself.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    /// The account whose virtual node it is; `None` for a radio.
    pub(crate) account: Option<String>,
    /// What a radio says of itself.
    pub(crate) user: Option<NodeUser>,
    /// Who heard it, the last one first.
    pub(crate) heard_by: Vec<GatewaySighting>,
    /// Where it is, if it shares that.
    pub(crate) position: Option<GeoPosition>,
    /// Packets by which its owner told the relay something, the last one last: whoever recorded one repeats nothing.
    pub(crate) command_packet_ids: Vec<u32>,
    /// When web users wrote to it within the last hour, in milliseconds since the Unix epoch.
    pub(crate) recent_sends_ms: Vec<u64>,
    /// Whom it answers when it writes to a gateway: whose text in clear arrived there last.
    pub(crate) reply_target: Option<ReplyTarget>,
}
impl Row for NodeRow {}

/// A gateway that hears a node.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GatewaySighting {
    /// How it did, the last time.
    pub(crate) rx: RxMetadata,
    /// When, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// Whether it sends texts in its own name.
    pub(crate) supports_text: bool,
}

/// A web user, as a radio means them that cannot name them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplyTarget {
    /// The account.
    pub(crate) account: String,
    /// The number of its node.
    pub(crate) number: u32,
    /// The gateway that sent their text.
    pub(crate) gateway: u32,
    /// When it arrived, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
}

/// What a radio says of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeUser {
    /// Its name.
    pub(crate) long_name: String,
    /// Four bytes at most.
    pub(crate) short_name: String,
    /// X25519; none on old radios.
    pub(crate) key: Option<[u8; 32]>,
}

impl NodeUser {
    /// Whether it allows that people on the Internet know of it: who does not has no name here.
    pub(crate) fn is_public(&self) -> bool {
        !self.long_name.is_empty() || !self.short_name.is_empty()
    }
}

/// Where a radio is, in ten-millionths of degrees.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GeoPosition {
    /// To the north.
    pub(crate) latitude: i32,
    /// To the east.
    pub(crate) longitude: i32,
}

/// A web user as radios have to know it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderInfo {
    /// The number of its node.
    pub(crate) number: u32,
    /// Its key, X25519.
    pub(crate) key: [u8; 32],
    /// Its name; at gateways with all that shows where it writes from.
    pub(crate) name: String,
    /// A packet id to announce it with.
    pub(crate) announcement_id: u32,
}

/// A message that is offered to a radio.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryRequest {
    /// For which radio.
    pub(crate) to: u32,
    /// Whose it is.
    pub(crate) account: String,
    /// Its id there.
    pub(crate) message_id: String,
    /// Who writes.
    pub(crate) sender: SenderInfo,
    /// What it says; the later ones for when the radio could not take the earlier.
    pub(crate) contents: Vec<PacketContent>,
    /// Over how many radios it may go.
    pub(crate) hops: u8,
}

/// Where a message to a radio is.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeliveryPhase {
    /// It waits at gateways, if there are any.
    #[serde(rename = "Waits")]
    Queued,
    /// A gateway has taken it, and the radio is to answer.
    #[serde(rename = "OnAir")]
    AwaitingAck,
    /// It was given up; an answer may still come.
    #[serde(rename = "Over")]
    Abandoned,
}

/// A message on its way to a radio, under its [`DeliveryId`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDelivery {
    /// The message.
    pub(crate) request: DeliveryRequest,
    /// Which of its packets is tried.
    pub(crate) packet_index: usize,
    /// How often that was transmitted.
    pub(crate) attempts: u32,
    /// When any of them was on the air last, in milliseconds since the Unix epoch.
    pub(crate) transmitted_at_ms: Option<u64>,
    /// The gateway that took it last, as long as that has not said that it failed.
    pub(crate) last_gateway: Option<u32>,
    /// Where it is.
    pub(crate) phase: DeliveryPhase,
    /// Gateways at which it waits: whichever is first transmits it.
    pub(crate) assigned_gateways: Vec<u32>,
}
impl Row for PendingDelivery {}

/// Names a message on its way to a radio: by its sender's number, its first packet id, and the radio's number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryId(pub(crate) u32, pub(crate) u32, pub(crate) u32);

impl std::fmt::Display for DeliveryId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{:08x}{:08x}{:08x}", self.0, self.1, self.2)
    }
}

impl DeliveryRequest {
    /// Whether nobody on its way can read it.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.contents.iter().all(|content| content.is_encrypted)
    }

    pub(crate) fn delivery_id(&self) -> DeliveryId {
        let packet_id = self.contents.first().map_or(0, |content| content.packet_id);
        DeliveryId(self.sender.number, packet_id, self.to)
    }
}

/// The entity of a node.
pub(crate) fn node_entity(number: u32) -> EntityId {
    EntityId::new(NODE_KIND, &format!("{number:08x}")).expect("digits are a key")
}
