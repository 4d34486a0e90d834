//! Raft commands that change entities, and their outcomes. An entity is a named set of rows that
//! change together, such as an account.
//!
//! When replicas apply these commands, they only write and delete rows. They run no application
//! code.

use std::collections::BTreeMap;

use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetterAction, IssueKind},
    entities::{
        ChangeCause, CommitOutcome, EntityId, IdempotencyKey, Increment, TimerUpdate,
        index::IndexUpdate,
    },
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{Enqueue, OutboxFork, Payer, ReceiveScope},
    model::{ShardId, Slot, UploadedBlob},
};

/// The location of an entity (a named set of rows, such as an account): its id, and the slot (a
/// partition of the key space) that stores it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntityAddress {
    /// The partition of the key space that stores the entity. It is computed by hashing the
    /// entity's key with the cluster's routing key.
    pub slot: Slot,
    /// The entity's kind and key.
    pub id: EntityId,
}

/// A change to a shard's entities.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "`Command` boxes the whole value")]
pub enum EntityCommand {
    /// Changes one entity (a named set of rows), provided that the entity still has the version
    /// that the proposer read.
    Change(EntityChange),
    /// Receives messages from another shard, exactly once and in sequence order.
    Receive {
        /// The sending shard.
        from: ShardId,
        /// The generation of the sending shard's sequence numbers. It changes when that shard
        /// resumes from an older state.
        epoch: OutboxEpoch,
        /// The sequence number of the first message.
        first_seq: u64,
        /// The messages, with consecutive sequence numbers.
        messages: Vec<RoutedMessage>,
        /// The fields that matter only after a split.
        #[serde(default, skip_serializing_if = "ReceiveScope::is_default")]
        scope: ReceiveScope,
    },
    /// Deletes outbox messages that the destination shard has received. This command is idempotent.
    TruncateOutbox {
        /// The destination shard.
        to: ShardId,
        /// The sequence number of the last message to delete from the outbox.
        last_seq: u64,
    },
    /// Moves a failing message from an entity's inbox to the dead letters, which unblocks later
    /// messages.
    DeadLetter {
        /// The entity that the message is addressed to.
        entity: EntityAddress,
        /// The message's inbox sequence number.
        seq: u64,
        /// Number of attempts to process the message since it was last put into the entity's inbox.
        attempts: u32,
        /// The category of the error that prevented the message from being processed.
        reason: IssueKind,
        /// A description of the failure for operators.
        detail: String,
    },
    /// Starts a new generation (epoch) of sequence numbers for messages to other shards. This is
    /// needed when a shard resumes from an older state, because other shards may already have seen
    /// the numbers that it will assign next.
    StartOutboxEpoch,
    /// Retries or drops dead letters at an operator's request.
    ResolveDeadLetters {
        /// The sequence numbers of the dead letters. Unknown numbers are ignored.
        seqs: Vec<u64>,
        /// Whether to retry or drop the messages.
        resolution: DeadLetterAction,
    },
    /// Starts a separate outbox for the child of a destination shard. The command has no effect if
    /// that outbox exists, or if the parent's outbox is too long to copy.
    ForkOutbox(OutboxFork),
    /// Starts a new [`Epoch`](heliograph_cluster_api::entities::Epoch) in a shard that may have
    /// lost changes. This includes [`EntityCommand::StartOutboxEpoch`].
    StartEpoch {
        /// The proposer's wall clock time, in milliseconds since 1970. The shard's own clock is
        /// unsuitable, because it went back together with the rest of the shard's state.
        wall_ms: u64,
    },
}

/// A generation (epoch) of the sequence numbers that one shard assigns to its messages for another
/// shard.
///
/// A new epoch starts when the sending shard resumes from an older state, such as a backup. The
/// shard then reuses sequence numbers for different messages, and the epoch lets the receiving
/// shard detect that.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEpoch {
    /// A counter that increases each time the sending shard starts a new generation of sequence
    /// numbers.
    pub number: u64,
    /// The last sequence number that the sending shard had assigned before the current epoch
    /// (generation of sequence numbers) began. The value comes from the older state, such as a
    /// backup, from which the shard resumed.
    pub previous_last_seq: u64,
}

