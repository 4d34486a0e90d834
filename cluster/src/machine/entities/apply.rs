//! Applies commands to the rows of entities.

use bytes::Bytes;
use heliograph_contracts::entities::{
    Cause, ROW_BYTES_MAX, ROW_KEY_BYTES_MAX, Sum, Timer, Verdict, Want, decode, index,
};
use heliograph_storage::{self as storage, BlobId, RowsWrite};

use super::{
    EntityChange, EntityCommand, EntityOutcome, EntityPlace, Parcel, layout,
    letters::{Letters, Trouble},
    rows::{self, CountsRow, HeadRow, HeldRow, OnceRow, TimerRow},
};
use crate::{
    machine::{Copied, Enqueue, Holder, blobs::Blobs, calendar::Skipped, rows as shard_rows},
    model::ShardId,
};

/// How long it is remembered what was done once, in milliseconds of shard time: a day, as the contract of
/// `Idempotency-Key` says.
pub(super) const ONCE_MS: u64 = 24 * 60 * 60 * 1000;

/// What applying a command did beside the rows of entities.
#[derive(Debug)]
pub(in crate::machine) struct Applied {
    pub(in crate::machine) outcome: EntityOutcome,
    /// Messages that are for mailboxes of this shard.
    pub(in crate::machine) mail: Vec<Enqueue>,
    /// Copies that are for mailboxes of this shard.
    pub(in crate::machine) copies: Vec<Copied>,
    /// Whether messages came that somebody has to see to.
    pub(in crate::machine) is_posted: bool,
    /// Whether an entity, or its index, has other rows than before.
    pub(in crate::machine) is_changed: bool,
}

/// Applies a command.
pub(in crate::machine) fn apply(
    target: &mut (impl RowsWrite + ?Sized),
    blobs: &mut Blobs,
    time_ms: u64,
    command: &EntityCommand,
) -> Result<Applied, storage::Error> {
    let counts = rows::counts(target)?;
    let mut letters = Letters::new(counts);
    let outcome = match command {
        EntityCommand::Change(change) => {
            EntityOutcome::Change(self::change(target, (&mut letters, blobs), time_ms, change)?)
        }
        EntityCommand::Arrive { from, epoch, first, parcels } => {
            letters.arrive(target, (blobs, time_ms), (*from, *epoch), (*first, parcels))?
        }
        EntityCommand::Sent { to, last } => letters.sent(target, (blobs, time_ms), *to, *last)?,
        EntityCommand::SetAside { entity, number, attempts, reason, why } => {
            let trouble = Trouble { at_ms: time_ms, attempts: *attempts, reason: *reason, why };
            letters.set_aside(target, (entity, *number), &trouble)?
        }
        EntityCommand::Resolve { numbers, how } => letters.resolve(target, numbers, *how)?,
        EntityCommand::BeginEpoch => {
            letters.counts.epoch += 1;
            EntityOutcome::Done
        }
    };
    if letters.counts != counts {
        rows::write(target, &layout::counts(), &letters.counts);
    }
    let Letters { mail, copies, is_posted, .. } = letters;
    let is_changed = match command {
        EntityCommand::Change(change) => {
            let writes =
                !change.rows.is_empty() || !change.sums.is_empty() || change.index.is_some();
            writes && outcome == EntityOutcome::Change(Verdict::Done)
        }
        _ => false,
    };
    Ok(Applied { outcome, mail, copies, is_posted, is_changed })
}

fn change(
    target: &mut (impl RowsWrite + ?Sized),
    (letters, blobs): (&mut Letters, &mut Blobs),
    time_ms: u64,
    change: &EntityChange,
) -> Result<Verdict, storage::Error> {
    let entity = &change.entity;
    match change.cause {
        Cause::Once(once) => {
            if let Some(known) = rows::read::<OnceRow>(target, &layout::once(entity, once))? {
                return Ok(Verdict::Known(known.answer));
            }
        }
        Cause::Ensured(_) => {}
        Cause::Message(number) => {
            if target.get(&layout::inbox(entity, number))?.is_none() {
                return Ok(Verdict::Known(None));
            }
        }
    }
    let head: Option<HeadRow> = rows::read(target, &layout::head(entity))?;
    let version = head.map_or(0, |head| head.version);
    if change.read.is_some_and(|read| read != version) {
        return Ok(Verdict::Stale);
    }
    if change.answer.is_none() {
        return Ok(Verdict::Done);
    }
    // Whoever proposes checks before; this keeps a faulty proposal from stopping the shard.
    if !is_storable(change) {
        return Ok(Verdict::TooLarge);
    }
    for (at, (_, uploaded)) in change.blobs.iter().enumerate() {
        let is_twice =
            change.blobs[..at].iter().any(|(_, other)| other.blob.id == uploaded.blob.id);
        if is_twice || !blobs.may_hold(target, time_ms, uploaded)? {
            return Ok(Verdict::NotUploaded);
        }
    }
    let Some(sums) = sums(target, change)? else {
        // A copy that comes later, when there is room, must not be done any more.
        remember(target, &mut letters.counts, time_ms, change, None);
        return Ok(Verdict::OutOfBounds);
    };
    remember(target, &mut letters.counts, time_ms, change, change.answer.clone());
    if let Cause::Message(number) = change.cause {
        target.delete(&layout::inbox(entity, number));
        letters.counts.waiting -= 1;
    }
    let held = hold(target, blobs, time_ms, change, head.map_or(0, |head| head.blobs))?;
    write_rows(target, &mut letters.counts, change, sums, held)?;
    write_index(target, &mut letters.counts, change)?;
    for timer in &change.timers {
        set(target, time_ms, entity, timer)?;
    }
    for (shard, parcel) in &change.parcels {
        letters.post(target, *shard, parcel)?;
    }
    Ok(Verdict::Done)
}

