//! Stored values of entity bookkeeping rows. Application rows are not defined here.

use bytes::Bytes;
use heliograph_cluster_api::{admin::IssueKind, entities::EntityId};
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{EntityAddress, OutboxEpoch, RoutedMessage, layout};
use crate::machine::rows;
pub(super) use crate::machine::rows::read;

/// Shard-wide counters for all entities.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CountsRow {
    /// The last version assigned to any entity in the shard.
    pub(super) last_version: u64,
    /// The last sequence number assigned to an inbox message.
    pub(super) last_inbox_seq: u64,
    /// Number of messages waiting in entity inboxes.
    pub(super) inbox_len: u64,
    /// Number of stored idempotency keys.
    pub(super) idempotency_keys: u64,
    /// The generation (epoch) of sequence numbers for messages to other shards. It increases each
    /// time this shard resumes from a state that may be outdated.
    pub(super) epoch: u64,
    /// Number of messages waiting to be sent to other shards.
    pub(super) outbox_len: u64,
    /// Number of dead-lettered messages, by cause. The first count is for messages that their
    /// handler rejected. The second count is for messages that failed because of a bug.
    pub(super) dead_letters: [u64; 2],
}

impl CountsRow {
    /// Returns the dead letter counter for `reason`.
    pub(super) fn dead_letters_mut(&mut self, reason: IssueKind) -> &mut u64 {
        &mut self.dead_letters[usize::from(reason != IssueKind::MessageRejected)]
    }
}

/// The row that holds the metadata of an entity (a replicated application object). It exists as
/// long as the entity has data rows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeadRow {
    /// The value of the shard's change counter at the entity's last change.
    pub(super) version: u64,
    /// Number of the entity's rows that reference a blob.
    #[serde(default, skip_serializing_if = "is_zero")]
    pub(super) blob_count: u32,
}

fn is_zero(blob_count: &u32) -> bool {
    *blob_count == 0
}

/// Identifies the blob (large data stored outside the rows) that is attached to one row of an
/// entity.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct BlobRefRow {
    pub(super) id: BlobId,
    pub(super) chunks: u32,
}

/// A scheduled entity timer and the message that it will send.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct TimerRow {
    pub(super) due_ms: u64,
    pub(super) body: Bytes,
    /// The number of the timer's inbox message, once the timer has fired. The row stays until that
    /// message leaves the inbox, so that setting or canceling the timer can withdraw the message.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) fired_seq: Option<u64>,
}

/// The stored result of a request with an idempotency key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct IdempotencyRow {
    /// The response to replay, or `None` if the request was rejected because a counter would go out
    /// of bounds.
    pub(super) response: Option<Bytes>,
    /// The shard time at which the row expires, in milliseconds.
    pub(super) due_ms: u64,
}

/// A stored message that waits to be processed by an entity (a replicated application object).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InboxRow {
    pub(super) from: EntityId,
    pub(super) body: Bytes,
    /// Number of failed attempts to process this message, counted up to the last time that an
    /// operator retried it from the dead-letter queue.
    pub(super) attempts: u32,
    /// The storage key of the timer that sent this message, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(super) timer_key: Option<Bytes>,
}

/// An entity message that was dead-lettered, with details of the failure.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct DeadLetterRow {
    pub(super) entity: EntityAddress,
    pub(super) message: InboxRow,
    /// Time at which the message was moved to the dead-letter queue, in milliseconds since the Unix
    /// epoch, in shard time.
    pub(super) at_ms: u64,
    pub(super) reason: IssueKind,
    /// A description of the failure for operators.
    pub(super) detail: String,
}

/// The state of the outbox for one destination shard.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SendCursorRow {
    /// The last sequence number assigned to a message for the destination.
    pub(super) last_seq: u64,
    /// The last sequence number that the destination has received. The outbox holds exactly the
    /// messages after this one, so no scan has to skip deleted rows to find them.
    pub(super) truncated_seq: u64,
    /// The shard's epoch when this row was last updated. The epoch is a counter that increases each
    /// time the shard resumes from an older state, such as a backup.
    epoch: u64,
    /// The last sequence number that was assigned to a message for the destination shard in the
    /// previous epoch. A new epoch starts each time this shard resumes from an older state.
    previous_last_seq: u64,
}

impl SendCursorRow {
    /// Returns this row updated for `epoch`, the current generation of the shard's sequence
    /// numbers. If the generation has changed, `last_seq` is recorded as the end of the previous
    /// generation.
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

/// The position up to which messages from another shard have been received.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ReceiveCursorRow {
    /// The last sequence number received from the sending shard.
    pub(super) last_seq: u64,
    /// The highest epoch that the sending shard has reported. The epoch is a counter that increases
    /// each time the sending shard resumes from an older state, such as a backup.
    pub(super) epoch: u64,
}

/// Writes a row, replacing any existing value.
pub(super) fn write(target: &mut dyn RowsWrite, key: &[u8], row: &impl rows::StoredRow) {
    target.put(key, rows::encode(row, 64));
}

/// Writes a row whose key has never been used before.
pub(super) fn write_new(target: &mut dyn RowsWrite, key: &[u8], row: &impl rows::StoredRow) {
    target.put_new(key, rows::encode(row, 64));
}

pub(super) fn read_counts(source: &dyn RowsRead) -> Result<CountsRow, storage::Error> {
    Ok(read(source, &layout::counts())?.unwrap_or_default())
}

rows::stored_rows! {
    blob_ref: BlobRefRow,
    counts: CountsRow,
    dead_letter: DeadLetterRow,
    head: HeadRow,
    idempotency: IdempotencyRow,
    inbox: InboxRow,
    outbox: RoutedMessage,
    receive_cursor: ReceiveCursorRow,
    send_cursor: SendCursorRow,
    timer: TimerRow,
}
