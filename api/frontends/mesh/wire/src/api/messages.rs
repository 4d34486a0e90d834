//! Messages between web users and radios.

use serde::{Deserialize, Serialize};
use utoipa::{
    ToSchema,
    openapi::{ObjectBuilder, OneOfBuilder, Type},
};

use crate::NodeNum;

/// A request for unique packet ids.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
pub struct PacketIdsRequest {
    /// Number of ids to reserve.
    #[schema(minimum = 1, maximum = 100, example = 3)]
    pub count: u32,
}

/// Unique packet ids for encrypting messages.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct PacketIds {
    /// The requested number of ids.
    #[schema(value_type = Vec<u64>, example = json!([287_454_722]))]
    pub packet_ids: Vec<u32>,
}

/// A message that is encrypted between a virtual node and a radio.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct EncryptedPacket {
    /// The packet id, which is part of the encryption nonce.
    #[schema(format = Int64, minimum = 1, maximum = 4_294_967_295_u32)]
    pub packet_id: u32,
    /// The encrypted message, in Base64.
    #[schema(format = "sealed-packet", example = "3q2+7wABAgMEBQYHCAkKCwwNDg8=")]
    pub payload: String,
}

/// A message to a radio. It must have either `sealed` or `text`.
#[derive(Clone, Default, Serialize, Deserialize, ToSchema)]
#[schema(as = ToRadio)]
pub struct SendRequest {
    /// The id of the radio.
    #[schema(value_type = NodeNum)]
    pub target_node_id: String,
    /// Copies of the same message, each encrypted with a different packet id. The next copy is sent
    /// only if the radio rejects the previous copy, or if other radios no longer forward that copy.
    #[serde(rename = "sealed", default, skip_serializing_if = "Vec::is_empty")]
    #[schema(min_items = 1, max_items = 4)]
    pub packets: Vec<EncryptedPacket>,
    /// Unencrypted text to send instead of `sealed`. Allowed only if the radio's `takes_texts`
    /// field is true. The text and the sender's name must fit in 200 bytes of UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, min_length = 1, max_length = 200, example = "Are you at the hut?")]
    pub text: Option<String>,
    /// The first of the `packet_ids` of the message that `text` replies or reacts to. An encrypted
    /// message carries this id inside `sealed` instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(format = Int64, minimum = 1, maximum = 4_294_967_295_u32)]
    pub reply_to: Option<u32>,
    /// Whether `text` is a reaction to the message `reply_to`. The text must then be one emoji.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub is_reaction: Option<bool>,
    /// An id that makes retries safe. By default, the server chooses the id.
    #[schema(pattern = "^[!-~]{1,64}$")]
    pub message_id: Option<String>,
    /// Maximum number of radios that may forward the message. The default is 3.
    #[schema(maximum = 7)]
    pub max_hops: Option<u32>,
    /// The priority in the gateway's queue: `low`, `normal`, `high` or `urgent`. The default is
    /// `normal`.
    #[schema(pattern = "^(low|normal|high|urgent)$")]
    pub priority: Option<String>,
    /// Must be true, because every message requires an acknowledgment.
    #[schema(schema_with = want_ack_schema)]
    pub want_ack: Option<bool>,
}

/// Allows true and null. A single `enum` of both would break openapi-python-client.
fn want_ack_schema() -> OneOfBuilder {
    OneOfBuilder::new()
        .item(ObjectBuilder::new().schema_type(Type::Boolean).enum_values(Some([true])))
        .item(ObjectBuilder::new().schema_type(Type::Null))
        .description(Some("Must be true, because every message requires an acknowledgment."))
}

/// A message that is stored on disk on a majority of replicas.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = SentToRadio)]
pub struct SendResponse {
    /// The id of the message.
    pub message_id: String,
    /// The current delivery state.
    pub state: MessageState,
}

/// Messages to several radios.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
#[schema(as = ToRadios)]
pub struct BulkSendRequest {
    /// The messages, each with a different `message_id`.
    #[schema(min_items = 1, max_items = 100)]
    pub messages: Vec<SendRequest>,
}

/// Messages that are stored on disk on a majority of replicas.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = SentToRadios)]
pub struct BulkSendResponse {
    /// The messages, in the order of the request.
    pub messages: Vec<SendResponse>,
}

