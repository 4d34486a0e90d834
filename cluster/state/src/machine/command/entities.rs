//! Raft commands for entities, and their outcomes.
//!
//! Replicas only write and delete rows. No application code runs when these commands are applied.

use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetterAction, IssueKind},
    entities::{ChangeCause, CommitOutcome, EntityId, Increment, TimerUpdate, index::IndexUpdate},
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{Enqueue, LinkedCopy},
    model::{ShardId, Slot, UploadedBlob},
};

/// An entity's id together with the slot that stores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntityAddress {
    /// The entity's slot, derived from its key with the cluster's routing key.
    pub slot: Slot,
    /// The entity's kind and key.
    pub id: EntityId,
}

/// A change to a shard's entities.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum EntityCommand {
    /// Changes one entity, provided that its version still matches the version that was read.
    Change(EntityChange),
    /// Receives messages from another shard, exactly once and in sequence order.
    #[serde(rename = "Arrive")]
    Receive {
        /// The sending shard.
        from: ShardId,
        /// The sending shard's outbox epoch.
        epoch: OutboxEpoch,
        /// The sequence number of the first message.
        first_seq: u64,
        /// The messages, with consecutive sequence numbers.
        messages: Vec<RoutedMessage>,
    },
    /// Deletes outbox messages that the destination shard has received. This command is idempotent.
    #[serde(rename = "Sent")]
    TruncateOutbox {
        /// The destination shard.
        to: ShardId,
        /// The sequence number of the last message to delete.
        last_seq: u64,
    },
    /// Moves a failing message from an entity's inbox to the dead letters, which unblocks later
    /// messages.
    #[serde(rename = "SetAside")]
    DeadLetter {
        /// The entity that the message is addressed to.
        entity: EntityAddress,
        /// The message's inbox sequence number.
        seq: u64,
        /// Number of attempts since the message last entered the inbox.
        attempts: u32,
        /// The kind of failure.
        reason: IssueKind,
        /// A description of the failure for operators.
        detail: String,
    },
    /// Starts a new outbox epoch. This is needed when a shard resumes from an older state than
    /// other shards may have seen.
    #[serde(rename = "BeginEpoch")]
    StartEpoch,
    /// Retries or drops dead letters at an operator's request.
    #[serde(rename = "Resolve")]
    ResolveDeadLetters {
        /// The sequence numbers of the dead letters. Unknown numbers are ignored.
        seqs: Vec<u64>,
        /// Whether to retry or drop the messages.
        resolution: DeadLetterAction,
    },
}

/// A generation of sequence numbers for messages from one shard to another.
///
/// A new epoch starts when the sending shard resumes from an older state, because it then reuses
/// sequence numbers for different messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEpoch {
    /// The epoch number, which increases with each new epoch.
    pub number: u64,
    /// The last sequence number of the previous epoch, according to the sending shard's state.
    pub previous_last_seq: u64,
}

/// Arguments of [`EntityCommand::Change`]. The fields correspond to those of
/// [`heliograph_cluster_api::entities::ChangeSet`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntityChange {
    /// The entity to change.
    pub entity: EntityAddress,
    /// The request or inbox message that caused the change.
    pub cause: ChangeCause,
    /// The response to store for duplicate requests. With `None`, the command only checks for
    /// duplicates and conflicts and writes nothing.
    pub response: Option<Bytes>,
    /// The entity version that the change is based on, or `None` to skip the version check.
    pub read_version: Option<u64>,
    /// Rows to write. A value of `None` deletes the row.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Increments to apply to counter rows.
    pub increments: Vec<Increment>,
    /// Timers to set or cancel.
    pub timers: Vec<TimerUpdate>,
    /// Messages to send, each with its destination shard (`None` for this shard).
    pub messages: Vec<(Option<ShardId>, RoutedMessage)>,
    /// Blobs to attach, each with the key of the row that will own it.
    pub blobs: Vec<(Bytes, UploadedBlob)>,
    /// The address of this shard's index for the entity's kind, and the update to apply to it.
    pub index: Option<Box<(EntityAddress, IndexUpdate)>>,
}

