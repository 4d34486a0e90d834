//! Applies commands to the rows of entities.

use bytes::Bytes;
use heliograph_cluster_api::entities::{
    ChangeCause, CommitOutcome, IdempotencyKey, Increment, MAX_ROW_BYTES, MAX_ROW_KEY_BYTES,
    RowRange, TimerUpdate, decode, index,
};
use heliograph_storage::{self as storage, BlobId, RowsRead, RowsWrite};

use super::{
    EntityAddress, EntityChange, EntityCommand, EntityOutcome, RoutedMessage, forks, layout,
    outbox::Outbox,
    rows::{self, BlobRefRow, CountsRow, HeadRow, IdempotencyRow, TimerRow},
};
use crate::{
    machine::{
        BlobOwner, Enqueue, Ownership, blobs::BlobTracker, quota::ledger::Ledger,
        rows as shard_rows,
    },
    model::ShardId,
};

/// Time for which a derived idempotency key is kept, in milliseconds in shard time. It is 1 day,
/// because the API guarantees that duration for the `Idempotency-Key` header.
const DERIVED_KEY_TTL_MS: u64 = 24 * 60 * 60 * 1000;
/// The same for a generated key, which may have no owner to pay for it. It must outlast the retries
/// of one call, during which each election can advance the shard time by 10 minutes.
const GENERATED_KEY_TTL_MS: u64 = 30 * 60 * 1000;

/// The result of applying an entity command. It also lists the work that the caller must do next,
/// such as storing messages in mailboxes.
#[derive(Debug)]
pub(crate) struct EntityApplyResult {
    pub(crate) outcome: EntityOutcome,
    /// Messages that the caller must store in this shard's mailboxes.
    pub(crate) mailbox_messages: Vec<Enqueue>,
    /// Whether new inbox or outbox messages are waiting for the leader to dispatch them.
    pub(crate) needs_dispatch: bool,
    /// Whether the command changed the rows of an entity (a replicated application object), or the
    /// index that lists that entity.
    pub(crate) is_changed: bool,
}

/// Applies an entity command to the shard's rows.
pub(crate) fn apply(
    target: &mut dyn RowsWrite,
    ledger: &mut Ledger,
    blobs: &mut BlobTracker,
    time_ms: u64,
    command: &EntityCommand,
) -> Result<EntityApplyResult, storage::Error> {
    let mut outbox = Outbox::load(target)?;
    let outcome = match command {
        EntityCommand::Change(change) => {
            EntityOutcome::Change(apply_change(target, &mut outbox, blobs, time_ms, change)?)
        }
        EntityCommand::Receive { from, epoch, first_seq, messages, scope } => {
            let sender = (*from, *epoch, scope.is_inherited);
            outbox.receive(target, sender, (*first_seq, messages))?
        }
        EntityCommand::TruncateOutbox { to, last_seq } => {
            outbox.truncate(target, *to, *last_seq)?
        }
        EntityCommand::DeadLetter { entity, seq, attempts, reason, detail } => {
            outbox.dead_letter(target, (entity, *seq), time_ms, (*attempts, *reason, detail))?
        }
        EntityCommand::ResolveDeadLetters { seqs, resolution } => {
            outbox.resolve_dead_letters(target, seqs, *resolution)?
        }
        EntityCommand::StartOutboxEpoch => {
            outbox.counts.epoch += 1;
            EntityOutcome::Done
        }
        EntityCommand::StartEpoch { wall_ms } => {
            start_epoch(target, &mut outbox.counts, *wall_ms)?;
            EntityOutcome::Done
        }
        EntityCommand::ForkOutbox(fork) => {
            forks::fork_outbox(target, &mut outbox.counts, &mut outbox.charges, *fork)?;
            outbox.needs_dispatch = true;
            EntityOutcome::Done
        }
    };
    outbox.write_counts(target, ledger)?;
    let Outbox { mailbox_messages, needs_dispatch, .. } = outbox;
    let is_changed = match command {
        EntityCommand::Change(change) => {
            let has_writes =
                !change.rows.is_empty() || !change.increments.is_empty() || change.index.is_some();
            has_writes && outcome == EntityOutcome::Change(CommitOutcome::Applied)
        }
        _ => false,
    };
    Ok(EntityApplyResult { outcome, mailbox_messages, needs_dispatch, is_changed })
}

