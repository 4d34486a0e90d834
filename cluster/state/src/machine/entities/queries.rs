//! Read-only queries over entities, inboxes, outboxes and dead letters.

use bytes::Bytes;
use heliograph_cluster_api::{
    admin::{DeadLetter, DeadLetterId},
    entities::{
        EntityMessage, EntityView, IdempotencyKey, RowRange,
        index::{self, IndexId},
    },
};
use heliograph_storage::{self as storage, RowsRead};

pub use super::forks::{outbox_for, outbox_forks};
use super::{
    EntityAddress, OutboxEpoch, RoutedMessage, forks, layout,
    rows::{self, HeadRow, InboxRow, SendCursorRow},
    split,
};
use crate::{
    machine::{
        Ownership, rows as shard_rows,
        rows::pager::{Pager, successor_key},
    },
    model::ShardId,
};

/// Approximate maximum number of bytes that one read of an entity's rows returns. Most entities are
/// small enough for a single read.
const MAX_VIEW_BYTES: usize = 64 * 1024;
/// The size with which an index entry of another shard counts toward [`MAX_VIEW_BYTES`]. One read
/// then skips at most 4,096 such entries, which takes a few milliseconds.
const SKIPPED_ENTRY_BYTES: usize = 16;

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

/// Reads the shard's counts of entity messages and idempotency keys. After a split, they include
/// the other shard's rows until the cleanup has deleted those.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn counts(source: &dyn RowsRead) -> Result<EntityCounts, storage::Error> {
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
    source: &dyn RowsRead,
    entity: &EntityAddress,
    key: IdempotencyKey,
) -> Result<bool, storage::Error> {
    Ok(source.get(&layout::idempotency(entity, key))?.is_some())
}

/// Returns `true` if the shard owns the entity. For an index, the id must also match the shard's
/// current slots, because the reader would otherwise miss entries.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn owns(source: &dyn RowsRead, entity: &EntityAddress) -> Result<bool, storage::Error> {
    let ownership = Ownership::read(source)?;
    let end_slot = ownership.slots().map(|slots| slots.end);
    Ok(ownership.owns(entity.slot)
        && IndexId::parse(&entity.id).is_none_or(|index| index.end_slot == end_slot))
}