/// A message that was deleted.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
pub struct DeletedRadioMessage {
    /// The id of the message.
    pub message_id: String,
}

/// The delivery status of a message, without its content.
#[derive(Clone, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = RadioMessageStatus)]
pub struct MessageStatus {
    /// The id of the message.
    pub message_id: String,
    /// The radio that sent or receives the message.
    pub node_id: NodeNum,
    /// The direction of the message.
    pub direction: Direction,
    /// The current delivery state.
    pub state: MessageState,
    /// Whether delivery is delayed because no gateway is available.
    #[serde(rename = "is_late")]
    pub is_delayed: bool,
    /// Whether the radio has not responded, so that the message is held until a gateway hears the
    /// radio again.
    #[serde(default)]
    pub is_waiting_for_radio: bool,
    /// Whether the message was refunded to the monthly quota because it failed. It stays refunded
    /// if it is delivered later.
    #[serde(default)]
    pub is_refunded: bool,
    /// Whether this message from a radio is withheld, because the plan's monthly quota does not
    /// cover it. It has no content until the quota allows it, and then it changes again.
    #[serde(default)]
    pub is_locked: bool,
    /// Every state that the message has had, oldest first.
    pub states: Vec<StateChange>,
    /// When the message was accepted, in Unix milliseconds.
    #[schema(example = 1_797_845_100_000_u64)]
    pub at: u64,
    /// The sequence number of the message's latest change.
    pub seq: u64,
    /// The reason why delivery failed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub reason: Option<FailureReason>,
    /// Number of radios that forwarded an inbound message.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub hops: Option<u8>,
    /// Signal strength of an inbound message, in dBm. 0 if the gateway does not report it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = -90)]
    pub rssi: Option<i32>,
    /// Signal-to-noise ratio of an inbound message, in dB.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, example = 8.5)]
    pub snr: Option<f64>,
    /// The gateway that received the message or its acknowledgment. Before that, the gateway that
    /// first transmitted the message. A message to a radio names only a gateway that has received a
    /// public broadcast of that radio.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub gateway_node_id: Option<NodeNum>,
}

/// A message with its content and delivery status.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct RadioMessage {
    /// The delivery status.
    #[serde(flatten)]
    pub status: MessageStatus,
    /// The text, if the message is not end-to-end encrypted.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub text: Option<String>,
    /// The content, if the message is end-to-end encrypted.
    #[serde(rename = "sealed", skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub encrypted: Option<EncryptedPacket>,
    /// The packet ids by which a reply or reaction can refer to this message. An encrypted message
    /// to a radio has one id for each copy.
    #[serde(default)]
    #[schema(value_type = Vec<u64>)]
    pub packet_ids: Vec<u32>,
    /// The packet id of the message that `text` replies or reacts to.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false, format = Int64)]
    pub reply_to: Option<u32>,
    /// Whether `text` is an emoji reaction to the message `reply_to`.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_reaction: bool,
    /// The radio's public key, in Base64, which is needed to decrypt `sealed`.
    #[schema(required)]
    pub public_key: Option<String>,
    /// Other keys that were announced for the radio when its message arrived, in Base64. If only
    /// one of these keys decrypts `sealed`, the radio was reset or the sender is an impostor.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub other_public_keys: Vec<String>,
}

/// A message from a radio, with additional fields under the names that bridges use.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct InboundRadioMessage {
    /// The message.
    #[serde(flatten)]
    pub message: RadioMessage,
    /// The radio that sent the message.
    pub source_node_id: NodeNum,
    /// The id of the packet that carried the message.
    #[schema(format = Int64)]
    pub packet_id: u32,
    /// Number of radios that forwarded the message.
    pub hop_count: u8,
    /// When the message was accepted.
    #[schema(format = DateTime, example = "2026-12-21T09:25:00Z")]
    pub received_at: String,
}

/// One step in the delivery of a message.
#[derive(Clone, Copy, Debug, Serialize, Deserialize, ToSchema)]
#[schema(as = RadioStateChange)]
pub struct StateChange {
    /// The new state.
    pub state: MessageState,
    /// When the state changed, in Unix milliseconds.
    pub at: u64,
    /// The party that reported the state.
    pub evidence: Evidence,
}

