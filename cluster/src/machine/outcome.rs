//! What applying a command answers, and what it tells the leader's actors. Outcomes travel between nodes: new variants go at
//! the end.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{EntityOutcome, EntityPlace};
use crate::model::{MailboxKey, Message, Priority};

/// What applying a [`super::Command`] answers to whoever proposed it.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[non_exhaustive]
pub enum Outcome {
    /// The device stands and has the new API key.
    Registered,
    /// The device id belongs to another public key, or the request for a known device was not
    /// signed.
    DeviceTaken,
    /// So many keys were forgotten.
    KeysRevoked {
        /// Their ids.
        key_ids: Vec<u64>,
    },
    /// The message is stored.
    Enqueued {
        /// Its number.
        seq: u64,
        /// The date of acceptance, in milliseconds since the Unix epoch.
        accepted_ms: u64,
        /// Whether this very message was accepted before.
        duplicate: bool,
    },
    /// The same (sender, recipient, message id) came with another content.
    Conflict,
    /// The mailbox is at its limit of messages or bytes.
    MailboxFull,
    /// So many pending messages were forgotten.
    Acknowledged {
        /// How many; those already gone do not count.
        count: u32,
    },
    /// So many messages expired.
    Expired {
        /// How many.
        count: u32,
        /// Whether more are due.
        more: bool,
    },
    /// The content exceeds [`crate::model::ROW_CONTENT_BYTES_MAX`]. Whoever proposes checks before;
    /// this keeps a faulty proposal from stopping the shard.
    TooLarge,
    /// Another device of the slot has an API key with this id: propose again with another one.
    KeyIdTaken,
    /// The message that goes before this one has not had its turn: see [`super::Turn`]. Nothing was done.
    OutOfTurn,
    /// To [`super::Command::Entities`].
    Entities(EntityOutcome),
    /// The blob cannot be held: see [`crate::model::Uploaded`]. Nothing was done; write it anew.
    NotUploaded,
    /// The recipient takes no messages from this sender.
    NotAccepted,
    /// The contacts are as they were asked to be.
    ContactsChanged,
    /// The mailbox names as many others as it may. Nothing was done.
    ContactsFull,
    /// An operator has banned the device.
    Banned,
    /// To [`super::Command::Cancel`]: whether the message was still there.
    Cancelled(bool),
    /// The device has this recovery code.
    RecoverySet,
    /// The recovery code is none of the device's, or does not count any more. Nothing was done.
    RecoveryInvalid,
    /// Too many recovery codes were set by signatures. Nothing was done.
    RecoveryFull,
    /// A phone took the device over, and has the API key.
    Recovered {
        /// The API keys that ended.
        key_ids: Vec<u64>,
    },
    /// The shard goes by the bounds.
    Bounded,
    /// As much of the sender waits as may, everywhere together. Leaders say it, before anything is proposed.
    SenderFull,
    /// The disks fill up, and the sender is new, or the message large. The same.
    NoRoom,
    /// The device's side of the link is as it was asked to be.
    Linked,
    /// The device is linked with as many others as it may be. Nothing was done.
    LinksFull,
    /// The number of blobs that [`super::Command::WriteOffBlobs`] wrote off.
    BlobsWrittenOff(u32),
    /// To [`super::Command::Clock`]: whether the shard's confirmed date changed.
    ClockAdjusted(bool),
}

/// What the leader's actors have to know of a change.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// A message arrived in a mailbox.
    Arrived {
        /// Which mailbox.
        mailbox: MailboxKey,
        /// The message.
        message: Arc<Message>,
        /// Whether its recipient wants to be woken for it.
        wakes: bool,
    },
    /// Messages left a mailbox.
    Removed {
        /// Which mailbox.
        mailbox: MailboxKey,
        /// Which messages.
        items: Vec<(Priority, u64)>,
        /// Why.
        reason: Removal,
    },
    /// API keys were revoked.
    KeysRevoked {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Their ids.
        key_ids: Vec<u64>,
    },
    /// Messages of entities wait: to be received here, or to be sent to another shard.
    Posted,
    /// Rows of an entity changed.
    EntityChanged {
        /// Which one.
        entity: EntityPlace,
    },
}

/// Why a message left its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum Removal {
    /// The recipient has it.
    Acknowledged,
    /// Its time ran out; its number reaches the recipient as `skipped`.
    Expired,
    /// The sender took it back; its number reaches the recipient as `skipped`.
    Cancelled,
}

impl Removal {
    /// The word clients see in a `skipped` frame; `None` where no client is told.
    pub fn reason(self) -> Option<&'static str> {
        match self {
            Self::Acknowledged => None,
            Self::Expired => Some("expired"),
            Self::Cancelled => Some("cancelled"),
        }
    }
}

impl From<Removal> for u8 {
    fn from(reason: Removal) -> Self {
        match reason {
            Removal::Acknowledged => 1,
            Removal::Expired => 2,
            Removal::Cancelled => 3,
        }
    }
}

impl TryFrom<u8> for Removal {
    type Error = &'static str;
    fn try_from(reason: u8) -> Result<Self, Self::Error> {
        match reason {
            1 => Ok(Self::Acknowledged),
            2 => Ok(Self::Expired),
            3 => Ok(Self::Cancelled),
            _ => Err("reason must be 1 to 3"),
        }
    }
}