/// Returns the outcome of a change that writes nothing, or else the entity's number of blobs.
pub(crate) fn check_change(
    target: &dyn RowsRead,
    blobs: &BlobTracker,
    time_ms: u64,
    change: &EntityChange,
) -> Result<Result<u32, CommitOutcome>, storage::Error> {
    let entity = &change.entity;
    match change.cause {
        ChangeCause::Request(idempotency_key) => {
            if let Some(stored) =
                rows::read::<IdempotencyRow>(target, &layout::idempotency(entity, idempotency_key))?
            {
                return Ok(Err(CommitOutcome::Duplicate(stored.response)));
            }
        }
        ChangeCause::Ensure(_) => {}
        ChangeCause::Message(seq) => {
            if target.get(&layout::inbox(entity, seq))?.is_none() {
                return Ok(Err(CommitOutcome::Duplicate(None)));
            }
        }
    }
    let head: Option<HeadRow> = rows::read(target, &layout::head(entity))?;
    let version = head.map_or(0, |head| head.version);
    if change.read_version.is_some_and(|read_version| read_version != version) {
        return Ok(Err(CommitOutcome::Conflict));
    }
    if change.response.is_none() {
        return Ok(Err(CommitOutcome::Applied));
    }
    // Nodes check the size of a change before they propose it. Check again here, so that a bug in
    // that check cannot stop the shard.
    if !is_storable(change) {
        return Ok(Err(CommitOutcome::TooLarge));
    }
    for (i, (_, uploaded)) in change.blobs.iter().enumerate() {
        let is_duplicate =
            change.blobs[..i].iter().any(|(_, other)| other.blob.id == uploaded.blob.id);
        if is_duplicate || !blobs.can_acquire(target, time_ms, uploaded)? {
            return Ok(Err(CommitOutcome::NotUploaded));
        }
    }
    Ok(Ok(head.map_or(0, |head| head.blob_count)))
}

/// Calls `visit` with the keys of the entity rows that applying `change` will probably read.
pub(crate) fn change_rows_to_read(change: &EntityChange, visit: &mut dyn FnMut(&[u8])) {
    let entity = &change.entity;
    visit(&layout::head(entity));
    match change.cause {
        ChangeCause::Request(key) => {
            let key = layout::idempotency(entity, key);
            visit(&key);
            visit(&shard_rows::layout::charge(&key));
        }
        ChangeCause::Message(seq) => visit(&layout::inbox(entity, seq)),
        ChangeCause::Ensure(_) => {}
    }
    let counters = change.increments.iter().map(|increment| &increment.key);
    for key in counters.clone() {
        visit(&layout::row(entity, key));
    }
    for key in change.rows.iter().map(|(key, _)| key).chain(counters) {
        visit(&shard_rows::layout::charge(&layout::row(entity, key)));
    }
    for timer in &change.timers {
        visit(&layout::timer(entity, &timer.name));
    }
    if let Some((index, _)) = change.index.as_deref() {
        visit(&layout::row(index, index::NEXT_SEQ_KEY));
    }
}

fn apply_change(
    target: &mut dyn RowsWrite,
    outbox: &mut Outbox,
    blobs: &mut BlobTracker,
    time_ms: u64,
    change: &EntityChange,
) -> Result<CommitOutcome, storage::Error> {
    let entity = &change.entity;
    let blob_count = match check_change(target, blobs, time_ms, change)? {
        Ok(blob_count) => blob_count,
        Err(outcome) => return Ok(outcome),
    };
    let Some(counters) = apply_increments(target, change)? else {
        // A counter would go out of bounds, so reject the change. Store the rejection under the
        // idempotency key. Otherwise, a delayed duplicate of the request could be applied after the
        // counter has changed.
        record_idempotency_key(target, &mut outbox.counts, time_ms, change, None);
        return Ok(CommitOutcome::OutOfBounds);
    };
    record_idempotency_key(target, &mut outbox.counts, time_ms, change, change.response.clone());
    if let ChangeCause::Message(seq) = change.cause {
        outbox.take_inbox(target, &layout::inbox(entity, seq))?;
    }
    for key in change.forgotten_requests.iter().map(|key| layout::idempotency(entity, *key)) {
        if let Some(IdempotencyRow { due_ms, .. }) = rows::read(target, &key)? {
            target.delete(&layout::due(due_ms, &key));
            target.delete(&key);
            outbox.counts.idempotency_keys -= 1;
        }
    }
    let blob_count = update_blob_refs(target, blobs, time_ms, change, blob_count)?;
    write_rows(target, &mut outbox.counts, change, counters, blob_count)?;
    write_index(target, &mut outbox.counts, change)?;
    for timer in &change.timers {
        apply_timer(target, outbox, time_ms, entity, timer)?;
    }
    for (shard, message) in &change.messages {
        outbox.route(target, *shard, message)?;
    }
    Ok(CommitOutcome::Applied)
}