fn is_storable(change: &EntityChange) -> bool {
    let fits = |key: &Bytes, value: Option<&Bytes>| {
        key.len() <= ROW_KEY_BYTES_MAX && value.is_none_or(|value| value.len() <= ROW_BYTES_MAX)
    };
    change.rows.iter().all(|(key, value)| fits(key, value.as_ref()))
        && change.indexed().all(|key| key.len() < ROW_KEY_BYTES_MAX)
        && change.sums.iter().all(|sum| fits(&sum.key, None))
        && change
            .timers
            .iter()
            .all(|timer| fits(&timer.name, timer.set.as_ref().map(|(_, body)| body)))
        && change.parcels.iter().all(|(_, parcel)| parcel.is_storable())
        && change.answer.as_ref().is_none_or(|answer| answer.len() <= ROW_BYTES_MAX)
}

/// The rows that sums are in, as they will be; `None` where one would leave its bounds, or is no sum.
fn sums(
    target: &(impl RowsWrite + ?Sized),
    change: &EntityChange,
) -> Result<Option<Vec<(Bytes, i64)>>, storage::Error> {
    let mut sums: Vec<(Bytes, i64)> = Vec::new();
    for Sum { key, by, min, max } in &change.sums {
        let at = match sums.iter().position(|(known, _)| known == key) {
            Some(at) => at,
            None => {
                let written = change.rows.iter().rev().find(|(written, _)| written == key);
                let value = match written {
                    Some((_, value)) => value.clone(),
                    None => target.get(&layout::row(&change.entity, key))?,
                };
                let Ok(before) = value.map_or(Ok(0), |value| decode(&value)) else {
                    return Ok(None);
                };
                sums.push((key.clone(), before));
                sums.len() - 1
            }
        };
        match sums[at].1.checked_add(*by) {
            Some(sum) if (*min..=*max).contains(&sum) => sums[at].1 = sum,
            _ => return Ok(None),
        }
    }
    Ok(Some(sums))
}

/// Lets go the blobs of rows that are deleted or get others, and takes the new ones. `held` is how many of the
/// entity's rows hold some; answers how many do then.
fn hold(
    target: &mut (impl RowsWrite + ?Sized),
    blobs: &mut Blobs,
    time_ms: u64,
    change: &EntityChange,
    mut held: u32,
) -> Result<u32, storage::Error> {
    let entity = &change.entity;
    let deleted = change.rows.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key);
    for key in deleted.chain(change.blobs.iter().map(|(key, _)| key)) {
        if held == 0 {
            break;
        }
        if let Some(value) = target.take(&layout::held(entity, key))? {
            let HeldRow { id, pieces } = shard_rows::decode(&value)?;
            let holder = Holder::Row(entity.clone(), key.clone());
            blobs.release(target, time_ms, (id, pieces), &holder)?;
            held -= 1;
        }
    }
    for (key, uploaded) in &change.blobs {
        Blobs::hold(target, uploaded, Holder::Row(entity.clone(), key.clone()))?;
        if uploaded.of_newcomer {
            blobs.newcomers_grown += uploaded.blob.bytes.cast_signed();
        }
        let row = HeldRow { id: BlobId(uploaded.blob.id), pieces: uploaded.blob.pieces() };
        rows::write(target, &layout::held(entity, key), &row);
        held += 1;
    }
    Ok(held)
}