/// A message routed to an entity or mailbox, in this shard or another shard.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RoutedMessage {
    /// A message for an entity's inbox.
    Entity {
        /// The destination entity.
        to: EntityAddress,
        /// The sending entity.
        from: EntityId,
        /// The encoded message body.
        body: Bytes,
    },
    /// A message for a device's mailbox.
    Mailbox(Enqueue),
    /// A copy of a message for a linked device's mailbox.
    #[serde(rename = "Copy")]
    LinkedCopy(Box<LinkedCopy>),
}

/// The result of applying an [`EntityCommand`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntityOutcome {
    /// The result of [`EntityCommand::Change`].
    Change(CommitOutcome),
    /// The result of [`EntityCommand::Receive`], which acknowledges the messages received so far.
    #[serde(rename = "Arrived")]
    Received {
        /// The last sequence number received from the sending shard.
        last_seq: u64,
    },
    /// The messages were ignored because this shard has already seen a later epoch from the sending
    /// shard.
    #[serde(rename = "EpochOver")]
    StaleEpoch,
    /// The command was applied and has no result value.
    Done,
    /// The result of [`EntityCommand::ResolveDeadLetters`].
    Resolved {
        /// Number of dead letters that were retried or dropped.
        count: u32,
    },
}

impl EntityCommand {
    /// Returns the approximate payload size in bytes.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Self::Change(change) => change.content_bytes(),
            Self::Receive { messages, .. } => {
                messages.iter().map(RoutedMessage::content_bytes).sum()
            }
            Self::TruncateOutbox { .. } | Self::StartEpoch => 0,
            Self::DeadLetter { detail, .. } => detail.len(),
            Self::ResolveDeadLetters { seqs, .. } => seqs.len() * 9,
        }
    }

    /// Returns `true` if the command may add data to the shard.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Change(change) => !matches!(change.cause, ChangeCause::Message(_)),
            Self::Receive { .. } => true,
            Self::TruncateOutbox { .. }
            | Self::DeadLetter { .. }
            | Self::StartEpoch
            | Self::ResolveDeadLetters { .. } => false,
        }
    }
}

impl EntityChange {
    /// Returns the keys and feed payloads that the change writes to the index.
    pub(crate) fn index_payloads(&self) -> impl Iterator<Item = &Bytes> {
        let indexing = self.index.iter().map(|index| &index.1);
        indexing
            .flat_map(|index| index.keys.iter().map(|(key, _)| key).chain(index.feed_payloads()))
    }

    fn content_bytes(&self) -> usize {
        let bytes = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        let rows = self.rows.iter().map(|(key, value)| key.len() + bytes(value));
        let timers = self.timers.iter().map(|timer| {
            timer.name.len() + timer.schedule.as_ref().map_or(0, |(_, message)| message.len())
        });
        let increments = self.increments.iter().map(|increment| increment.key.len() + 24);
        let messages = self.messages.iter().map(|(_, message)| message.content_bytes());
        let messages = messages.chain(self.blobs.iter().map(|(key, _)| key.len() + 128));
        let rows = rows.chain(self.index_payloads().map(Bytes::len));
        bytes(&self.response) + rows.chain(timers).chain(increments).chain(messages).sum::<usize>()
    }
}

impl RoutedMessage {
    /// Returns the approximate payload size in bytes.
    pub(crate) fn content_bytes(&self) -> usize {
        /// Approximate size of a routed message's addresses and numeric fields, in bytes.
        const OVERHEAD_BYTES: usize = 64;
        OVERHEAD_BYTES
            + match self {
                Self::Entity { body, .. } => body.len(),
                Self::Mailbox(enqueue) => enqueue.content.len(),
                Self::LinkedCopy(copy) => copy.message.content.len(),
            }
    }
}