fn is_storable(change: &EntityChange) -> bool {
    let fits = |key: &Bytes, value: Option<&Bytes>| {
        key.len() <= MAX_ROW_KEY_BYTES && value.is_none_or(|value| value.len() <= MAX_ROW_BYTES)
    };
    change.rows.iter().all(|(key, value)| fits(key, value.as_ref()))
        && change.index_payloads().all(|key| key.len() < MAX_ROW_KEY_BYTES)
        && change.increments.iter().all(|increment| fits(&increment.key, None))
        && change
            .timers
            .iter()
            .all(|timer| fits(&timer.name, timer.schedule.as_ref().map(|(_, body)| body)))
        && change.messages.iter().all(|(_, message)| message.is_storable())
        && change.response.as_ref().is_none_or(|response| response.len() <= MAX_ROW_BYTES)
}

/// Computes the new value of each counter row that `change` increments, without writing the rows.
///
/// Returns `None` if a counter would go out of bounds, or if one of the rows does not hold an
/// integer.
fn apply_increments(
    target: &dyn RowsRead,
    change: &EntityChange,
) -> Result<Option<Vec<(Bytes, i64)>>, storage::Error> {
    let mut counters: Vec<(Bytes, i64)> = Vec::new();
    for Increment { key, delta, min, max } in &change.increments {
        let index = match counters.iter().position(|(other, _)| other == key) {
            Some(index) => index,
            None => {
                let written = change.rows.iter().rev().find(|(written, _)| written == key);
                let value = match written {
                    Some((_, value)) => value.clone(),
                    None => target.get(&layout::row(&change.entity, key))?,
                };
                let Ok(current) = value.map_or(Ok(0), |value| decode(&value)) else {
                    return Ok(None);
                };
                counters.push((key.clone(), current));
                counters.len() - 1
            }
        };
        match counters[index].1.checked_add(*delta) {
            Some(total) if (*min..=*max).contains(&total) => counters[index].1 = total,
            _ => return Ok(None),
        }
    }
    Ok(Some(counters))
}

/// Updates an entity's references to blobs for one change. Releases the blobs of rows that are
/// deleted or get another blob, and records the newly attached blobs.
///
/// `blob_count` is the number of the entity's rows that reference a blob before the change. Returns
/// that number after the change.
fn update_blob_refs(
    target: &mut dyn RowsWrite,
    blobs: &mut BlobTracker,
    time_ms: u64,
    change: &EntityChange,
    mut blob_count: u32,
) -> Result<u32, storage::Error> {
    let entity = &change.entity;
    let deleted = change.rows.iter().filter(|(_, value)| value.is_none()).map(|(key, _)| key);
    for key in deleted.chain(change.blobs.iter().map(|(key, _)| key)) {
        if blob_count == 0 {
            break;
        }
        if let Some(value) = target.take(&layout::blob_ref(entity, key))? {
            let BlobRefRow { id, chunks } = shard_rows::decode(&value)?;
            let owner = BlobOwner::EntityRow(entity.clone(), key.clone());
            blobs.release(target, time_ms, (id, chunks), &owner)?;
            blob_count -= 1;
        }
    }
    for (key, uploaded) in &change.blobs {
        BlobTracker::acquire(target, uploaded, BlobOwner::EntityRow(entity.clone(), key.clone()))?;
        let row = BlobRefRow { id: BlobId(uploaded.blob.id), chunks: uploaded.blob.chunk_count() };
        blobs.acquired.push(row.id);
        rows::write(target, &layout::blob_ref(entity, key), &row);
        blob_count += 1;
    }
    Ok(blob_count)
}