/// Arguments of [`EntityCommand::Change`]. The fields correspond to those of
/// [`heliograph_cluster_api::entities::ChangeSet`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntityChange {
    /// The entity to change.
    pub entity: EntityAddress,
    /// What caused this change to the entity: a request, or a message from the entity's inbox.
    pub cause: ChangeCause,
    /// The response to store for duplicate requests. With `None`, the command only checks for
    /// duplicates and conflicts and writes nothing.
    pub response: Option<Bytes>,
    /// The entity version that the change is based on, or `None` to skip the version check.
    pub read_version: Option<u64>,
    /// Rows to write. A value of `None` deletes the row.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// Amounts to add to those rows of the entity that hold counters.
    pub increments: Vec<Increment>,
    /// Timers to set or cancel.
    pub timers: Vec<TimerUpdate>,
    /// Messages to send, each with the shard that held its recipient before any split. The shard is
    /// `None` if it also held the sender.
    pub messages: Vec<(Option<ShardId>, RoutedMessage)>,
    /// Uploaded blobs (data too large for the Raft log) to attach to the entity. Each comes with
    /// the key of the row that will reference it.
    pub blobs: Vec<(Bytes, UploadedBlob)>,
    /// The address of a secondary index, and the update to apply to that index. A shard has one
    /// such index for each kind of entity, at the address that the index had before any split.
    pub index: Option<Box<(EntityAddress, IndexUpdate)>>,
    /// The owner to which the writes are charged. With `None`, overwritten rows keep their owners.
    pub payer: Option<Payer>,
    /// The rows that are charged to another owner than `payer`, by key.
    pub row_payers: BTreeMap<Bytes, Payer>,
    /// Idempotency keys to delete before they expire.
    pub forgotten_requests: Vec<IdempotencyKey>,
    /// Whether the change is accepted even if its owners have exceeded their quotas.
    pub ignores_quota: bool,
}

/// A message that a shard forwards internally, to a device's mailbox or to an entity (a replicated
/// application object). The destination may be in the same shard or in another shard.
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
}

/// The result of applying an [`EntityCommand`], which changes replicated application objects
/// (entities).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntityOutcome {
    /// The result of [`EntityCommand::Change`].
    Change(CommitOutcome),
    /// The result of [`EntityCommand::Receive`]. It tells the sending shard up to which sequence
    /// number its messages have arrived.
    Received {
        /// The sequence number of the last message that this shard has received from the sending
        /// shard.
        last_seq: u64,
    },
    /// The messages were ignored because they have outdated sequence numbers. This shard has
    /// already seen a later generation (epoch) of sequence numbers from the sending shard.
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
    /// Returns the slot of the entity that the command changes, if it changes only one.
    pub(crate) fn slot(&self) -> Option<Slot> {
        match self {
            Self::Change(EntityChange { entity, .. }) | Self::DeadLetter { entity, .. } => {
                Some(entity.slot)
            }
            Self::Receive { .. }
            | Self::TruncateOutbox { .. }
            | Self::StartOutboxEpoch
            | Self::StartEpoch { .. }
            | Self::ResolveDeadLetters { .. }
            | Self::ForkOutbox(_) => None,
        }
    }

    /// Returns the approximate payload size in bytes.
    pub(crate) fn content_bytes(&self) -> usize {
        match self {
            Self::Change(change) => change.content_bytes(),
            Self::Receive { messages, .. } => {
                messages.iter().map(RoutedMessage::content_bytes).sum()
            }
            Self::TruncateOutbox { .. }
            | Self::StartOutboxEpoch
            | Self::StartEpoch { .. }
            | Self::ForkOutbox(_) => 0,
            Self::DeadLetter { detail, .. } => detail.len(),
            Self::ResolveDeadLetters { seqs, .. } => seqs.len() * 9,
        }
    }

    /// Returns `true` if a node with a full disk must reject the command. Messages between entities
    /// always pass, because they are already stored, and because deletions queue behind them.
    pub fn adds_data(&self) -> bool {
        match self {
            Self::Change(change) => change.adds_data(),
            Self::Receive { .. }
            | Self::TruncateOutbox { .. }
            | Self::DeadLetter { .. }
            | Self::StartOutboxEpoch
            | Self::StartEpoch { .. }
            | Self::ForkOutbox(_)
            | Self::ResolveDeadLetters { .. } => false,
        }
    }
}

