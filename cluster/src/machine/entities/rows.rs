//! What the rows of entities say, but for those of their domains: `docs/reference/rows.md`.

use bytes::Bytes;
use heliograph_cluster_api::{admin::IssueKind, entities::EntityId};
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::{EntityAddress, OutboxEpoch, layout};
use crate::machine::rows;

/// Numbers that count for the shard's entities together.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CountsRow {
    /// Changes of entities: their versions.
    pub(super) last_version: u64,
    /// The last number given to a message that waits here.
    pub(super) last_inbox_seq: u64,
    /// Messages that wait.
    pub(super) inbox_len: u64,
    /// Things done once that are remembered.
    pub(super) idempotency_keys: u64,
    /// Messages that mailboxes did not take.
    pub(super) rejected: u64,
    /// How often this shard began anew from a state that may be older than what others saw of it.
    pub(super) epoch: u64,
    /// Messages that wait to be sent to other shards.
    pub(super) outbox_len: u64,
    /// Messages that were set aside: refused ones, and faulty ones.
    pub(super) dead_letters: [u64; 2],
}

impl CountsRow {
    /// How many messages were set aside for `reason`.
    pub(super) fn dead_letters_mut(&mut self, reason: IssueKind) -> &mut u64 {
        &mut self.dead_letters[usize::from(reason != IssueKind::MessageRejected)]
    }
}

/// An entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeadRow {
    /// The shard's change that was its last.
    pub(super) version: u64,
    /// How many of its rows hold blobs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) blob_count: u32,
}

fn is_zero(blob_count: &u32) -> bool {
    *blob_count == 0
}

/// The blob that a row holds.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlobRefRow {
    pub(super) id: BlobId,
    pub(super) chunks: u32,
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
pub(super) struct IdempotencyRow {
    /// What was answered; `None` where a sum would have left its bounds.
    pub(super) response: Option<Bytes>,
}

/// A message that waits for its entity.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InboxRow {
    pub(super) from: EntityId,
    pub(super) body: Bytes,
    /// How often it was tried in vain until an operator had it repeated.
    pub(super) attempts: u32,
}

/// A message that was set aside.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeadLetterRow {
    pub(super) entity: EntityAddress,
    pub(super) message: InboxRow,
    /// When, milliseconds of shard time since the Unix epoch.
    pub(super) at_ms: u64,
    pub(super) reason: IssueKind,
    /// In words for an operator.
    pub(super) detail: String,
}

/// What was sent to another shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SendCursorRow {
    /// The last number given.
    pub(super) last_seq: u64,
    /// In which epoch.
    epoch: u64,
    /// The last number of the epoch before.
    previous_last_seq: u64,
    /// How many of those that wait to be sent hold blobs.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) blob_count: u32,
}

impl SendCursorRow {
    /// The row as of `epoch`.
    pub(super) fn for_epoch(self, epoch: u64) -> Self {
        if self.epoch == epoch {
            self
        } else {
            Self { epoch, previous_last_seq: self.last_seq, ..self }
        }
    }

    pub(super) fn epoch(&self) -> OutboxEpoch {
        OutboxEpoch { number: self.epoch, previous_last_seq: self.previous_last_seq }
    }
}

/// What was taken in from another shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReceiveCursorRow {
    /// The last number.
    pub(super) last_seq: u64,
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

pub(super) fn read_counts(source: &(impl RowsRead + ?Sized)) -> Result<CountsRow, storage::Error> {
    Ok(read(source, &layout::counts())?.unwrap_or_default())
}
