//! The stored data of a mesh node (a radio or a web user's virtual node), and the internal messages
//! that update it.

use heliograph_cluster_api::entities::{
    EntityId, EntityKind, ShardTime, Shifted, Transaction, TxnError, impl_row,
};
use serde::{Deserialize, Serialize};

use super::{
    account::{AccountMessage, DELETED_ACCOUNT, SERVICE_ACCOUNT, account_entity},
    audience::PrivateNames,
    blocklist::ALL_WEB_USERS,
    message::{PacketContent, RxMetadata},
    renumbering::{Renumbering, Reservation},
    send_options::SendOptions,
};

/// Entity kind of mesh nodes. The entity key is the node number as 8 hexadecimal digits.
pub(crate) const NODE_KIND: EntityKind = EntityKind(22);

/// The main stored record of a mesh node, which is a radio or a web user's virtual node. Its row
/// key is the empty string.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct NodeRow {
    /// The account that owns this virtual node, or `None` for a radio.
    pub(crate) account: Option<String>,
    /// The radio's pinned key, and the names that the radio has announced to everyone.
    pub(crate) user: Option<NodeUser>,
    /// The gateways that received packets from this radio, most recent first. The list includes
    /// private packets, so it is for routing only. Accounts see [`NodeRow::listing`] instead.
    pub(crate) heard_by: Vec<GatewaySighting>,
    /// The facts from the radio's packets for everyone.
    pub(crate) public: PublicFacts,
    /// The names that the radio has announced on private channels or to web users.
    pub(crate) private_names: PrivateNames,
    /// Whether the relay learned of the radio from its text to a gateway in plaintext mode.
    pub(crate) is_introduced_by_text: bool,
    /// The radio's recent STOP and START commands.
    pub(crate) recent_commands: RecentCommands,
    /// Times of web users' messages to this radio in the last hour.
    pub(crate) recent_sends_ms: Vec<ShardTime<Shifted>>,
}
impl_row!(NodeRow, Client);

/// Packet ids of a radio's recent commands, oldest first. A command with one of these ids is
/// ignored, so an attacker cannot record a command and replay it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RecentCommands {
    /// The commands that were encrypted with the pinned key.
    pub(crate) authenticated: Vec<u32>,
    /// The unencrypted commands. A gateway can forge them, so they must not affect the other list.
    pub(crate) plaintext: Vec<u32>,
}

impl NodeRow {
    /// Returns `true` if the node is a radio that consents to being listed.
    pub(crate) fn is_public(&self) -> bool {
        self.user.as_ref().is_some_and(NodeUser::is_public)
    }

    /// Returns the facts that every account may see, or `None` if the radio is not listed.
    pub(crate) fn listing(&self) -> Option<&PublicFacts> {
        self.is_public().then_some(&self.public)
    }
}

/// The facts that the relay has learned from a radio's packets for everyone.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
pub(crate) struct PublicFacts {
    /// The gateways that received such packets, most recent first.
    pub(crate) sightings: Vec<GatewaySighting>,
    /// The radio's position, if it shares one.
    pub(crate) position: Option<GeoPosition>,
}

/// Records when and how well a gateway last received a packet from a radio.
#[derive(Clone, Copy, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct GatewaySighting {
    /// The gateway's node number, and the hop count and signal quality of the packet that it
    /// received from the radio.
    pub(crate) rx: RxMetadata,
    /// Time at which the gateway received the radio's packet, in milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
    /// Whether this gateway can send web users' plaintext messages to the radio.
    pub(crate) supports_text: bool,
}

/// The author of a plaintext message to a radio. The radio addresses its reply to the gateway and
/// not to a user, so the relay remembers the authors.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ReplyTarget {
    /// The web user's account name.
    pub(crate) account: String,
    /// Node number of the web user's virtual node.
    pub(crate) number: u32,
    /// Node number of the gateway that transmitted the web user's plaintext message. Only replies
    /// through this gateway go to the web user.
    pub(crate) gateway: u32,
    /// Time at which the web user's plaintext message reached the radio.
    pub(crate) at_ms: ShardTime<Shifted>,
}

/// An account that may receive the radio's plaintext messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RadioLink {
    pub(crate) account: String,
    /// The node number under which the radio knows the account. A STOP for this number still
    /// applies after the account has changed its key.
    pub(crate) known_as: Option<u32>,
    pub(crate) is_confirmed: bool,
    /// Time of the last notice to the radio.
    pub(crate) notified_ms: ShardTime<Shifted>,
}

