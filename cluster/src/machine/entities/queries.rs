//! What leaders read of entities.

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
    machine::{queries::Pager, rows as shard_rows},
    model::ShardId,
};

/// Bytes of an entity's rows in one answer: most entities fit.
const MAX_VIEW_BYTES: usize = 64 * 1024;

/// What the shard's entities come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntityCounts {
    /// Messages that wait for their entities.
    pub inbox_len: u64,
    /// Things done once that are remembered.
    pub idempotency_keys: u64,
    /// Messages that wait to be sent to other shards.
    pub outbox_len: u64,
    /// Messages that were set aside: refused ones, and faulty ones.
    pub dead_letters: [u64; 2],
}

impl EntityCounts {
    /// What two shards have together.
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

/// Counts what the shard has for its entities.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn counts(source: &(impl RowsRead + ?Sized)) -> Result<EntityCounts, storage::Error> {
    let rows::CountsRow { inbox_len, idempotency_keys, outbox_len, dead_letters, .. } =
        rows::read_counts(source)?;
    Ok(EntityCounts { inbox_len, idempotency_keys, outbox_len, dead_letters })
}

/// Whether something was done once already, or refused for good.
///
/// # Errors
/// When rows cannot be read.
pub fn has_idempotency_key(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityAddress,
    key: IdempotencyKey,
) -> Result<bool, storage::Error> {
    Ok(source.get(&layout::idempotency(entity, key))?.is_some())
}

/// An entity's rows in some ranges, as many as fit into one answer.
///
/// # Errors
/// When rows cannot be read or are damaged.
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

/// Adds rows of a range while there are bytes `left`, and answers how far that went.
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

/// The first entity at or after `from`, or of all, that a message waits for.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn next_inbox_entity(
    source: &(impl RowsRead + ?Sized),
    after: Option<&EntityAddress>,
) -> Result<Option<EntityAddress>, storage::Error> {
    let from = after.map_or_else(layout::inbox_start, layout::inbox_after);
    let first = source.scan(&from, &layout::inbox_end(), 1)?;
    let entity = |key: &Bytes| layout::parse_inbox(key).ok_or(shard_rows::corruption("inbox key"));
    first.first().map(|(key, _)| entity(key).map(|(entity, _)| entity)).transpose()
}

/// The first message that waits for an entity, and its number.
///
/// # Errors
/// When rows cannot be read or are damaged.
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

/// The first shard at or after `from` that messages are to be sent to.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn next_outbox_shard(
    source: &(impl RowsRead + ?Sized),
    from: ShardId,
) -> Result<Option<ShardId>, storage::Error> {
    let first = source.scan(&layout::outbox(from, 0), &layout::outbox_end(), 1)?;
    let shard = |key: &Bytes| layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"));
    first.first().map(|(key, _)| shard(key).map(|(to, _)| to)).transpose()
}

/// Messages for another shard.
#[derive(Clone, Debug, PartialEq)]
pub struct OutboxBatch {
    /// See [`OutboxEpoch`].
    pub epoch: OutboxEpoch,
    /// The number of the first one.
    pub first_seq: u64,
    /// The messages; none where none wait.
    pub messages: Vec<RoutedMessage>,
}

/// The first messages for another shard: at most `limit`, and about `bytes_max`.
///
/// # Errors
/// When rows cannot be read or are damaged.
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

/// How many messages wait to be sent to another shard.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn outbox_len(source: &(impl RowsRead + ?Sized), to: ShardId) -> Result<u64, storage::Error> {
    let found = source.scan(&layout::outbox(to, 0), &layout::outbox(to, u64::MAX), 1)?;
    let Some((key, _)) = found.first() else { return Ok(0) };
    let (_, first_seq) = layout::parse_outbox(key).ok_or(shard_rows::corruption("outbox key"))?;
    Ok((send_cursor(source, to)?.last_seq + 1).saturating_sub(first_seq))
}

/// At most `limit` of the messages that were set aside, from number `from` on, as an operator of `shard`
/// sees them.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn list_dead_letters(
    source: &(impl RowsRead + ?Sized),
    shard: ShardId,
    from: u64,
    limit: usize,
) -> Result<Vec<DeadLetter>, storage::Error> {
    let found = source.scan(&layout::dead_letter(from), &layout::dead_letter_end(), limit)?;
    let decoded = found.iter().map(|(key, value)| {
        let seq = layout::parse_dead_letter_seq(key).ok_or(shard_rows::corruption("aside key"))?;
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
