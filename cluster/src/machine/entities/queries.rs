//! What leaders read of entities.

use bytes::Bytes;
use heliograph_contracts::{
    admin::{MessageNumber, StuckMessage},
    entities::{Message, Once, View, Want},
};
use heliograph_storage::{self as storage, RowsRead};

use super::{
    EntityPlace, Epoch, Parcel, layout,
    rows::{self, HeadRow, MessageRow, SentRow},
};
use crate::{
    machine::{queries::Pages, rows as shard_rows},
    model::ShardId,
};

/// Bytes of an entity's rows in one answer: most entities fit.
const VIEW_BYTES_MAX: usize = 64 * 1024;

/// What the shard's entities come to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EntityCounts {
    /// Messages that wait for their entities.
    pub waiting: u64,
    /// Things done once that are remembered.
    pub remembered: u64,
    /// Messages that wait to be sent to other shards.
    pub unsent: u64,
    /// Messages that were set aside: refused ones, and faulty ones.
    pub aside: [u64; 2],
}

impl EntityCounts {
    /// What two shards have together.
    pub fn plus(self, other: Self) -> Self {
        Self {
            waiting: self.waiting + other.waiting,
            remembered: self.remembered + other.remembered,
            unsent: self.unsent + other.unsent,
            aside: [self.aside[0] + other.aside[0], self.aside[1] + other.aside[1]],
        }
    }
}

/// Counts what the shard has for its entities.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn counts(source: &(impl RowsRead + ?Sized)) -> Result<EntityCounts, storage::Error> {
    let rows::CountsRow { waiting, remembered, unsent, aside, .. } = rows::counts(source)?;
    Ok(EntityCounts { waiting, remembered, unsent, aside })
}

/// Whether something was done once already, or refused for good.
///
/// # Errors
/// When rows cannot be read.
pub fn is_known(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityPlace,
    once: Once,
) -> Result<bool, storage::Error> {
    Ok(source.get(&layout::once(entity, once))?.is_some())
}

/// An entity's rows in some ranges, as many as fit into one answer.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn view(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityPlace,
    wants: &[Want],
    now_ms: u64,
) -> Result<View, storage::Error> {
    let offsets = Default::default();
    let mut view = View { version: 0, now_ms, told: Vec::new(), rows: Vec::new(), offsets };
    let Some(HeadRow { version, .. }) = rows::read(source, &layout::head(entity))? else {
        return Ok(View { told: vec![Want::all()], ..view });
    };
    view.version = version;
    let mut left = VIEW_BYTES_MAX;
    for want in wants {
        let told = read_range(source, entity, want, (&mut view.rows, &mut left))?;
        left = left.saturating_sub(told.from.len() + told.to.len());
        view.told.push(told);
        if left == 0 {
            break;
        }
    }
    Ok(view)
}

/// Adds rows of a range while there are bytes `left`, and answers how far that went.
fn read_range(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityPlace,
    want: &Want,
    (rows, left): (&mut Vec<(Bytes, Bytes)>, &mut usize),
) -> Result<Want, storage::Error> {
    if want.is_one() {
        if let Some(value) = source.get(&layout::row(entity, &want.from))? {
            *left = left.saturating_sub(value.len());
            rows.push((want.from.clone(), value));
        }
        return Ok(want.clone());
    }
    let (from, to) = layout::rows(entity, want);
    let (mut pages, end) = (Pages::new(from, to), rows.len() + usize::from(want.most.max(1)));
    loop {
        let page = pages.read(source, end - rows.len(), *left)?;
        for (key, value) in page.rows {
            *left = left.saturating_sub(key.len() + value.len());
            rows.push((layout::row_key(entity, &key), value));
        }
        match rows.last() {
            _ if page.last => return Ok(want.clone()),
            Some((last, _)) if *left == 0 || rows.len() == end => return Ok(want.until(last)),
            _ => {}
        }
    }
}

/// The first entity at or after `from`, or of all, that a message waits for.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn next_receiver(
    source: &(impl RowsRead + ?Sized),
    after: Option<&EntityPlace>,
) -> Result<Option<EntityPlace>, storage::Error> {
    let from = after.map_or_else(layout::inbox_start, layout::inbox_after);
    let first = source.scan(&from, &layout::inbox_end(), 1)?;
    let entity = |key: &Bytes| layout::inbox_entry(key).ok_or(shard_rows::damage("inbox key"));
    first.first().map(|(key, _)| entity(key).map(|(entity, _)| entity)).transpose()
}