fn write_rows(
    target: &mut (impl RowsWrite + ?Sized),
    counts: &mut CountsRow,
    change: &EntityChange,
    sums: Vec<(Bytes, i64)>,
    blobs: u32,
) -> Result<(), storage::Error> {
    let entity = &change.entity;
    if change.rows.is_empty() && sums.is_empty() {
        return Ok(());
    }
    put_all(target, entity, &change.rows);
    for (key, sum) in sums {
        target.put(&layout::row(entity, &key), heliograph_contracts::entities::encode(&sum));
    }
    let (from, to) = layout::rows(entity, &Want::all());
    let deletes = change.rows.iter().any(|(_, value)| value.is_none());
    if deletes && target.scan(&from, &to, 1)?.is_empty() {
        target.delete(&layout::head(entity));
        return Ok(());
    }
    counts.changes += 1;
    rows::write(target, &layout::head(entity), &HeadRow { version: counts.changes, blobs });
    Ok(())
}

fn write_index(
    target: &mut (impl RowsWrite + ?Sized),
    counts: &mut CountsRow,
    change: &EntityChange,
) -> Result<(), storage::Error> {
    let Some((place, indexing)) = change.index.as_deref() else { return Ok(()) };
    let next = target.get(&layout::row(place, index::NEXT))?;
    let next = next.map_or(Ok(0), |next| decode::<i64>(&next));
    let next = next.map_err(|_| shard_rows::damage("number of an index"))?;
    put_all(target, place, &indexing.rows(&change.entity.id.key, next.cast_unsigned()));
    counts.changes += 1;
    rows::write(target, &layout::head(place), &HeadRow { version: counts.changes, blobs: 0 });
    Ok(())
}

fn put_all(
    target: &mut (impl RowsWrite + ?Sized),
    entity: &EntityPlace,
    rows: &[(Bytes, Option<Bytes>)],
) {
    for (key, value) in rows {
        match value {
            Some(value) => target.put(&layout::row(entity, key), value.clone()),
            None => target.delete(&layout::row(entity, key)),
        }
    }
}

/// Keeps the answer to what was done once.
fn remember(
    target: &mut (impl RowsWrite + ?Sized),
    counts: &mut CountsRow,
    time_ms: u64,
    change: &EntityChange,
    answer: Option<Bytes>,
) {
    let Cause::Once(once) = change.cause else { return };
    let key = layout::once(&change.entity, once);
    rows::write(target, &key, &OnceRow { answer });
    let due = layout::due(time_ms.saturating_add(ONCE_MS), &key);
    target.put(&due, shard_rows::KEY_ONLY);
    counts.remembered += 1;
}

/// Sets a timer or takes it back.
fn set(
    target: &mut (impl RowsWrite + ?Sized),
    time_ms: u64,
    entity: &EntityPlace,
    timer: &Timer,
) -> Result<(), storage::Error> {
    let key = layout::timer(entity, &timer.name);
    if let Some(earlier) = rows::read::<TimerRow>(target, &key)? {
        target.delete(&layout::due(earlier.due_ms, &key));
        target.delete(&key);
    }
    if let Some((after_ms, body)) = &timer.set {
        let due_ms = time_ms.saturating_add(*after_ms);
        rows::write(target, &key, &TimerRow { due_ms, body: body.clone(), set_ms: None });
        target.put(&layout::due(due_ms, &key), shard_rows::KEY_ONLY);
    }
    Ok(())
}

/// Notes on the timers that `change` has just set that they were set at `time_ms`.
pub(in crate::machine) fn stamp_timers(
    target: &mut (impl RowsWrite + ?Sized),
    change: &EntityChange,
    time_ms: u64,
) -> Result<(), storage::Error> {
    for timer in &change.timers {
        let key = layout::timer(&change.entity, &timer.name);
        if let Some(row) = rows::read::<TimerRow>(target, &key)? {
            rows::write(target, &key, &TimerRow { set_ms: Some(time_ms), ..row });
        }
    }
    Ok(())
}

/// Fires the timers that were set before a confirmed clock jump and are due in the skipped time.
///
/// Checks up to `limit` index entries, starting at the key `from`. Returns the key to continue at.
pub(in crate::machine) fn ring_skipped(
    target: &mut (impl RowsWrite + ?Sized),
    skipped: Skipped,
    from: &[u8],
    limit: usize,
) -> Result<Option<Bytes>, storage::Error> {
    let counts = rows::counts(target)?;
    let mut letters = Letters::new(counts);
    let first = layout::due_from(0);
    let end = layout::due_from(skipped.due_until_ms.saturating_add(1));
    let entries = target.scan(from.max(&first), &end, limit + 1)?;
    for (entry, _) in entries.iter().take(limit) {
        let (_, key, what) = layout::due_entry(entry).ok_or(shard_rows::damage("due entry"))?;
        let layout::DueRow::Timer(entity) = what else { continue };
        let timer: TimerRow =
            rows::read(target, key)?.ok_or(shard_rows::damage("due entry without its timer"))?;
        if timer.set_ms.is_none_or(|set_ms| set_ms < skipped.written_before_ms) {
            letters.put(target, &entity, entity.id.clone(), timer.body);
            target.delete(key);
            target.delete(entry);
        }
    }
    if letters.counts != counts {
        rows::write(target, &layout::counts(), &letters.counts);
    }
    Ok(entries.get(limit).map(|(entry, _)| Bytes::copy_from_slice(entry)))
}