/// The names and public key that the radio broadcasts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeUser {
    /// The radio's display name.
    pub(crate) long_name: String,
    /// The radio's short name, at most 4 bytes.
    pub(crate) short_name: String,
    /// The radio's X25519 public key, or `None` for an old radio that has no key.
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
    /// Latitude in units of 1e-7 degrees. Positive values are north of the equator.
    pub(crate) latitude: i32,
    /// Longitude, positive to the east.
    pub(crate) longitude: i32,
}

impl GeoPosition {
    /// Keeps the first `precision_bits` bits of each coordinate, and returns the center of the
    /// remaining area, as the firmware does. A sender that states no precision sends 0.
    pub(crate) fn with_precision(latitude: i32, longitude: i32, precision_bits: u32) -> Self {
        let reduce = |units: i32| match precision_bits {
            bits @ 1..32 => (units & (-1 << (32 - bits))) | (1 << (31 - bits)),
            _ => units,
        };
        // The center of a large area can lie beyond a pole or beyond 180° of longitude.
        Self {
            latitude: reduce(latitude).clamp(-900_000_000, 900_000_000),
            longitude: reduce(longitude).clamp(-1_800_000_000, 1_800_000_000),
        }
    }

    /// Returns the latitude and the longitude in degrees.
    pub(crate) fn to_degrees(self) -> [f64; 2] {
        [self.latitude, self.longitude].map(|units| f64::from(units) / 1e7)
    }
}

/// A web user's node number, name and public key. A gateway broadcasts them, so that radios can
/// show the user's name and decrypt the user's messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SenderInfo {
    /// Node number of the web user's virtual node.
    pub(crate) number: u32,
    /// The sender's X25519 public key.
    pub(crate) key: [u8; 32],
    /// The sender's name. In the copy that is queued at a gateway, a web user's name ends with the
    /// suffix `[web]`.
    pub(crate) name: String,
    /// Id for the packet that broadcasts the sender's name and public key.
    pub(crate) announcement_id: u32,
}

/// The [`DeliveryRequest::message_id`] of the service node's notices about undelivered texts.
pub(crate) const NOTICE_ID: &str = "notice";

/// A request to deliver a message to a radio.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeliveryRequest {
    /// Node number of the target radio.
    pub(crate) to: u32,
    /// Name of the sending account.
    pub(crate) account: String,
    /// The message's id within the sending account.
    pub(crate) message_id: String,
    /// The node number, name and public key under which radios see the sender.
    pub(crate) sender: SenderInfo,
    /// The earlier node numbers of the sending account.
    pub(crate) former_numbers: Vec<u32>,
    /// Alternative packets for the message. Each packet contains the whole message under a
    /// different packet id. The packets are tried in order, and the next packet is sent only if the
    /// previous packet cannot be decrypted or forwarded.
    pub(crate) contents: Vec<PacketContent>,
    /// Maximum number of radios that may forward the packet.
    pub(crate) hops: u8,
}

/// How far the delivery of a message to a radio has progressed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum DeliveryPhase {
    /// The message is waiting until a gateway accepts it for transmission.
    #[default]
    Queued,
    /// A gateway accepted the message for transmission, and the radio has not acknowledged it yet.
    AwaitingAck,
    /// The relay has stopped trying and reported the message as failed. If the radio still
    /// acknowledges the message, it is marked as delivered.
    Abandoned,
}

/// Whether a message that the radio has not acknowledged waits for the radio to be heard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum HoldState {
    /// The message is transmitted as soon as a gateway accepts it.
    #[default]
    NotHeld,
    /// The message waits for the radio. Its phase is [`DeliveryPhase::AwaitingAck`].
    Held,
    /// The message was held and is being sent again. The radio's other held messages wait.
    Resending,
}

