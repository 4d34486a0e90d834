//! Read-only queries over entities, inboxes, outboxes and dead letters.

use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetter, DeadLetterId},
    entities::{EntityMessage, EntityView, IdempotencyKey, RowRange},
};
use heliograph_storage::{self as storage, RowsRead};

use super::{
    EntityAddress, OutboxEpoch, RoutedMessage, layout,
    rows::{self, HeadRow, InboxRow, SendCursorRow},
};
use crate::{
    machine::{rows as shard_rows, rows::pager::Pager},
    model::ShardId,
};

/// Approximate maximum number of bytes that one read of an entity's rows returns. Most entities are
/// small enough for a single read.
const MAX_VIEW_BYTES: usize = 64 * 1024;

/// Counts of a shard's entity messages and idempotency keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntityCounts {
    /// Number of messages waiting in entity inboxes.
    pub inbox_len: u64,
    /// Number of stored idempotency keys.
    pub idempotency_keys: u64,
    /// Number of messages waiting to be sent to other shards.
    pub outbox_len: u64,
    /// Number of dead-lettered messages by cause. The first count is for messages that their
    /// handler rejected, and the second for messages that failed because of a bug.
    pub dead_letters: [u64; 2],
}

impl EntityCounts {
    /// Returns the sum of the counts of two shards.
    pub fn merge(self, other: Self) -> Self {
        Self {
            inbox_len: self.inbox_len + other.inbox_len,
            idempotency_keys: self.idempotency_keys + other.idempotency_keys,
            outbox_len: self.outbox_len + other.outbox_len,
            dead_letters: [
                self.dead_letters[0] + other.dead_letters[0],
                self.dead_letters[1] + other.dead_letters[1],
            ],
        }
    }
}

/// Reads the shard's counts of entity messages and idempotency keys.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn counts(source: &(impl RowsRead + ?Sized)) -> Result<EntityCounts, storage::Error> {
    let rows::CountsRow { inbox_len, idempotency_keys, outbox_len, dead_letters, .. } =
        rows::read_counts(source)?;
    Ok(EntityCounts { inbox_len, idempotency_keys, outbox_len, dead_letters })
}

/// Returns `true` if a request with this idempotency key was already applied or permanently
/// rejected.
///
/// # Errors
/// Returns a storage error if the row cannot be read.
pub fn has_idempotency_key(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityAddress,
    key: IdempotencyKey,
) -> Result<bool, storage::Error> {
    Ok(source.get(&layout::idempotency(entity, key))?.is_some())
}

/// Reads an entity's rows in the given key ranges, up to about 64 KiB in total. The result may be
/// incomplete, so it lists the key ranges that were actually read.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn view(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityAddress,
    ranges: &[RowRange],
    now_ms: u64,
) -> Result<EntityView, storage::Error> {
    let offsets = Default::default();
    let mut view = EntityView { version: 0, now_ms, ranges: Vec::new(), rows: Vec::new(), offsets };
    let Some(HeadRow { version, .. }) = rows::read(source, &layout::head(entity))? else {
        return Ok(EntityView { ranges: vec![RowRange::all()], ..view });
    };
    view.version = version;
    let mut remaining_bytes = MAX_VIEW_BYTES;
    for range in ranges {
        let covered = read_range(source, entity, range, (&mut view.rows, &mut remaining_bytes))?;
        remaining_bytes = remaining_bytes.saturating_sub(covered.from.len() + covered.to.len());
        view.ranges.push(covered);
        if remaining_bytes == 0 {
            break;
        }
    }
    Ok(view)
}

/// Reads the entity's rows in `range` and appends them to `rows`. Stops after `range.limit` rows,
/// or when `remaining_bytes` is used up. Returns the part of the key range that was read.
fn read_range(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityAddress,
    range: &RowRange,
    (rows, remaining_bytes): (&mut Vec<(Bytes, Bytes)>, &mut usize),
) -> Result<RowRange, storage::Error> {
    if range.is_single() {
        if let Some(value) = source.get(&layout::row(entity, &range.from))? {
            *remaining_bytes = remaining_bytes.saturating_sub(value.len());
            rows.push((range.from.clone(), value));
        }
        return Ok(range.clone());
    }
    let (from, to) = layout::row_range(entity, range);
    let (mut pager, end) = (Pager::new(from, to), rows.len() + usize::from(range.limit.max(1)));
    loop {
        let page = pager.next_page(source, end - rows.len(), *remaining_bytes)?;
        for (key, value) in page.rows {
            *remaining_bytes = remaining_bytes.saturating_sub(key.len() + value.len());
            rows.push((layout::strip_row_prefix(entity, &key), value));
        }
        match rows.last() {
            _ if page.is_last => return Ok(range.clone()),
            Some((last, _)) if *remaining_bytes == 0 || rows.len() == end => {
                return Ok(range.up_to(last));
            }
            _ => {}
        }
    }
}

