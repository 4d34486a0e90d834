//! What the log says of entities. Replicas only put and delete rows: no domain's code runs here.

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

/// An entity and where it lives.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntityAddress {
    /// Follows from the key, under the cluster's routing key.
    pub slot: Slot,
    /// The entity.
    pub id: EntityId,
}

/// A change to a shard's entities.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum EntityCommand {
    /// Changes one entity, if it still is as it was read.
    Change(EntityChange),
    /// Takes in messages from another shard, in the order of their numbers: each once.
    #[serde(rename = "Arrive")]
    Receive {
        /// From which shard.
        from: ShardId,
        /// Its epoch.
        epoch: OutboxEpoch,
        /// The number of the first one.
        first_seq: u64,
        /// The messages.
        messages: Vec<RoutedMessage>,
    },
    /// Forgets messages that another shard has taken in (idempotent).
    #[serde(rename = "Sent")]
    TruncateOutbox {
        /// Which shard.
        to: ShardId,
        /// The number of the last one.
        last_seq: u64,
    },
    /// Takes a message that its entity cannot take out of the way of those behind it.
    #[serde(rename = "SetAside")]
    DeadLetter {
        /// Whose message.
        entity: EntityAddress,
        /// Its number.
        seq: u64,
        /// How often it was tried since it last began to wait.
        attempts: u32,
        /// What kind of trouble it is.
        reason: IssueKind,
        /// Why, in words for an operator.
        detail: String,
    },
    /// The shard goes on from a state that may be older than what others have seen of it: its messages get
    /// numbers of a new epoch.
    #[serde(rename = "BeginEpoch")]
    StartEpoch,
    /// An operator decided about messages that were set aside.
    #[serde(rename = "Resolve")]
    ResolveDeadLetters {
        /// Their numbers; what is not set aside (any more) is passed over.
        seqs: Vec<u64>,
        /// What becomes of them.
        resolution: DeadLetterAction,
    },
}

/// A run of numbers of messages from one shard to another. It ends when the shard goes on from an older
/// state: numbers that it gave since then come again, for other messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct OutboxEpoch {
    /// Counts them.
    pub number: u64,
    /// The last number of the one before, as far as the shard knows.
    pub previous_last_seq: u64,
}

/// See [`EntityCommand::Change`]; its parts are those of [`heliograph_cluster_api::entities::Change`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntityChange {
    /// The entity.
    pub entity: EntityAddress,
    /// What it happens for.
    pub cause: ChangeCause,
    /// The answer to be kept with the cause; `None` where nothing is done.
    pub response: Option<Bytes>,
    /// The version that was read.
    pub read_version: Option<u64>,
    /// Rows put, and deleted for `None`.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// What is added to rows.
    pub increments: Vec<Increment>,
    /// Timers set and taken back.
    pub timers: Vec<TimerUpdate>,
    /// Messages, each with the shard that it is for; `None` for this one.
    pub messages: Vec<(Option<ShardId>, RoutedMessage)>,
    /// Blobs that rows hold from now on.
    pub blobs: Vec<(Bytes, UploadedBlob)>,
    /// The shard's index of the entity's kind, and what is done to it.
    pub index: Option<Box<(EntityAddress, IndexUpdate)>>,
}

/// A message on its way.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum RoutedMessage {
    /// To an entity.
    Entity {
        /// Which one.
        to: EntityAddress,
        /// Who sent it.
        from: EntityId,
        /// What it says.
        body: Bytes,
    },
    /// Into a mailbox.
    Mailbox(Enqueue),
    /// A copy, into the mailbox of a linked device.
    #[serde(rename = "Copy")]
    LinkedCopy(Box<LinkedCopy>),
}

/// What applying an [`EntityCommand`] answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntityOutcome {
    /// To a change.
    Change(CommitOutcome),
    /// To arriving messages: the last number that this shard has from the other one.
    #[serde(rename = "Arrived")]
    Received {
        /// Its number.
        last_seq: u64,
    },
    /// To arriving messages of an epoch that is over: this shard has heard of a later one.
    #[serde(rename = "EpochOver")]
    StaleEpoch,
    /// It is so now.
    Done,
    /// To an operator's decision.
    Resolved {
        /// How many messages it was about.
        count: u32,
    },
}

impl EntityCommand {
    /// Bytes of what it carries, about.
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

    /// Whether the shard grows by it.
    pub(crate) fn adds_data(&self) -> bool {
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
    /// Its keys and news for the index.
    pub(super) fn index_payloads(&self) -> impl Iterator<Item = &Bytes> {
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
    /// Bytes of what it carries, about.
    pub(crate) fn content_bytes(&self) -> usize {
        /// Of names and numbers around it.
        const OVERHEAD_BYTES: usize = 64;
        OVERHEAD_BYTES
            + match self {
                Self::Entity { body, .. } => body.len(),
                Self::Mailbox(enqueue) => enqueue.content.len(),
                Self::LinkedCopy(copy) => copy.message.content.len(),
            }
    }
}