fn write_rows(
    target: &mut dyn RowsWrite,
    counts: &mut CountsRow,
    change: &EntityChange,
    counters: Vec<(Bytes, i64)>,
    blob_count: u32,
) -> Result<(), storage::Error> {
    let entity = &change.entity;
    if change.rows.is_empty() && counters.is_empty() {
        return Ok(());
    }
    put_all(target, entity, &change.rows);
    for (key, total) in counters {
        target.put(&layout::row(entity, &key), heliograph_cluster_api::entities::encode(&total));
    }
    let (from, to) = layout::row_range(entity, &RowRange::all());
    let deletes = change.rows.iter().any(|(_, value)| value.is_none());
    if deletes && target.scan(&from, &to, 1)?.is_empty() {
        target.delete(&layout::head(entity));
        return Ok(());
    }
    counts.last_version += 1;
    let head = HeadRow { version: counts.last_version, blob_count };
    rows::write(target, &layout::head(entity), &head);
    Ok(())
}

fn write_index(
    target: &mut dyn RowsWrite,
    counts: &mut CountsRow,
    change: &EntityChange,
) -> Result<(), storage::Error> {
    let Some((index_address, indexing)) = change.index.as_deref() else { return Ok(()) };
    let next = target.get(&layout::row(index_address, index::NEXT_SEQ_KEY))?;
    let next = next.map_or(Ok(0), |next| decode::<i64>(&next));
    let next = next.map_err(|_| shard_rows::corruption("index sequence number"))?;
    put_all(target, index_address, &indexing.rows(&change.entity.id.key, next.cast_unsigned()));
    counts.last_version += 1;
    let head = HeadRow { version: counts.last_version, blob_count: 0 };
    rows::write(target, &layout::head(index_address), &head);
    Ok(())
}

fn put_all(target: &mut dyn RowsWrite, entity: &EntityAddress, rows: &[(Bytes, Option<Bytes>)]) {
    for (key, value) in rows {
        match value {
            Some(value) => target.put(&layout::row(entity, key), value.clone()),
            None => target.delete(&layout::row(entity, key)),
        }
    }
}

/// Stores a request's response under its idempotency key and schedules the key's expiry.
fn record_idempotency_key(
    target: &mut dyn RowsWrite,
    counts: &mut CountsRow,
    time_ms: u64,
    change: &EntityChange,
    response: Option<Bytes>,
) {
    let ChangeCause::Request(idempotency_key) = change.cause else { return };
    let key = layout::idempotency(&change.entity, idempotency_key);
    let is_generated = key.ends_with(&IdempotencyKey::GENERATED_SUFFIX);
    let ttl_ms = if is_generated { GENERATED_KEY_TTL_MS } else { DERIVED_KEY_TTL_MS };
    let due_ms = time_ms.saturating_add(ttl_ms);
    rows::write(target, &key, &IdempotencyRow { response, due_ms });
    target.put(&layout::due(due_ms, &key), shard_rows::KEY_ONLY);
    counts.idempotency_keys += 1;
}

/// Sets or cancels a timer of an entity (a replicated application object). When the timer fires, it
/// sends a message to that entity.
fn apply_timer(
    target: &mut dyn RowsWrite,
    outbox: &mut Outbox,
    time_ms: u64,
    entity: &EntityAddress,
    timer: &TimerUpdate,
) -> Result<(), storage::Error> {
    let key = layout::timer(entity, &timer.name);
    match rows::read::<TimerRow>(target, &key)? {
        Some(TimerRow { fired_seq: Some(seq), .. }) => {
            outbox.take_inbox(target, &layout::inbox(entity, seq))?;
        }
        Some(previous) => {
            target.delete(&layout::due(previous.due_ms, &key));
            target.delete(&key);
        }
        None => {}
    }
    if let Some((after_ms, body)) = &timer.schedule {
        let due_ms = time_ms.saturating_add(*after_ms);
        let row = TimerRow { due_ms, body: body.clone(), fired_seq: None };
        rows::write(target, &key, &row);
        target.put(&layout::due(due_ms, &key), shard_rows::KEY_ONLY);
    }
    Ok(())
}

/// The result of [`process_due`], which fires timers and deletes expired idempotency keys.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct DueResult {
    /// The time of the first timer or idempotency key that is still due.
    pub(crate) next_due_ms: Option<u64>,
    /// Whether new inbox or outbox messages are waiting for the leader to dispatch them.
    pub(crate) needs_dispatch: bool,
}

