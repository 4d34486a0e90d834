//! What applying a command answers, and what it tells the leader's actors. Outcomes travel between nodes: new variants go at
//! the end.

use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::{
    machine::{EntityAddress, EntityOutcome},
    model::{MailboxKey, Message, Priority},
};

/// What applying a [`crate::machine::Command`] answers to whoever proposed it.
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
        has_more: bool,
    },
    /// The content exceeds [`crate::model::MAX_INLINE_CONTENT_BYTES`]. Whoever proposes checks before;
    /// this keeps a faulty proposal from stopping the shard.
    TooLarge,
    /// Another device of the slot has an API key with this id: propose again with another one.
    KeyIdTaken,
    /// The message that goes before this one has not had its turn: see [`crate::machine::Turn`]. Nothing was done.
    #[serde(rename = "OutOfTurn")]
    OutOfOrder,
    /// To [`crate::machine::Command::Entities`].
    Entities(EntityOutcome),
    /// The blob cannot be held: see [`crate::model::Uploaded`]. Nothing was done; write it anew.
    NotUploaded,
    /// The recipient takes no messages from this sender.
    #[serde(rename = "NotAccepted")]
    SenderNotAccepted,
    /// The contacts are as they were asked to be.
    ContactsChanged,
    /// The mailbox names as many others as it may. Nothing was done.
    #[serde(rename = "ContactsFull")]
    TooManyContacts,
    /// An operator has banned the device.
    Banned,
    /// To [`crate::machine::Command::Cancel`]: whether the message was still there.
    Cancelled(bool),
    /// The device has this recovery code.
    RecoverySet,
    /// The recovery code is none of the device's, or does not count any more. Nothing was done.
    RecoveryInvalid,
    /// Too many recovery codes were set by signatures. Nothing was done.
    #[serde(rename = "RecoveryFull")]
    TooManyRecoveryCodes,
    /// A phone took the device over, and has the API key.
    Recovered {
        /// The API keys that ended.
        key_ids: Vec<u64>,
    },
    /// The shard goes by the bounds.
    #[serde(rename = "Bounded")]
    QuotasSet,
    /// As much of the sender waits as may, everywhere together. Leaders say it, before anything is proposed.
    #[serde(rename = "SenderFull")]
    SenderQuotaExceeded,
    /// The disks fill up, and the sender is new, or the message large. The same.
    #[serde(rename = "NoRoom")]
    InsufficientStorage,
    /// The device's side of the link is as it was asked to be.
    #[serde(rename = "Linked")]
    LinkUpdated,
    /// The device is linked with as many others as it may be. Nothing was done.
    #[serde(rename = "LinksFull")]
    TooManyLinks,
    /// The number of blobs that [`crate::machine::Command::WriteOffBlobs`] wrote off.
    BlobsWrittenOff(u32),
    /// To [`crate::machine::Command::Clock`]: whether the shard's confirmed date changed.
    ClockAdjusted(bool),
}

/// What the leader's actors have to know of a change.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub enum Effect {
    /// A message arrived in a mailbox.
    Enqueued {
        /// Which mailbox.
        mailbox: MailboxKey,
        /// The message.
        message: Arc<Message>,
        /// Whether its recipient wants to be woken for it.
        push_enabled: bool,
    },
    /// Messages left a mailbox.
    Removed {
        /// Which mailbox.
        mailbox: MailboxKey,
        /// Which messages.
        items: Vec<(Priority, u64)>,
        /// Why.
        reason: RemovalReason,
    },
    /// API keys were revoked.
    KeysRevoked {
        /// The device's mailbox.
        mailbox: MailboxKey,
        /// Their ids.
        key_ids: Vec<u64>,
    },
    /// Messages of entities wait: to be received here, or to be sent to another shard.
    EntityMessagesPending,
    /// Rows of an entity changed.
    EntityChanged {
        /// Which one.
        entity: EntityAddress,
    },
}

/// Why a message left its mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(into = "u8", try_from = "u8")]
pub enum RemovalReason {
    /// The recipient has it.
    Acknowledged,
    /// Its time ran out; its number reaches the recipient as `skipped`.
    Expired,
    /// The sender took it back; its number reaches the recipient as `skipped`.
    Cancelled,
}

impl RemovalReason {
    /// The word clients see in a `skipped` frame; `None` where no client is told.
    pub fn skip_reason(self) -> Option<&'static str> {
        match self {
            Self::Acknowledged => None,
            Self::Expired => Some("expired"),
            Self::Cancelled => Some("cancelled"),
        }
    }
}

impl From<RemovalReason> for u8 {
    fn from(reason: RemovalReason) -> Self {
        match reason {
            RemovalReason::Acknowledged => 1,
            RemovalReason::Expired => 2,
            RemovalReason::Cancelled => 3,
        }
    }
}

impl TryFrom<u8> for RemovalReason {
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