/// A page of messages that were added or updated.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct RadioMessageChanges {
    /// At most 100 messages, in the order of their latest change.
    pub messages: Vec<RadioMessage>,
    /// The `after` value for the next request.
    pub after: u64,
    /// A number that changes when the relay has lost data, for example in a restore from a backup.
    /// Cursors stay valid, but the client should reload the other data that it has cached.
    pub epoch: u64,
}

/// A page of messages from radios.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct RadioInbox {
    /// At most 100 messages, oldest first. The list is empty if there are no more.
    pub messages: Vec<InboundRadioMessage>,
    /// The `after` value for the next request.
    pub after: u64,
    /// A number that changes when the relay has lost data, for example in a restore from a backup.
    /// Cursors stay valid, but the client should reload the other data that it has cached.
    pub epoch: u64,
}

/// A summary of the conversation with one radio.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct Conversation {
    /// The id of the radio.
    pub node_id: NodeNum,
    /// Number of messages in the conversation.
    pub messages: u32,
    /// The newest message.
    pub last: RadioMessage,
}

/// An account's 100 most recent conversations.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ConversationList {
    /// The conversations, starting with the conversation that has the newest message.
    pub conversations: Vec<Conversation>,
}

/// A page of a conversation.
#[derive(Clone, Serialize, Deserialize, ToSchema)]
pub struct ConversationPage {
    /// At most 100 messages, newest first.
    pub messages: Vec<RadioMessage>,
    /// The `before` value that fetches older messages, or null if there are no older messages.
    #[schema(required)]
    pub before: Option<u64>,
}

/// The direction of a message: `in` from a radio, or `out` to a radio.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = RadioMessageDirection)]
pub enum Direction {
    /// From a radio to the account.
    In,
    /// From the account to a radio.
    Out,
}

/// The party that reported a delivery state.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
#[schema(as = RadioStateEvidence)]
pub enum Evidence {
    /// The cluster.
    Relay,
    /// A gateway.
    Gateway,
    /// The radio that the message was sent to.
    Radio,
}

/// The delivery state of a message.
// The relay also stores this enum, so its serialized names must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "UPPERCASE")]
#[schema(as = RadioState)]
pub enum MessageState {
    /// The message is synced to disk on a majority of replicas.
    Pending,
    /// The relay knows the target radio, and the message waits for a gateway to transmit it.
    Queued,
    /// A gateway has accepted the message for transmission.
    Transmitted,
    /// The radio has acknowledged the message.
    Delivered,
    /// The message was not delivered, as far as the relay knows.
    Failed,
    /// The message was received from a radio.
    Received,
}

impl MessageState {
    /// Returns the party that reports this state.
    pub fn evidence(self) -> Evidence {
        match self {
            Self::Pending | Self::Queued | Self::Failed => Evidence::Relay,
            Self::Transmitted | Self::Received => Evidence::Gateway,
            Self::Delivered => Evidence::Radio,
        }
    }
}

/// The reason why the delivery of a message failed.
// The relay also stores this enum, so its serialized names must not change.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
#[schema(as = RadioFailureReason)]
pub enum FailureReason {
    /// The target radio is neither listed nor a contact of the account.
    UnknownNode,
    /// The target radio has already received the maximum number of messages from web users in the
    /// last hour.
    NodeBusy,
    /// The radio has the maximum number of pending messages.
    NodeFull,
    /// Another pending message uses the same packet id.
    PacketUsed,
    /// The message is plaintext, but none of the gateways in range of the radio can send plaintext.
    #[serde(rename = "must_be_sealed")]
    EncryptionRequired,
    /// The radio has blocked the sender.
    Blocked,
    /// The message expired before any gateway accepted it for transmission.
    NoGateway,
    /// The message was transmitted, but the radio did not acknowledge it within 24 hours.
    NoAcknowledgement,
    /// The radio does not have the sender's public key.
    KeyUnknown,
    /// The radio could not decrypt the message.
    NotReadable,
    /// A radio reported a delivery error that has no variant of its own in this enum.
    #[serde(rename = "refused")]
    Rejected,
    /// The message was encrypted for a key that the radio no longer seems to have.
    KeyChanged,
    /// The radio announces that it is unattended.
    RadioUnmessagable,
    /// The radio operates under an amateur radio license, which forbids encryption.
    RadioLicensed,
    /// An operator suspended the sender's account before the message was delivered.
    AccountSuspended,
}