/// Fires the entity timers that are due at `time_ms`, and deletes expired idempotency keys. Handles
/// at most `limit` timers and keys in total. The caller knows that none is due before `from_ms`.
pub(crate) fn process_due(
    target: &mut dyn RowsWrite,
    ledger: &mut Ledger,
    (from_ms, time_ms): (u64, u64),
    limit: usize,
) -> Result<DueResult, storage::Error> {
    let end = layout::due_from(time_ms.saturating_add(1));
    let entries = target.scan(&layout::due_from(from_ms), &end, limit + 1)?;
    if entries.is_empty() {
        return Ok(DueResult::default());
    }
    let (entries, remaining) = entries.split_at(entries.len().min(limit));
    let mut outbox = Outbox::load(target)?;
    outbox.process_due(target, ledger, entries)?;
    outbox.write_counts(target, ledger)?;
    Ok(DueResult { next_due_ms: first_due_ms(remaining)?, needs_dispatch: outbox.needs_dispatch })
}

impl Outbox {
    /// Fires the timers and deletes the idempotency keys that `entries` of the due index name.
    fn process_due(
        &mut self,
        target: &mut dyn RowsWrite,
        ledger: &mut Ledger,
        entries: &[(Bytes, Bytes)],
    ) -> Result<(), storage::Error> {
        let ownership = Ownership::read(target)?;
        for (entry, _) in entries {
            let (_, key, kind) =
                layout::parse_due(entry).ok_or(shard_rows::corruption("due index key"))?;
            match kind {
                layout::DueKind::IdempotencyKey => {
                    self.counts.idempotency_keys -= 1;
                    ledger.update_row_charges(target, key, |_| None)?;
                    target.delete(key);
                }
                // After a split, the timer fires only in the shard that owns the entity.
                layout::DueKind::Timer(entity) if !ownership.owns(entity.slot) => {
                    target.delete(key)
                }
                layout::DueKind::Timer(entity) => {
                    let mut timer: TimerRow =
                        rows::read(target, key)?.ok_or(shard_rows::corruption(
                            "the index of timer deadlines refers to a timer that does not exist",
                        ))?;
                    let (from, body) = (entity.id.clone(), std::mem::take(&mut timer.body));
                    let timer_key = Some(Bytes::copy_from_slice(key));
                    timer.fired_seq = Some(self.push_inbox(target, &entity, from, body, timer_key));
                    rows::write(target, key, &timer);
                }
            }
            target.delete(entry);
        }
        Ok(())
    }
}

/// Applies [`EntityCommand::StartEpoch`].
fn start_epoch(
    target: &mut dyn RowsWrite,
    counts: &mut CountsRow,
    wall_ms: u64,
) -> Result<(), storage::Error> {
    let epoch = shard_rows::read_epoch(target)?.next(wall_ms);
    shard_rows::write_epoch(target, epoch);
    counts.epoch += 1;
    // Inbox numbers leave the cluster in the ids of dead letters, and in the ids that handlers
    // generate.
    counts.last_inbox_seq = counts.last_inbox_seq.max(epoch.0);
    Ok(())
}

/// Routes a message that does not come from an entity. `to` is the shard that held the recipient
/// before any split, or `None` if that shard also held the sender.
pub(crate) fn route(
    target: &mut dyn RowsWrite,
    ledger: &mut Ledger,
    to: Option<ShardId>,
    message: &RoutedMessage,
) -> Result<Outbox, storage::Error> {
    let mut outbox = Outbox::load(target)?;
    outbox.route(target, to, message)?;
    outbox.write_counts(target, ledger)?;
    Ok(outbox)
}

/// Returns the first shard time from `from_ms` to `until_ms` at which a timer fires or an
/// idempotency key expires.
pub(crate) fn next_due(
    source: &dyn RowsRead,
    from_ms: u64,
    until_ms: u64,
) -> Result<Option<u64>, storage::Error> {
    let end = layout::due_from(until_ms.saturating_add(1));
    first_due_ms(&source.scan(&layout::due_from(from_ms), &end, 1)?)
}

/// Returns the time of the first of some entries of the due index.
fn first_due_ms(entries: &[(Bytes, Bytes)]) -> Result<Option<u64>, storage::Error> {
    let Some((key, _)) = entries.first() else { return Ok(None) };
    let (at_ms, ..) = layout::parse_due(key).ok_or(shard_rows::corruption("due index key"))?;
    Ok(Some(at_ms))
}