/// The state of a message that is being delivered to a radio. It is stored with the radio's data,
/// under its [`DeliveryId`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct PendingDelivery {
    /// The message to deliver.
    pub(crate) request: DeliveryRequest,
    /// Index in `request.contents` of the packet that is currently being sent. The index increases
    /// when the radio reports an error for a packet.
    pub(crate) packet_index: usize,
    /// Number of times that gateways have transmitted the packet at `packet_index`.
    pub(crate) attempts: u32,
    /// Time of the message's latest transmission.
    pub(crate) transmitted_at_ms: Option<ShardTime<Shifted>>,
    /// Node number of the gateway that last transmitted the message. Reset to `None` when a
    /// delivery error is reported for the message.
    pub(crate) last_gateway: Option<u32>,
    /// Whether the sender may see `last_gateway`, which reveals roughly where the radio is.
    pub(crate) is_gateway_public: bool,
    /// Whether the message waits for a gateway, waits for the radio's acknowledgment, or has
    /// failed.
    pub(crate) phase: DeliveryPhase,
    /// The gateways that have this message in their queue. When one gateway transmits the message,
    /// it is removed from the queues of the others.
    pub(crate) assigned_gateways: Vec<u32>,
    /// The options that the sender chose for the message.
    pub(crate) options: SendOptions,
    /// Whether the message is held until the radio is heard again.
    pub(crate) hold: HoldState,
    /// Number of times that the message was resent because the radio was heard.
    pub(crate) resends: u32,
    /// Orders the radio's messages by their time of arrival.
    pub(crate) position: u64,
}
impl_row!(PendingDelivery, Client);

impl PendingDelivery {
    /// Creates the state of a message that no gateway has queued yet.
    pub(crate) fn new(request: DeliveryRequest, options: SendOptions) -> Self {
        Self { request, options, ..Self::default() }
    }

    /// Returns `true` if `packet_id` is the id of the packet that is currently being sent.
    pub(crate) fn is_current_packet(&self, packet_id: u32) -> bool {
        self.request.contents.get(self.packet_index).is_some_and(|it| it.packet_id == packet_id)
    }

    /// Sends the sender's account the notification that `message` builds from the message id.
    pub(crate) fn notify_sender(
        &self,
        txn: &mut Transaction<'_>,
        message: impl FnOnce(String) -> AccountMessage,
    ) {
        let DeliveryRequest { account, message_id, .. } = &self.request;
        txn.send_to_entity(&account_entity(account), &message(message_id.clone()));
    }
}

/// Identifies a message that is being delivered to a radio. The fields are the sender's node
/// number, the id of the message's first packet, and the radio's node number.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, derive_more::Display)]
#[display("{:08x}{:08x}{:08x}", self.0, self.1, self.2)]
pub(crate) struct DeliveryId(pub(crate) u32, pub(crate) u32, pub(crate) u32);

impl DeliveryRequest {
    /// Returns `true` if the message is end-to-end encrypted.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.contents.iter().all(|content| content.is_encrypted)
    }

    /// Returns `true` if the message tells the radio that its text was not delivered.
    pub(crate) fn is_notice(&self) -> bool {
        self.account == SERVICE_ACCOUNT && self.message_id == NOTICE_ID
    }

    /// Returns `true` if a radio's blocklist covers the sender under any of its node numbers. The
    /// service node is exempt because it only sends replies.
    pub(crate) fn is_blocked_by(&self, blocked: &[u32]) -> bool {
        let current = [ALL_WEB_USERS, self.sender.number];
        self.account != SERVICE_ACCOUNT
            && current.iter().chain(&self.former_numbers).any(|user| blocked.contains(user))
    }

    /// Returns `true` if one acknowledgment could refer to both messages. The other message would
    /// then fail and be refunded, although the radio has shown it.
    pub(crate) fn shares_packet_id(&self, other: &Self) -> bool {
        let is_used = |id: u32| other.contents.iter().any(|copy| copy.packet_id == id);
        // Radios see the gateway as the sender of all plaintext messages.
        let are_plaintext = !self.is_encrypted() && !other.is_encrypted();
        (are_plaintext || self.sender.number == other.sender.number)
            && self.contents.iter().any(|copy| is_used(copy.packet_id))
    }

    pub(crate) fn delivery_id(&self) -> DeliveryId {
        let packet_id = self.contents.first().map_or(0, |content| content.packet_id);
        DeliveryId(self.sender.number, packet_id, self.to)
    }
}

/// The state that follows a radio from its old node number to its new number.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Handover {
    /// The radio's key and its two numbers.
    pub(crate) renumbering: Renumbering,
    /// See [`NodeRow::recent_sends_ms`].
    pub(crate) recent_sends_ms: Vec<ShardTime<Shifted>>,
    /// The packet id and author of the latest plaintext messages to the radio, newest first.
    pub(crate) authors: Vec<(u32, ReplyTarget)>,
    /// Node numbers of the web users that the radio has written to.
    pub(crate) correspondents: Vec<u32>,
    /// The accounts that have linked the radio, oldest first.
    pub(crate) links: Vec<RadioLink>,
}

