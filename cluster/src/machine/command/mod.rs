//! What a shard's log says.
//!
//! Commands travel in batches ([`CommandBatch`]), one batch a Raft entry. They are encoded as
//! positional MessagePack behind a version byte; new variants go at the end.

pub(crate) mod codec;
pub(crate) mod outcome;

use std::num::NonZeroU16;

use bytes::Bytes;
use heliograph_cluster_api::{AcceptPolicy, ContactState};
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct as _};

use super::{
    ClockCommand, EntityCommand, LinkCommand, QuotaOverrides, RecoveryCommand, ShardQuotas,
};
use crate::model::{DeviceId, MailboxKey, MessageId, Priority, ShardId, UploadedBlob};

/// One Raft entry: commands in order, and the leader's time.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct CommandBatch {
    /// The leader's proposal for shard time, milliseconds since the Unix epoch. Shard time becomes
    /// the greater of this and what it was.
    pub time_ms: u64,
    /// The commands.
    pub commands: Vec<Command>,
}

/// A change to a shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Command {
    /// Creates a device, or gives a known one another API key.
    Register(Register),
    /// Forgets an API key (idempotent).
    RevokeKey {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Which key; all of the device's for `None`.
        key_id: Option<u64>,
    },
    /// Stores a message.
    Enqueue(Enqueue),
    /// Forgets messages that their recipient has (idempotent).
    Acknowledge {
        /// The recipient's mailbox.
        mailbox: MailboxKey,
        /// Which messages.
        items: Vec<(Priority, u64)>,
    },
    /// Moves shard time on and expires what is due, at most `limit` messages; then as many timers of
    /// entities ring.
    Expire {
        /// At most so many messages.
        limit: u32,
    },
    /// Changes the shard's entities. Boxed: what most commands are, a message, shall not carry its size.
    Entities(Box<EntityCommand>),
    /// A device uses an API key for the first time. If nobody proved its public key before it is whose this API key
    /// is: all others end.
    UseKey {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Which key.
        key_id: u64,
    },
    /// An operator lets whoever has this public key register the device. All its API keys end. Nothing happens where
    /// it was registered since the operator was asked; where that was never, it is only done where nobody has the id.
    #[serde(rename = "Release")]
    ReleaseDevice(ReleaseDevice),
    /// Stores a message for an id that nobody seems to have registered: there is little room while that is so, and it
    /// waits for a day. Boxed: two of this size make all commands larger.
    #[serde(rename = "EnqueueForNobody")]
    EnqueueUnregisteredLegacy(Box<Enqueue>),
    /// Changes whom a mailbox takes messages from. Boxed as well.
    #[serde(rename = "Contacts")]
    UpdateContacts(Box<UpdateContacts>),
    /// An operator bans a device, or no longer. All its API keys end.
    Ban(Box<Ban>),
    /// A device gets another API key for one of its own, which ends once the new one is used.
    #[serde(rename = "Rotate")]
    RotateKey(Box<RotateKey>),
    /// Its sender takes a message back (idempotent).
    Cancel {
        /// The recipient's mailbox.
        mailbox: MailboxKey,
        /// Which message.
        position: (Priority, u64),
    },
    /// A device gets a recovery code, or a phone takes one over by it.
    Recovery(Box<RecoveryCommand>),
    /// Operators want more, or less, to wait in mailboxes from now on.
    #[serde(rename = "Bound")]
    SetQuotas(Box<ShardQuotas>),
    /// The same for single mailboxes: all that have a size of their own.
    #[serde(rename = "Rooms")]
    SetQuotaOverrides(Box<QuotaOverrides>),
    /// A device gets a side of a link, or loses it.
    Link(Box<LinkCommand>),
    /// Like [`Command::EnqueueUnregisteredLegacy`], but each sender may fill only its share of the mailbox.
    /// Requires the feature `UnregisteredShares`.
    EnqueueUnregistered(Box<Enqueue>),
    /// Retains pending messages that an early Pong confirmed (idempotent). Requires the feature
    /// `RetainedMessages`.
    Retain {
        /// The recipient's mailbox.
        mailbox: MailboxKey,
        /// The priority and sequence number of each message.
        items: Vec<(Priority, u64)>,
        /// The retention time, in milliseconds of shard time.
        retention_ms: u64,
    },
    /// Records that an operator accepted the loss of these blobs (idempotent). Requires
    /// `Feature::LostBlobs`.
    WriteOffBlobs(Vec<heliograph_storage::BlobId>),
    /// Records, confirms or resets a jump of the wall clock.
    Clock(ClockCommand),
}