/// Reads an entity's rows in the given key ranges, up to about 64 KiB in total. The result may be
/// incomplete, so it lists the key ranges that were actually read.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn view(
    source: &dyn RowsRead,
    entity: &EntityAddress,
    ranges: &[RowRange],
    now_ms: u64,
) -> Result<EntityView, storage::Error> {
    // Only an index can hold rows of entities that the shard does not own.
    let ownership = match entity.id.kind {
        index::INDEX_KIND => Ownership::read(source)?,
        _ => Ownership::default(),
    };
    let stored_index = split::stored_index(&ownership, entity);
    let (entity, filter) = (stored_index.as_ref().unwrap_or(entity), &ownership);
    let (offsets, epoch) = (Default::default(), shard_rows::read_epoch(source)?);
    let mut view =
        EntityView { version: 0, now_ms, ranges: Vec::new(), rows: Vec::new(), offsets, epoch };
    let Some(HeadRow { version, .. }) = rows::read(source, &layout::head(entity))? else {
        return Ok(EntityView { ranges: vec![RowRange::all()], ..view });
    };
    view.version = version;
    let mut remaining_bytes = MAX_VIEW_BYTES;
    for range in ranges {
        let covered =
            read_range(source, (entity, filter), range, (&mut view.rows, &mut remaining_bytes))?;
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
    source: &dyn RowsRead,
    (entity, ownership): (&EntityAddress, &Ownership),
    range: &RowRange,
    (rows, remaining_bytes): (&mut Vec<(Bytes, Bytes)>, &mut usize),
) -> Result<RowRange, storage::Error> {
    let filter = |key: &[u8], value| match ownership.slots() {
        Some(_) => index::filter_row(key, value, |entity| ownership.owns_entity(entity)),
        None => Some(value),
    };
    if range.is_single() {
        let value = source.get(&layout::row(entity, &range.from))?;
        if let Some(value) = value.and_then(|value| filter(&range.from, value)) {
            *remaining_bytes = remaining_bytes.saturating_sub(value.len());
            rows.push((range.from.clone(), value));
        }
        return Ok(range.clone());
    }
    let (from, to) = layout::row_range(entity, range);
    let (mut pager, end) = (Pager::new(from, to), rows.len() + usize::from(range.limit.max(1)));
    loop {
        let page = pager.next_page(source, end - rows.len(), *remaining_bytes)?;
        let last = page.rows.last().map(|(key, _)| layout::strip_row_prefix(entity, key));
        for (stored_key, value) in page.rows {
            let key = layout::strip_row_prefix(entity, &stored_key);
            let value = filter(&key, value);
            let bytes = value.as_ref().map(|value| stored_key.len() + value.len());
            *remaining_bytes = remaining_bytes.saturating_sub(bytes.unwrap_or(SKIPPED_ENTRY_BYTES));
            rows.extend(value.map(|value| (key, value)));
        }
        match last {
            _ if page.is_last => return Ok(range.clone()),
            Some(last) if *remaining_bytes == 0 || rows.len() == end => {
                return Ok(range.up_to(&last));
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
    source: &dyn RowsRead,
    after: Option<&EntityAddress>,
) -> Result<Option<EntityAddress>, storage::Error> {
    let slots = Ownership::read(source)?.slots().unwrap_or(0..u16::MAX);
    let from = after.map(layout::inbox_after).unwrap_or_default();
    let from = from.max(layout::inbox_from(slots.start));
    let first = source.scan(&from, &layout::inbox_from(slots.end), 1)?;
    let entity = |key: &Bytes| layout::parse_inbox(key).ok_or(shard_rows::corruption("inbox key"));
    first.first().map(|(key, _)| entity(key).map(|(entity, _)| entity)).transpose()
}

/// Returns the oldest message in an entity's inbox, with its sequence number.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn first_inbox_message(
    source: &dyn RowsRead,
    entity: &EntityAddress,
) -> Result<Option<(u64, EntityMessage)>, storage::Error> {
    if !owns(source, entity)? {
        return Ok(None);
    }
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
    source: &dyn RowsRead,
    from: ShardId,
) -> Result<Option<ShardId>, storage::Error> {
    let (_, end) = layout::send_cursor_range();
    let mut pager = Pager::new(layout::send_cursor(from), end);
    loop {
        let page = pager.next_page(source, usize::MAX, usize::MAX)?;
        for (key, value) in &page.rows {
            let cursor: SendCursorRow = shard_rows::decode(value)?;
            if cursor.truncated_seq < cursor.last_seq {
                let to = layout::parse_send_cursor(key);
                return to.map(Some).ok_or(shard_rows::corruption("send cursor key"));
            }
        }
        if page.is_last {
            return Ok(None);
        }
    }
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
    /// The shard that queued the messages, if this shard inherited them in a split. The batch must
    /// then be sent under that shard's id.
    pub inherited_from: Option<ShardId>,
    /// The amount by which the numbers in the outbox exceed the numbers in the batch. A child
    /// continues the outbox of its parent, but the receiver expects each sender to start at 1.
    pub seq_offset: u64,
}

/// Reads the oldest outbox messages for shard `to`, up to `limit` messages and about `max_bytes`
/// bytes.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_batch(
    source: &dyn RowsRead,
    to: ShardId,
    limit: usize,
    max_bytes: usize,
) -> Result<OutboxBatch, storage::Error> {
    let cursor = send_cursor(source, to)?;
    let first_seq = cursor.truncated_seq + 1;
    // A batch ends with the inherited part that it starts in, because it has only one sender.
    let parts = forks::read_inherited(source, to)?;
    let (sent, queued) = parts.split_at(parts.partition_point(|part| part.last_seq < first_seq));
    let (seq_offset, part) = (sent.last().map_or(0, |part| part.last_seq), queued.first());
    let mut epoch = part.map_or(cursor.epoch(), |part| part.epoch);
    epoch.previous_last_seq = epoch.previous_last_seq.saturating_sub(seq_offset);
    let inherited_from = part.map(|part| part.from);
    let mut batch =
        OutboxBatch { epoch, first_seq: 0, messages: Vec::new(), inherited_from, seq_offset };
    let end = part.map_or(u64::MAX, |part| part.last_seq + 1);
    let mut pager = Pager::new(layout::outbox(to, first_seq), layout::outbox(to, end));
    let mut bytes = 0;
    while bytes < max_bytes && batch.messages.len() < limit {
        let page = pager.next_page(source, limit - batch.messages.len(), max_bytes - bytes)?;
        for (key, value) in &page.rows {
            let (_, seq) = layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"))?;
            if batch.messages.is_empty() {
                batch.first_seq = seq - seq_offset;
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

fn send_cursor(source: &dyn RowsRead, to: ShardId) -> Result<SendCursorRow, storage::Error> {
    let row: SendCursorRow = rows::read(source, &layout::send_cursor(to))?.unwrap_or_default();
    Ok(row.for_epoch(rows::read_counts(source)?.epoch))
}

/// Returns the number of outbox messages for shard `to`.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn outbox_len(source: &dyn RowsRead, to: ShardId) -> Result<u64, storage::Error> {
    let cursor: SendCursorRow = rows::read(source, &layout::send_cursor(to))?.unwrap_or_default();
    Ok(cursor.last_seq - cursor.truncated_seq)
}

/// Lists up to `limit` dead letters for operators, starting at sequence number `from`.
///
/// # Errors
/// Returns a storage error if a row is unreadable or corrupt.
pub fn list_dead_letters(
    source: &dyn RowsRead,
    shard: ShardId,
    from: u64,
    limit: usize,
) -> Result<Vec<DeadLetter>, storage::Error> {
    let (ownership, mut listed) = (Ownership::read(source)?, Vec::new());
    let mut from = layout::dead_letter(from);
    while listed.len() < limit {
        let page = source.scan(&from, &layout::dead_letter_end(), limit - listed.len())?;
        let Some((last, _)) = page.last() else { break };
        from = successor_key(last);
        for (key, value) in &page {
            let seq = layout::parse_dead_letter_seq(key)
                .ok_or(shard_rows::corruption("dead letter key"))?;
            let row: rows::DeadLetterRow = shard_rows::decode(value)?;
            listed.extend(ownership.owns(row.entity.slot).then_some(DeadLetter {
                id: DeadLetterId { shard: shard.0, number: seq },
                kind: row.entity.id.kind.0,
                reason: row.reason,
                since_ms: row.at_ms,
                attempts: row.message.attempts,
                error: row.detail,
            }));
        }
    }
    Ok(listed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn merged_counts_keep_the_dead_letters_of_one_shard() {
        let counts =
            EntityCounts { inbox_len: 1, idempotency_keys: 2, outbox_len: 3, dead_letters: [4, 5] };
        assert_eq!(counts.merge(EntityCounts::default()), counts);
        assert_eq!(counts.merge(counts).dead_letters, [8, 10]);
    }
}