/// Returns the next entity after `after` that has inbox messages. `None` starts the search at the
/// first entity.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn next_inbox_entity(
    source: &(impl RowsRead + ?Sized),
    after: Option<&EntityAddress>,
) -> Result<Option<EntityAddress>, storage::Error> {
    let from = after.map_or_else(layout::inbox_start, layout::inbox_after);
    let first = source.scan(&from, &layout::inbox_end(), 1)?;
    let entity = |key: &Bytes| layout::parse_inbox(key).ok_or(shard_rows::corruption("inbox key"));
    first.first().map(|(key, _)| entity(key).map(|(entity, _)| entity)).transpose()
}

/// Returns the oldest message in an entity's inbox, with its sequence number.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn first_inbox_message(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityAddress,
) -> Result<Option<(u64, EntityMessage)>, storage::Error> {
    let found = source.scan(&layout::inbox(entity, 0), &layout::inbox_after(entity), 1)?;
    let Some((key, value)) = found.first() else { return Ok(None) };
    let (_, seq) = layout::parse_inbox(key).ok_or(shard_rows::corruption("inbox key"))?;
    let InboxRow { from, body, .. } = shard_rows::decode(value)?;
    Ok(Some((seq, EntityMessage::new(from, body))))
}

/// Returns the first destination shard at or after `from` that has outbox messages.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn next_outbox_shard(
    source: &(impl RowsRead + ?Sized),
    from: ShardId,
) -> Result<Option<ShardId>, storage::Error> {
    let first = source.scan(&layout::outbox(from, 0), &layout::outbox_end(), 1)?;
    let shard = |key: &Bytes| layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"));
    first.first().map(|(key, _)| shard(key).map(|(to, _)| to)).transpose()
}

/// A batch of consecutive outbox messages for one destination shard.
#[derive(Clone, Debug, PartialEq)]
pub struct OutboxBatch {
    /// The generation of the sending shard's sequence numbers. It changes when that shard resumes
    /// from an older state.
    pub epoch: OutboxEpoch,
    /// The sequence number of the first message.
    pub first_seq: u64,
    /// The messages to send. Empty if the outbox has none for the destination.
    pub messages: Vec<RoutedMessage>,
}

/// Reads the oldest outbox messages for shard `to`, up to `limit` messages and about `max_bytes`
/// bytes.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_batch(
    source: &(impl RowsRead + ?Sized),
    to: ShardId,
    limit: usize,
    max_bytes: usize,
) -> Result<OutboxBatch, storage::Error> {
    let epoch = send_cursor(source, to)?.epoch();
    let mut batch = OutboxBatch { epoch, first_seq: 0, messages: Vec::new() };
    let mut pager = Pager::new(layout::outbox(to, 0), layout::outbox(to, u64::MAX));
    let mut bytes = 0;
    while bytes < max_bytes && batch.messages.len() < limit {
        let page = pager.next_page(source, limit - batch.messages.len(), max_bytes - bytes)?;
        for (key, value) in &page.rows {
            let (_, seq) = layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"))?;
            if batch.messages.is_empty() {
                batch.first_seq = seq;
            }
            bytes += value.len();
            batch.messages.push(shard_rows::decode(value)?);
        }
        if page.is_last {
            break;
        }
    }
    Ok(batch)
}

fn send_cursor(
    source: &(impl RowsRead + ?Sized),
    to: ShardId,
) -> Result<SendCursorRow, storage::Error> {
    let row: SendCursorRow = rows::read(source, &layout::send_cursor(to))?.unwrap_or_default();
    Ok(row.for_epoch(rows::read_counts(source)?.epoch))
}

/// Returns the number of outbox messages for shard `to`.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_len(source: &(impl RowsRead + ?Sized), to: ShardId) -> Result<u64, storage::Error> {
    let found = source.scan(&layout::outbox(to, 0), &layout::outbox(to, u64::MAX), 1)?;
    let Some((key, _)) = found.first() else { return Ok(0) };
    let (_, first_seq) = layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"))?;
    Ok((send_cursor(source, to)?.last_seq + 1).saturating_sub(first_seq))
}

/// Lists up to `limit` dead letters for operators, starting at sequence number `from`.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn list_dead_letters(
    source: &(impl RowsRead + ?Sized),
    shard: ShardId,
    from: u64,
    limit: usize,
) -> Result<Vec<DeadLetter>, storage::Error> {
    let found = source.scan(&layout::dead_letter(from), &layout::dead_letter_end(), limit)?;
    let decoded = found.iter().map(|(key, value)| {
        let seq =
            layout::parse_dead_letter_seq(key).ok_or(shard_rows::corruption("dead letter key"))?;
        let row: rows::DeadLetterRow = shard_rows::decode(value)?;
        Ok(DeadLetter {
            id: DeadLetterId { shard: shard.0, number: seq },
            kind: row.entity.id.kind.0,
            reason: row.reason,
            since_ms: row.at_ms,
            attempts: row.message.attempts,
            error: row.detail,
        })
    });
    decoded.collect()
}
