//! What a shard's log says.
//!
//! Commands travel in batches ([`CommandBatch`]), one batch a Raft entry. They are encoded as
//! positional MessagePack behind a version byte; new variants go at the end.

use std::num::NonZeroU16;

use bytes::Bytes;
use heliograph_contracts::{Accepts, ContactState};
use serde::{Deserialize, Serialize, Serializer, ser::SerializeStruct as _};

use super::{Bounds, ClockCommand, EntityCommand, LinkCommand, RecoveryCommand, Rooms};
use crate::model::{DeviceId, MailboxKey, MessageId, Priority, ShardId, Uploaded};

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
    Release(Release),
    /// Stores a message for an id that nobody seems to have registered: there is little room while that is so, and it
    /// waits for a day. Boxed: two of this size make all commands larger.
    EnqueueForNobody(Box<Enqueue>),
    /// Changes whom a mailbox takes messages from. Boxed as well.
    Contacts(Box<Contacts>),
    /// An operator bans a device, or no longer. All its API keys end.
    Ban(Box<Ban>),
    /// A device gets another API key for one of its own, which ends once the new one is used.
    Rotate(Box<Rotate>),
    /// Its sender takes a message back (idempotent).
    Cancel {
        /// The recipient's mailbox.
        mailbox: MailboxKey,
        /// Which message.
        place: (Priority, u64),
    },
    /// A device gets a recovery code, or a phone takes one over by it.
    Recovery(Box<RecoveryCommand>),
    /// Operators want more, or less, to wait in mailboxes from now on.
    Bound(Box<Bounds>),
    /// The same for single mailboxes: all that have a size of their own.
    Rooms(Box<Rooms>),
    /// A device gets a side of a link, or loses it.
    Link(Box<LinkCommand>),
    /// Like [`Command::EnqueueForNobody`], but each sender may fill only its share of the mailbox.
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
    pub fn holds_blob(&self) -> bool {
        match self {
            Self::Enqueue(enqueue) => enqueue.blob.is_some(),
            Self::EnqueueForNobody(enqueue) | Self::EnqueueUnregistered(enqueue) => {
                enqueue.blob.is_some()
            }
            Self::Entities(command) => match &**command {
                EntityCommand::Change(change) => !change.blobs.is_empty(),
                EntityCommand::Arrive { parcels, .. } => {
                    parcels.iter().any(|parcel| parcel.blob().is_some())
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
            Self::EnqueueForNobody(enqueue) | Self::EnqueueUnregistered(enqueue) => {
                enqueue.content.len()
            }
            Self::Acknowledge { items, .. } | Self::Retain { items, .. } => items.len() * 10,
            Self::Entities(command) => command.content_bytes(),
            Self::Register(_)
            | Self::RevokeKey { .. }
            | Self::Expire { .. }
            | Self::UseKey { .. }
            | Self::Clock(_)
            | Self::Release(_)
            | Self::Contacts(_)
            | Self::Ban(_)
            | Self::Rotate(_)
            | Self::Cancel { .. }
            | Self::Recovery(_)
            | Self::Bound(_)
            | Self::Link(_) => 0,
            Self::Rooms(rooms) => rooms.0.len() * 30,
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
    #[serde(default, skip_serializing_if = "Rules::are_former")]
    pub rules: Rules,
    /// Whether what the owner before said of senders and of being woken ends, where a signature takes the id from
    /// who proved nothing; never by the former rules: [`Feature::NewOwners`].
    ///
    /// [`Feature::NewOwners`]: heliograph_contracts::Feature::NewOwners
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clears: bool,
}

/// See [`Command::Release`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Release {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The device.
    pub device: DeviceId,
    /// The new owner's public key.
    #[serde(with = "serde_bytes")]
    pub public_key: [u8; 32],
    /// When the operator was asked, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Whether what the owner before said of senders and of being woken ends: [`Feature::NewOwners`].
    ///
    /// [`Feature::NewOwners`]: heliograph_contracts::Feature::NewOwners
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub clears: bool,
}

/// See [`Command::Contacts`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contacts {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// What changes.
    pub change: ContactsChange,
    /// The API key that asked for it, which has to be the device's still: [`Feature::NewOwners`].
    ///
    /// [`Feature::NewOwners`]: heliograph_contracts::Feature::NewOwners
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub key_id: Option<u64>,
}

/// A change to whom a mailbox takes messages from. Devices are named by their fingerprints as senders.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum ContactsChange {
    /// From whom in general, and the mailbox's own device: it may always write to itself.
    Accept(Accepts, u64),
    /// What it says of another device; nothing any more for `None`.
    Set(u64, Option<ContactState>),
    /// It writes to another device: approved where it takes messages from those alone, unless it said something of it
    /// before.
    Note(u64),
    /// Whether its device wants to be woken when something waits.
    Wake(bool),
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

/// See [`Command::Rotate`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rotate {
    /// The device's mailbox.
    pub mailbox: MailboxKey,
    /// The key that it has.
    pub before: u64,
    /// The new one.
    pub key_id: u64,
    /// The keyed BLAKE3 of the new one's secret.
    #[serde(with = "serde_bytes")]
    pub key_hash: [u8; 32],
}