impl Command {
    /// Whether the shard holds a blob by it.
    pub fn references_blob(&self) -> bool {
        match self {
            Self::Enqueue(enqueue) => enqueue.blob.is_some(),
            Self::EnqueueUnregisteredLegacy(enqueue) | Self::EnqueueUnregistered(enqueue) => {
                enqueue.blob.is_some()
            }
            Self::Entities(command) => match &**command {
                EntityCommand::Change(change) => !change.blobs.is_empty(),
                EntityCommand::Receive { messages, .. } => {
                    messages.iter().any(|message| message.blob().is_some())
                }
                _ => false,
            },
            _ => false,
        }
    }

    /// Bytes of content it carries: what a batch is sized by.
    pub fn content_bytes(&self) -> usize {
        match self {
            Self::Enqueue(enqueue) => enqueue.content.len(),
            Self::EnqueueUnregisteredLegacy(enqueue) | Self::EnqueueUnregistered(enqueue) => {
                enqueue.content.len()
            }
            Self::Acknowledge { items, .. } | Self::Retain { items, .. } => items.len() * 10,
            Self::Entities(command) => command.content_bytes(),
            Self::Register(_)
            | Self::RevokeKey { .. }
            | Self::Expire { .. }
            | Self::UseKey { .. }
            | Self::Clock(_)
            | Self::ReleaseDevice(_)
            | Self::UpdateContacts(_)
            | Self::Ban(_)
            | Self::RotateKey(_)
            | Self::Cancel { .. }
            | Self::Recovery(_)
            | Self::SetQuotas(_)
            | Self::Link(_) => 0,
            Self::SetQuotaOverrides(overrides) => overrides.0.len() * 30,
            Self::WriteOffBlobs(blobs) => blobs.len() * 18,
        }
    }
}

/// See [`Command::Register`]. The signature has been checked before.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Register {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The device.
    pub device: DeviceId,
    /// Its public key: Ed25519, or the hash of one of another kind.
    #[serde(with = "serde_bytes")]
    pub public_key: [u8; 32],
    /// Whether a valid signature came with the request; without one a known device is refused.
    pub signed: bool,
    /// The new API key's id, random.
    pub key_id: u64,
    /// The keyed BLAKE3 of the new API key's secret.
    #[serde(with = "serde_bytes")]
    pub key_hash: [u8; 32],
    /// By which rules a known device may register again.
    #[serde(default, skip_serializing_if = "RegistrationRules::is_legacy")]
    pub policy: RegistrationRules,
    /// Whether what the owner before said of senders and of being woken ends, where a signature takes the id from
    /// who proved nothing; never by the former rules: [`Feature::OwnerChangeReset`].
    ///
    /// [`Feature::OwnerChangeReset`]: heliograph_cluster_api::Feature::NewOwners
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clears_contacts: bool,
}

/// See [`Command::ReleaseDevice`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleaseDevice {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The device.
    pub device: DeviceId,
    /// The new owner's public key.
    #[serde(with = "serde_bytes")]
    pub public_key: [u8; 32],
    /// When the operator was asked, in milliseconds since the Unix epoch.
    pub requested_ms: u64,
    /// Whether what the owner before said of senders and of being woken ends: [`Feature::OwnerChangeReset`].
    ///
    /// [`Feature::OwnerChangeReset`]: heliograph_cluster_api::Feature::NewOwners
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clears_contacts: bool,
}