/// What [`ring`] did.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::machine) struct Rung {
    /// Whether more is due.
    pub(in crate::machine) more: bool,
    /// See [`Applied`].
    pub(in crate::machine) is_posted: bool,
}

/// Does what is due, at most `limit` rows: timers become messages, what was done once is forgotten.
pub(in crate::machine) fn ring(
    target: &mut (impl RowsWrite + ?Sized),
    time_ms: u64,
    limit: usize,
) -> Result<Rung, storage::Error> {
    let counts = rows::counts(target)?;
    let mut letters = Letters::new(counts);
    let more = letters.ring(target, time_ms, limit)?;
    if letters.counts != counts {
        rows::write(target, &layout::counts(), &letters.counts);
    }
    Ok(Rung { more, is_posted: letters.is_posted })
}

impl Letters {
    /// See [`ring`]; answers whether there is more.
    fn ring(
        &mut self,
        target: &mut (impl RowsWrite + ?Sized),
        time_ms: u64,
        limit: usize,
    ) -> Result<bool, storage::Error> {
        // Mostly nothing is; and this range, which is always the same, is mostly known to be empty.
        if next_due(target)?.is_none_or(|due_ms| due_ms > time_ms) {
            return Ok(false);
        }
        let end = layout::due_from(time_ms.saturating_add(1));
        let due = target.scan(&layout::due_from(0), &end, limit + 1)?;
        for (entry, _) in due.iter().take(limit) {
            let (_, key, what) = layout::due_entry(entry).ok_or(shard_rows::damage("due entry"))?;
            match what {
                layout::DueRow::Once => self.counts.remembered -= 1,
                layout::DueRow::Timer(entity) => {
                    let timer: TimerRow = rows::read(target, key)?
                        .ok_or(shard_rows::damage("due entry without its timer"))?;
                    self.put(target, &entity, entity.id.clone(), timer.body);
                }
            }
            target.delete(key);
            target.delete(entry);
        }
        Ok(due.len() > limit)
    }
}

/// See [`EntityCommand::BeginEpoch`]: for who restores a shard, before anything is applied.
pub(in crate::machine) fn begin_epoch(
    target: &mut (impl RowsWrite + ?Sized),
) -> Result<(), storage::Error> {
    let mut counts = rows::counts(target)?;
    counts.epoch += 1;
    rows::write(target, &layout::counts(), &counts);
    Ok(())
}

/// Counts a message that its mailbox did not take: it was full, as any sender may find it.
pub(in crate::machine) fn note_refused(
    target: &mut (impl RowsWrite + ?Sized),
) -> Result<(), storage::Error> {
    let mut counts = rows::counts(target)?;
    counts.refused += 1;
    rows::write(target, &layout::counts(), &counts);
    Ok(())
}

/// What [`post`] left to be done.
#[derive(Debug)]
pub(in crate::machine) struct Posted {
    /// See [`Applied`].
    pub(in crate::machine) mail: Vec<Enqueue>,
    /// See [`Applied`].
    pub(in crate::machine) copies: Vec<Copied>,
    /// See [`Applied`].
    pub(in crate::machine) is_posted: bool,
}

/// Sends a message that no entity sends; `to` another shard, or to itself.
pub(in crate::machine) fn post(
    target: &mut (impl RowsWrite + ?Sized),
    to: Option<ShardId>,
    parcel: &Parcel,
) -> Result<Posted, storage::Error> {
    let counts = rows::counts(target)?;
    let mut letters = Letters::new(counts);
    letters.post(target, to, parcel)?;
    if letters.counts != counts {
        rows::write(target, &layout::counts(), &letters.counts);
    }
    let Letters { mail, copies, is_posted, .. } = letters;
    Ok(Posted { mail, copies, is_posted })
}

/// When the next row is due.
pub(in crate::machine) fn next_due(
    source: &(impl storage::RowsRead + ?Sized),
) -> Result<Option<u64>, storage::Error> {
    let first = source.scan(&layout::due_from(0), &layout::due_end(), 1)?;
    let Some((key, _)) = first.first() else { return Ok(None) };
    let (at_ms, ..) = layout::due_entry(key).ok_or(shard_rows::damage("due entry"))?;
    Ok(Some(at_ms))
}