impl EntityChange {
    /// Sets how the rows and notices of one of the change's owners are paid for.
    pub fn set_payer(&mut self, payer: Payer) {
        let notices = self.messages.iter_mut().filter_map(|(_, message)| match message {
            RoutedMessage::Mailbox(notice) => notice.payer.as_mut(),
            RoutedMessage::Entity { .. } => None,
        });
        let payers = self.row_payers.values_mut().chain(&mut self.payer).chain(notices);
        payers.filter(|old| old.owner == payer.owner).for_each(|old| *old = payer);
    }

    fn adds_data(&self) -> bool {
        /// A deletion may also write this much, such as a tombstone or the row of its parent.
        const MAX_DELETION_BYTES: usize = 2048;
        let written: usize = self.rows.iter().flat_map(|(_, value)| value).map(Bytes::len).sum();
        let is_deletion =
            written <= MAX_DELETION_BYTES && self.rows.iter().any(|(_, value)| value.is_none());
        // A change without a payer comes from an operator or from the cluster itself.
        let has_payer = self.payer.is_some() || !self.row_payers.is_empty();
        let adds_rows = has_payer && self.response.is_some() && !is_deletion;
        !matches!(self.cause, ChangeCause::Message(_)) && (adds_rows || !self.blobs.is_empty())
    }

    /// Returns the data that this change writes to the secondary index: first the index keys, then
    /// the payloads for the index's event log (feed).
    pub(crate) fn index_payloads(&self) -> impl Iterator<Item = &Bytes> {
        let indexing = self.index.iter().map(|index| &index.1);
        indexing.flat_map(|index| index.keys.iter().map(|(key, _)| key).chain(&index.feed_payloads))
    }

    /// Returns the approximate payload size in bytes.
    pub fn content_bytes(&self) -> usize {
        let bytes = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        let rows = self.rows.iter().map(|(key, value)| key.len() + bytes(value));
        let timers = self.timers.iter().map(|timer| {
            timer.name.len() + timer.schedule.as_ref().map_or(0, |(_, message)| message.len())
        });
        let increments = self.increments.iter().map(|increment| increment.key.len() + 24);
        let messages = self.messages.iter().map(|(_, message)| message.content_bytes());
        let messages = messages.chain(self.blobs.iter().map(|(key, _)| key.len() + 128));
        let rows = rows.chain(self.row_payers.keys().map(|key| key.len() + 32));
        let rows = rows.chain(self.index_payloads().map(Bytes::len));
        bytes(&self.response) + rows.chain(timers).chain(increments).chain(messages).sum::<usize>()
    }
}

impl RoutedMessage {
    /// Returns the slot of the message's recipient.
    pub fn slot(&self) -> Slot {
        match self {
            Self::Entity { to, .. } => to.slot,
            Self::Mailbox(enqueue) => enqueue.mailbox.slot(),
        }
    }

    /// Returns the approximate payload size in bytes.
    pub(crate) fn content_bytes(&self) -> usize {
        /// Approximate size of a routed message's addresses and numeric fields, in bytes.
        const OVERHEAD_BYTES: usize = 64;
        OVERHEAD_BYTES
            + match self {
                Self::Entity { body, .. } => body.len(),
                Self::Mailbox(enqueue) => enqueue.content.len(),
            }
    }
}