/// See [`Command::UpdateContacts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateContacts {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// What changes.
    pub change: ContactsChange,
    /// The API key that asked for it, which has to be the device's still: [`Feature::OwnerChangeReset`].
    ///
    /// [`Feature::OwnerChangeReset`]: heliograph_cluster_api::Feature::NewOwners
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<u64>,
}

/// A change to whom a mailbox takes messages from. Devices are named by their fingerprints as senders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContactsChange {
    /// From whom in general, and the mailbox's own device: it may always write to itself.
    #[serde(rename = "Accept")]
    SetPolicy(AcceptPolicy, u64),
    /// What it says of another device; nothing any more for `None`.
    Set(u64, Option<ContactState>),
    /// It writes to another device: approved where it takes messages from those alone, unless it said something of it
    /// before.
    #[serde(rename = "Note")]
    AutoApprove(u64),
    /// Whether its device wants to be woken when something waits.
    #[serde(rename = "Wake")]
    SetPushEnabled(bool),
}

/// See [`Command::Ban`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ban {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The device.
    pub device: DeviceId,
    /// Whether it is banned from now on.
    pub is_banned: bool,
}

/// See [`Command::RotateKey`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotateKey {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The key that it has.
    pub old_key_id: u64,
    /// The new one.
    pub key_id: u64,
    /// The keyed BLAKE3 of the new one's secret.
    #[serde(with = "serde_bytes")]
    pub key_hash: [u8; 32],
}

/// By which rules a device that is known may register again. Without a signature and by no other rule it may not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum RegistrationRules {
    /// Those of releases before first use counted.
    #[default]
    Legacy,
    /// Who proved nothing may register again as long as nobody used an API key, as who lost the answer does. After a
    /// week without that anybody may.
    FirstUse,
    /// The same for who showed an API key of the device: it may have another one.
    WithApiKey,
}

impl RegistrationRules {
    fn is_legacy(&self) -> bool {
        *self == Self::Legacy
    }
}

impl From<RegistrationRules> for u8 {
    fn from(policy: RegistrationRules) -> Self {
        policy as Self
    }
}

impl TryFrom<u8> for RegistrationRules {
    type Error = &'static str;
    fn try_from(policy: u8) -> Result<Self, Self::Error> {
        match policy {
            0 => Ok(Self::Legacy),
            1 => Ok(Self::FirstUse),
            2 => Ok(Self::WithApiKey),
            _ => Err("rules must be 0 to 2"),
        }
    }
}

/// See [`Command::Enqueue`].
#[derive(Clone, Debug, PartialEq, Deserialize)]
pub struct Enqueue {
    /// The recipient's mailbox.
    pub mailbox: MailboxKey,
    /// Who sends.
    pub sender: DeviceId,
    /// The sender's id for the message.
    pub message_id: MessageId,
    /// The priority.
    pub priority: Priority,
    /// How long it may wait, in milliseconds of shard time.
    pub ttl_ms: u64,
    /// Keyed BLAKE3 fingerprint of (recipient, message id).
    pub fingerprint: u128,
    /// Keyed BLAKE3 fingerprint of the sender.
    pub sender_fingerprint: u64,
    /// Keyed BLAKE3 fingerprint of the content.
    pub content_fingerprint: u64,
    /// The ciphertext.
    pub content: Bytes,
    /// Where it stands among what its connection sends; the default for what stands alone.
    pub order: SendOrder,
    /// The ciphertext where it is too large for a row: then `content` is what stands before it.
    #[serde(default)]
    pub blob: Option<Box<UploadedBlob>>,
    /// How much of the mailbox its sender may fill.
    #[serde(default)]
    pub origin: MessageOrigin,
    /// What its sender is told once it left.
    #[serde(default)]
    pub receipt: Option<Box<ReceiptCommand>>,
}

/// A message to the sender of another one, sent when that leaves its mailbox.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct ReceiptCommand {
    /// The shard of the sender's mailbox; `None` where both are in one.
    pub shard: Option<ShardId>,
    /// What is sent where the recipient acknowledged the message.
    pub message: Enqueue,
    /// Its content where the message expired.
    pub expired_content: Bytes,
}