/// The first message that waits for an entity, and its number.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn first_message(
    source: &(impl RowsRead + ?Sized),
    entity: &EntityPlace,
) -> Result<Option<(u64, Message)>, storage::Error> {
    let found = source.scan(&layout::inbox(entity, 0), &layout::inbox_after(entity), 1)?;
    let Some((key, value)) = found.first() else { return Ok(None) };
    let (_, number) = layout::inbox_entry(key).ok_or(shard_rows::damage("inbox key"))?;
    let MessageRow { from, body, .. } = shard_rows::decode(value)?;
    Ok(Some((number, Message::new(from, body))))
}

/// The first shard at or after `from` that messages are to be sent to.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn next_recipient(
    source: &(impl RowsRead + ?Sized),
    from: ShardId,
) -> Result<Option<ShardId>, storage::Error> {
    let first = source.scan(&layout::outbox(from, 0), &layout::outbox_end(), 1)?;
    let shard = |key: &Bytes| layout::outbox_entry(key).ok_or(shard_rows::damage("outbox key"));
    first.first().map(|(key, _)| shard(key).map(|(to, _)| to)).transpose()
}

/// Messages for another shard.
#[derive(Clone, Debug, PartialEq)]
pub struct Batch {
    /// See [`Epoch`].
    pub epoch: Epoch,
    /// The number of the first one.
    pub first: u64,
    /// The messages; none where none wait.
    pub parcels: Vec<Parcel>,
}

/// The first messages for another shard: at most `limit`, and about `bytes_max`.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn batch(
    source: &(impl RowsRead + ?Sized),
    to: ShardId,
    limit: usize,
    bytes_max: usize,
) -> Result<Batch, storage::Error> {
    let epoch = sent(source, to)?.epoch();
    let mut batch = Batch { epoch, first: 0, parcels: Vec::new() };
    let mut pages = Pages::new(layout::outbox(to, 0), layout::outbox(to, u64::MAX));
    let mut bytes = 0;
    while bytes < bytes_max && batch.parcels.len() < limit {
        let page = pages.read(source, limit - batch.parcels.len(), bytes_max - bytes)?;
        for (key, value) in &page.rows {
            let (_, number) = layout::outbox_entry(key).ok_or(shard_rows::damage("outbox key"))?;
            if batch.parcels.is_empty() {
                batch.first = number;
            }
            bytes += value.len();
            batch.parcels.push(shard_rows::decode(value)?);
        }
        if page.last {
            break;
        }
    }
    Ok(batch)
}

fn sent(source: &(impl RowsRead + ?Sized), to: ShardId) -> Result<SentRow, storage::Error> {
    let row: SentRow = rows::read(source, &layout::sent(to))?.unwrap_or_default();
    Ok(row.at(rows::counts(source)?.epoch))
}

/// How many messages wait to be sent to another shard.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn unsent(source: &(impl RowsRead + ?Sized), to: ShardId) -> Result<u64, storage::Error> {
    let found = source.scan(&layout::outbox(to, 0), &layout::outbox(to, u64::MAX), 1)?;
    let Some((key, _)) = found.first() else { return Ok(0) };
    let (_, first) = layout::outbox_entry(key).ok_or(shard_rows::damage("outbox key"))?;
    Ok((sent(source, to)?.last + 1).saturating_sub(first))
}

/// At most `limit` of the messages that were set aside, from number `from` on, as an operator of `shard`
/// sees them.
///
/// # Errors
/// When rows cannot be read or are damaged.
pub fn set_aside(
    source: &(impl RowsRead + ?Sized),
    shard: ShardId,
    from: u64,
    limit: usize,
) -> Result<Vec<StuckMessage>, storage::Error> {
    let found = source.scan(&layout::aside(from), &layout::aside_end(), limit)?;
    let read = found.iter().map(|(key, value)| {
        let number = layout::aside_number(key).ok_or(shard_rows::damage("aside key"))?;
        let aside: rows::AsideRow = shard_rows::decode(value)?;
        Ok(StuckMessage {
            id: MessageNumber { shard: shard.0, number },
            kind: aside.entity.id.kind.0,
            reason: aside.reason,
            since_ms: aside.at_ms,
            attempts: aside.message.attempts,
            why: aside.why,
        })
    });
    read.collect()
}
