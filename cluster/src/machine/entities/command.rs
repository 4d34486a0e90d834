//! What the log says of entities. Replicas only put and delete rows: no domain's code runs here.

use bytes::Bytes;
use heliograph_contracts::{
    admin::{Resolution, StuckReason},
    entities::{Cause, EntityId, Sum, Timer, Verdict, index::Indexing},
};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{Copied, Enqueue},
    model::{ShardId, Slot, Uploaded},
};

/// An entity and where it lives.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct EntityPlace {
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
    Arrive {
        /// From which shard.
        from: ShardId,
        /// Its epoch.
        epoch: Epoch,
        /// The number of the first one.
        first: u64,
        /// The messages.
        parcels: Vec<Parcel>,
    },
    /// Forgets messages that another shard has taken in (idempotent).
    Sent {
        /// Which shard.
        to: ShardId,
        /// The number of the last one.
        last: u64,
    },
    /// Takes a message that its entity cannot take out of the way of those behind it.
    SetAside {
        /// Whose message.
        entity: EntityPlace,
        /// Its number.
        number: u64,
        /// How often it was tried since it last began to wait.
        attempts: u32,
        /// What kind of trouble it is.
        reason: StuckReason,
        /// Why, in words for an operator.
        why: String,
    },
    /// The shard goes on from a state that may be older than what others have seen of it: its messages get
    /// numbers of a new epoch.
    BeginEpoch,
    /// An operator decided about messages that were set aside.
    Resolve {
        /// Their numbers; what is not set aside (any more) is passed over.
        numbers: Vec<u64>,
        /// What becomes of them.
        how: Resolution,
    },
}

/// A run of numbers of messages from one shard to another. It ends when the shard goes on from an older
/// state: numbers that it gave since then come again, for other messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// Counts them.
    pub number: u64,
    /// The last number of the one before, as far as the shard knows.
    pub since: u64,
}

/// See [`EntityCommand::Change`]; its parts are those of [`heliograph_contracts::entities::Change`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EntityChange {
    /// The entity.
    pub entity: EntityPlace,
    /// What it happens for.
    pub cause: Cause,
    /// The answer to be kept with the cause; `None` where nothing is done.
    pub answer: Option<Bytes>,
    /// The version that was read.
    pub read: Option<u64>,
    /// Rows put, and deleted for `None`.
    pub rows: Vec<(Bytes, Option<Bytes>)>,
    /// What is added to rows.
    pub sums: Vec<Sum>,
    /// Timers set and taken back.
    pub timers: Vec<Timer>,
    /// Messages, each with the shard that it is for; `None` for this one.
    pub parcels: Vec<(Option<ShardId>, Parcel)>,
    /// Blobs that rows hold from now on.
    pub blobs: Vec<(Bytes, Uploaded)>,
    /// The shard's index of the entity's kind, and what is done to it.
    pub index: Option<Box<(EntityPlace, Indexing)>>,
}

/// A message on its way.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub enum Parcel {
    /// To an entity.
    Entity {
        /// Which one.
        to: EntityPlace,
        /// Who sent it.
        from: EntityId,
        /// What it says.
        body: Bytes,
    },
    /// Into a mailbox.
    Mailbox(Enqueue),
    /// A copy, into the mailbox of a linked device.
    Copy(Box<Copied>),
}

/// What applying an [`EntityCommand`] answers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum EntityOutcome {
    /// To a change.
    Change(Verdict),
    /// To arriving messages: the last number that this shard has from the other one.
    Arrived {
        /// Its number.
        last: u64,
    },
    /// To arriving messages of an epoch that is over: this shard has heard of a later one.
    EpochOver,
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
            Self::Arrive { parcels, .. } => parcels.iter().map(Parcel::content_bytes).sum(),
            Self::Sent { .. } | Self::BeginEpoch => 0,
            Self::SetAside { why, .. } => why.len(),
            Self::Resolve { numbers, .. } => numbers.len() * 9,
        }
    }

    /// Whether the shard grows by it.
    pub(crate) fn is_storing(&self) -> bool {
        match self {
            Self::Change(change) => !matches!(change.cause, Cause::Message(_)),
            Self::Arrive { .. } => true,
            Self::Sent { .. } | Self::SetAside { .. } | Self::BeginEpoch | Self::Resolve { .. } => {
                false
            }
        }
    }
}

impl EntityChange {
    /// Its keys and news for the index.
    pub(super) fn indexed(&self) -> impl Iterator<Item = &Bytes> {
        let indexing = self.index.iter().map(|index| &index.1);
        indexing.flat_map(|index| index.keys.iter().map(|(key, _)| key).chain(index.said()))
    }

    fn content_bytes(&self) -> usize {
        let bytes = |value: &Option<Bytes>| value.as_ref().map_or(0, Bytes::len);
        let rows = self.rows.iter().map(|(key, value)| key.len() + bytes(value));
        let timers = self.timers.iter().map(|timer| {
            timer.name.len() + timer.set.as_ref().map_or(0, |(_, message)| message.len())
        });
        let sums = self.sums.iter().map(|sum| sum.key.len() + 24);
        let parcels = self.parcels.iter().map(|(_, parcel)| parcel.content_bytes());
        let parcels = parcels.chain(self.blobs.iter().map(|(key, _)| key.len() + 128));
        let rows = rows.chain(self.indexed().map(Bytes::len));
        bytes(&self.answer) + rows.chain(timers).chain(sums).chain(parcels).sum::<usize>()
    }
}

impl Parcel {
    /// Bytes of what it carries, about.
    pub(crate) fn content_bytes(&self) -> usize {
        /// Of names and numbers around it.
        const HEAD_BYTES: usize = 64;
        HEAD_BYTES
            + match self {
                Self::Entity { body, .. } => body.len(),
                Self::Mailbox(enqueue) => enqueue.content.len(),
                Self::Copy(copied) => copied.letter.content.len(),
            }
    }
}
