//! What the rows of entities say, but for those of their domains: `docs/reference/rows.md`.

use bytes::Bytes;
use heliograph_contracts::{admin::StuckReason, entities::EntityId};
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{EntityPlace, Epoch, layout};
use crate::machine::rows;

/// Numbers that count for the shard's entities together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CountsRow {
    /// Changes of entities: their versions.
    pub(super) changes: u64,
    /// The last number given to a message that waits here.
    pub(super) messages: u64,
    /// Messages that wait.
    pub(super) waiting: u64,
    /// Things done once that are remembered.
    pub(super) remembered: u64,
    /// Messages that mailboxes did not take.
    pub(super) refused: u64,
    /// How often this shard began anew from a state that may be older than what others saw of it.
    pub(super) epoch: u64,
    /// Messages that wait to be sent to other shards.
    pub(super) unsent: u64,
    /// Messages that were set aside: refused ones, and faulty ones.
    pub(super) aside: [u64; 2],
}

impl CountsRow {
    /// How many messages were set aside for `reason`.
    pub(super) fn aside_mut(&mut self, reason: StuckReason) -> &mut u64 {
        &mut self.aside[usize::from(reason != StuckReason::MessageRefused)]
    }
}

/// An entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeadRow {
    /// The shard's change that was its last.
    pub(super) version: u64,
    /// How many of its rows hold blobs.
    #[serde(default, skip_serializing_if = "is_none")]
    pub(super) blobs: u32,
}

fn is_none(blobs: &u32) -> bool {
    *blobs == 0
}

/// The blob that a row holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeldRow {
    pub(super) id: BlobId,
    pub(super) pieces: u32,
}

/// A timer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TimerRow {
    pub(super) due_ms: u64,
    pub(super) body: Bytes,
    /// The shard time at which the timer was set. Present only if it was set after a forward jump
    /// of the wall clock that the shard had not yet caught up with.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) set_ms: Option<u64>,
}

/// Something that was done once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct OnceRow {
    /// What was answered; `None` where a sum would have left its bounds.
    pub(super) answer: Option<Bytes>,
}

/// A message that waits for its entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MessageRow {
    pub(super) from: EntityId,
    pub(super) body: Bytes,
    /// How often it was tried in vain until an operator had it repeated.
    pub(super) attempts: u32,
}

/// A message that was set aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct AsideRow {
    pub(super) entity: EntityPlace,
    pub(super) message: MessageRow,
    /// When, milliseconds of shard time since the Unix epoch.
    pub(super) at_ms: u64,
    pub(super) reason: StuckReason,
    /// In words for an operator.
    pub(super) why: String,
}

/// What was sent to another shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SentRow {
    /// The last number given.
    pub(super) last: u64,
    /// In which epoch.
    epoch: u64,
    /// The last number of the epoch before.
    since: u64,
    /// How many of those that wait to be sent hold blobs.
    #[serde(default, skip_serializing_if = "is_none")]
    pub(super) blobs: u32,
}

impl SentRow {
    /// The row as of `epoch`.
    pub(super) fn at(self, epoch: u64) -> Self {
        if self.epoch == epoch { self } else { Self { epoch, since: self.last, ..self } }
    }

    pub(super) fn epoch(&self) -> Epoch {
        Epoch { number: self.epoch, since: self.since }
    }
}

/// What was taken in from another shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TakenRow {
    /// The last number.
    pub(super) last: u64,
    /// The other shard's epoch.
    pub(super) epoch: u64,
}

pub(super) fn read<T: DeserializeOwned>(
    source: &(impl RowsRead + ?Sized),
    key: &[u8],
) -> Result<Option<T>, storage::Error> {
    source.get(key)?.map(|value| rows::decode(&value)).transpose()
}

/// Sets a row that may be there already.
pub(super) fn write(target: &mut (impl RowsWrite + ?Sized), key: &[u8], row: &impl Serialize) {
    target.put(key, rows::encode(row, 64));
}

/// Sets a row whose key was never used before.
pub(super) fn write_new(target: &mut (impl RowsWrite + ?Sized), key: &[u8], row: &impl Serialize) {
    target.put_new(key, rows::encode(row, 64));
}

pub(super) fn counts(source: &(impl RowsRead + ?Sized)) -> Result<CountsRow, storage::Error> {
    Ok(read(source, &layout::counts())?.unwrap_or_default())
}