/// Fields at the end that say nothing are left out: the release before knows fewer.
impl Serialize for Enqueue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_receipt = self.receipt.is_some();
        let has_origin = has_receipt || self.origin != MessageOrigin::Unspecified;
        let has_blob = has_origin || self.blob.is_some();
        let fields =
            10 + usize::from(has_blob) + usize::from(has_origin) + usize::from(has_receipt);
        let mut state = serializer.serialize_struct("Enqueue", fields)?;
        state.serialize_field("mailbox", &self.mailbox)?;
        state.serialize_field("sender", &self.sender)?;
        state.serialize_field("message_id", &self.message_id)?;
        state.serialize_field("priority", &self.priority)?;
        state.serialize_field("ttl_ms", &self.ttl_ms)?;
        state.serialize_field("fingerprint", &self.fingerprint)?;
        state.serialize_field("sender_fingerprint", &self.sender_fingerprint)?;
        state.serialize_field("content_fingerprint", &self.content_fingerprint)?;
        state.serialize_field("content", &self.content)?;
        state.serialize_field("turn", &self.order)?;
        if has_blob {
            state.serialize_field("blob", &self.blob)?;
        }
        if has_origin {
            state.serialize_field("origin", &self.origin)?;
        }
        if has_receipt {
            state.serialize_field("receipt", &self.receipt)?;
        }
        state.end()
    }
}

/// What counts for how much of a mailbox a sender may fill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum MessageOrigin {
    /// From before senders had shares: a node may apply it that knows neither them nor marks of message ids.
    #[default]
    Unspecified,
    /// A device that registered longer than a day ago.
    EstablishedDevice,
    /// A device that registered since.
    NewDevice,
    /// The recipient asked for it: a receipt. Whom it takes messages from does not matter.
    Receipt,
    /// A domain says it, in a sender's name: no share of that one keeps it back.
    Entity,
}

impl MessageOrigin {
    /// Whether what is stored counts for its sender.
    pub fn counts_toward_sender_quota(self) -> bool {
        matches!(self, Self::EstablishedDevice | Self::NewDevice)
    }
}

impl From<MessageOrigin> for u8 {
    fn from(origin: MessageOrigin) -> Self {
        origin as Self
    }
}

impl TryFrom<u8> for MessageOrigin {
    type Error = &'static str;
    fn try_from(origin: u8) -> Result<Self, Self::Error> {
        match origin {
            0 => Ok(Self::Unspecified),
            1 => Ok(Self::EstablishedDevice),
            2 => Ok(Self::NewDevice),
            3 => Ok(Self::Receipt),
            4 => Ok(Self::Entity),
            _ => Err("an origin must be 0 to 4"),
        }
    }
}

/// Keeps the order in which a connection sends to one mailbox in one priority, whatever becomes of its
/// requests on their way: a message that names the one before it is refused as long as that one has
/// not had its turn ([`super::Outcome::OutOfOrder`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SendOrder {
    /// Its number among the messages that the connection has under way; 0 where nothing follows it.
    pub number: u16,
    predecessor: Option<Predecessor>,
}

/// A message's fingerprint and its number, as bytes: every message on its way carries room for one, and
/// numbers would add as much again to have their place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Predecessor(#[serde(with = "serde_bytes")] [u8; 16], NonZeroU16);

impl SendOrder {
    /// Behind the message `after`, where the sender does not know yet what became of that: its fingerprint
    /// and its number, which is not 0.
    pub fn new(number: u16, predecessor: Option<(u128, u16)>) -> Self {
        let to_predecessor = |(fingerprint, number): (u128, u16)| {
            Some(Predecessor(fingerprint.to_be_bytes(), NonZeroU16::new(number)?))
        };
        Self { number, predecessor: predecessor.and_then(to_predecessor) }
    }

    /// The message before it.
    pub fn predecessor(&self) -> Option<(u128, u16)> {
        self.predecessor
            .map(|predecessor| (u128::from_be_bytes(predecessor.0), predecessor.1.get()))
    }
}