/// By which rules a device that is known may register again. Without a signature and by no other rule it may not.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum Rules {
    /// Those of releases before first use counted.
    #[default]
    Former,
    /// Who proved nothing may register again as long as nobody used an API key, as who lost the answer does. After a
    /// week without that anybody may.
    FirstUse,
    /// The same for who showed an API key of the device: it may have another one.
    WithKey,
}

impl Rules {
    fn are_former(&self) -> bool {
        *self == Self::Former
    }
}

impl From<Rules> for u8 {
    fn from(rules: Rules) -> Self {
        rules as Self
    }
}

impl TryFrom<u8> for Rules {
    type Error = &'static str;
    fn try_from(rules: u8) -> Result<Self, Self::Error> {
        match rules {
            0 => Ok(Self::Former),
            1 => Ok(Self::FirstUse),
            2 => Ok(Self::WithKey),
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
    pub turn: Turn,
    /// The ciphertext where it is too large for a row: then `content` is what stands before it.
    #[serde(default)]
    pub blob: Option<Box<Uploaded>>,
    /// How much of the mailbox its sender may fill.
    #[serde(default)]
    pub origin: Origin,
    /// What its sender is told once it left.
    #[serde(default)]
    pub receipt: Option<Box<Receipt>>,
}

/// A message to the sender of another one, sent when that leaves its mailbox.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Receipt {
    /// The shard of the sender's mailbox; `None` where both are in one.
    pub to: Option<ShardId>,
    /// What is sent where the recipient acknowledged the message.
    pub letter: Enqueue,
    /// Its content where the message expired.
    pub expired: Bytes,
}

/// Fields at the end that say nothing are left out: the release before knows fewer.
impl Serialize for Enqueue {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let has_receipt = self.receipt.is_some();
        let has_origin = has_receipt || self.origin != Origin::Untold;
        let has_blob = has_origin || self.blob.is_some();
        let fields =
            10 + usize::from(has_blob) + usize::from(has_origin) + usize::from(has_receipt);
        let mut out = serializer.serialize_struct("Enqueue", fields)?;
        out.serialize_field("mailbox", &self.mailbox)?;
        out.serialize_field("sender", &self.sender)?;
        out.serialize_field("message_id", &self.message_id)?;
        out.serialize_field("priority", &self.priority)?;
        out.serialize_field("ttl_ms", &self.ttl_ms)?;
        out.serialize_field("fingerprint", &self.fingerprint)?;
        out.serialize_field("sender_fingerprint", &self.sender_fingerprint)?;
        out.serialize_field("content_fingerprint", &self.content_fingerprint)?;
        out.serialize_field("content", &self.content)?;
        out.serialize_field("turn", &self.turn)?;
        if has_blob {
            out.serialize_field("blob", &self.blob)?;
        }
        if has_origin {
            out.serialize_field("origin", &self.origin)?;
        }
        if has_receipt {
            out.serialize_field("receipt", &self.receipt)?;
        }
        out.end()
    }
}

/// What counts for how much of a mailbox a sender may fill.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum Origin {
    /// From before senders had shares: a node may apply it that knows neither them nor marks of message ids.
    #[default]
    Untold,
    /// A device that registered longer than a day ago.
    Settled,
    /// A device that registered since.
    Newcomer,
    /// The recipient asked for it: a receipt. Whom it takes messages from does not matter.
    Asked,
    /// A domain says it, in a sender's name: no share of that one keeps it back.
    Domain,
}

impl Origin {
    /// Whether what is stored counts for its sender.
    pub fn is_counted(self) -> bool {
        matches!(self, Self::Settled | Self::Newcomer)
    }
}

impl From<Origin> for u8 {
    fn from(origin: Origin) -> Self {
        origin as Self
    }
}

impl TryFrom<u8> for Origin {
    type Error = &'static str;
    fn try_from(origin: u8) -> Result<Self, Self::Error> {
        match origin {
            0 => Ok(Self::Untold),
            1 => Ok(Self::Settled),
            2 => Ok(Self::Newcomer),
            3 => Ok(Self::Asked),
            4 => Ok(Self::Domain),
            _ => Err("an origin must be 0 to 4"),
        }
    }
}

/// Keeps the order in which a connection sends to one mailbox in one priority, whatever becomes of its
/// requests on their way: a message that names the one before it is refused as long as that one has
/// not had its turn ([`super::Outcome::OutOfTurn`]).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Turn {
    /// Its number among the messages that the connection has under way; 0 where nothing follows it.
    pub number: u16,
    after: Option<Before>,
}

/// A message's fingerprint and its number, as bytes: every message on its way carries room for one, and
/// numbers would add as much again to have their place.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Before(#[serde(with = "serde_bytes")] [u8; 16], NonZeroU16);

impl Turn {
    /// Behind the message `after`, where the sender does not know yet what became of that: its fingerprint
    /// and its number, which is not 0.
    pub fn new(number: u16, after: Option<(u128, u16)>) -> Self {
        let before = |(fingerprint, number): (u128, u16)| {
            Some(Before(fingerprint.to_be_bytes(), NonZeroU16::new(number)?))
        };
        Self { number, after: after.and_then(before) }
    }

    /// The message before it.
    pub fn after(&self) -> Option<(u128, u16)> {
        self.after.map(|before| (u128::from_be_bytes(before.0), before.1.get()))
    }
}