/// Returns the entity id of a mesh node.
pub(crate) fn node_entity(number: u32) -> EntityId {
    EntityId::new(NODE_KIND, &format!("{number:08x}")).expect("hex digits are a valid entity key")
}

/// An internal request or notification that updates the stored data of a mesh node, such as the
/// messages being delivered to a radio.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum NodeMessage {
    /// Asks for a message to be delivered to the radio that this entity represents.
    Deliver(DeliveryRequest, SendOptions),
    /// A gateway accepted a message's packet for transmission. Holds the message's delivery id, the
    /// gateway's node number and the packet id.
    Transmitted(DeliveryId, u32, u32),
    /// The message with this delivery id has waited too long, either for a gateway or for the
    /// radio's acknowledgment.
    Timeout(DeliveryId),
    /// The time allowed for delivering the message with this delivery id has passed.
    Expired(DeliveryId),
    /// The sending account was deleted. It may not own this mesh node number.
    AccountDeleted,
    /// Frees the number if the account with this name owns it.
    ReleaseNumber(String),
    /// The account with this name has added the radio to its allowlist.
    Linked(String),
    /// The account with this name has removed the radio from its allowlist.
    Unlinked(String),
    /// The account with this name was suspended or deleted, so its waiting messages fail.
    SenderSuspended(String),
    /// Forgets the deleted account that owned this node number. A timer sends this message.
    ExpireFormerOwner,
    /// No gateway has received a packet from the radio for `RADIO_TTL`, so the radio's data can be
    /// removed.
    ExpireRadio,
    /// Resends the radio's next held message, if a resend is due. A timer sends this message.
    ResendHeld,
    /// No web user has recently written to this key of the radio. A timer sends this message.
    ExpireUsedKey([u8; 32]),
    /// The radio's weather measurements are too old. A timer sends this message.
    ExpireWeather,
    /// The radio has long sent no packet for everyone. A timer sends this message.
    ExpireListing,
    /// A radio will get this number with firmware 2.8. The flag says whether the radio has just
    /// authenticated under its old number.
    Reserve(Reservation, bool),
    /// The radio that reserved this number has been silent for long. A timer sends this message.
    ExpireReservation,
    /// The radio has proved this key under its new number.
    HandOver([u8; 32]),
    /// Holds the state of the radio's old number.
    TakeOver(Handover),
    /// Holds a message that was waiting under the radio's old number.
    Adopt(PendingDelivery),
    /// An operator has forgotten this key, so the key no longer belongs to this old number.
    ReleaseKey([u8; 32], u32),
}
impl_row!(NodeMessage, Message);

/// Returns the account that owns the node's number. It may be the service account, or the
/// placeholder for a deleted account.
pub(crate) fn read_owner(txn: &mut Transaction<'_>) -> Result<Option<String>, TxnError> {
    Ok(txn.get::<NodeRow>("")?.and_then(|node| node.account))
}

/// Returns the account that owns the node's number, if it is that of an existing web user.
pub(crate) fn read_user(txn: &mut Transaction<'_>) -> Result<Option<String>, TxnError> {
    Ok(read_owner(txn)?.filter(|name| name != SERVICE_ACCOUNT && name != DELETED_ACCOUNT))
}

/// Stores the state of a message that is being delivered to the radio. The row key contains the
/// delivery id.
pub(crate) fn store_delivery(txn: &mut Transaction<'_>, delivery: &PendingDelivery) {
    txn.put(format!("o/{}", delivery.request.delivery_id()), delivery);
}

/// Returns the state of the message with this delivery id.
pub(crate) fn load_delivery(
    txn: &mut Transaction<'_>,
    id: DeliveryId,
) -> Result<Option<PendingDelivery>, TxnError> {
    txn.get(format!("o/{id}"))
}

/// Returns the messages that are being delivered to the radio. Includes only senders whose node
/// number, written in hexadecimal, starts with `sender_prefix`. An empty prefix returns the
/// messages of all senders.
pub(crate) fn list_deliveries(
    txn: &mut Transaction<'_>,
    sender_prefix: &str,
) -> Result<Vec<PendingDelivery>, TxnError> {
    // Scan all row keys that start with the prefix. The range ends at '~', which sorts after every
    // hexadecimal digit.
    let rows = txn.scan(format!("o/{sender_prefix}"), format!("o/{sender_prefix}~"), usize::MAX)?;
    Ok(rows.into_iter().map(|(_, delivery)| delivery).collect())
}
