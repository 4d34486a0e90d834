//! The timers that delete old entries and abandoned groups.

use std::time::Duration;

use heliograph_cluster_api::entities::{
    EntityHandler, EntityKind, EntityMessage, HandlerError, RowRange, Transaction, TxnError,
};

use super::rows::{
    self, EXPIRY_RANGE, ExpiryRow, FORMER_MEMBERS_KEY, GROUP_KIND, HEAD_KEY, HeadRow, MEMBERS_KEY,
    MembersRow, NOTICES_KEY, RECORD_RANGE, ROSTER_RANGE, RecordRow, RosterChunk, SWEEP_TIMER,
    Timer, UsageRow,
};

/// Time after its last use at which a group is deleted. Key packages last equally long.
pub(super) const GROUP_TTL_MS: u64 = 180 * 24 * 60 * 60 * 1000;
/// Minimum time between two sweeps that have caught up. Without it, a busy group would need a
/// transaction for each entry that expires.
const MIN_SWEEP_INTERVAL_MS: u64 = 1000;
/// Maximum number of requests that one sweep reads.
const SWEEP_REQUESTS: usize = 128;
/// Number of deleted rows after which a sweep ends. With the 130 rows of the largest request and
/// the senders' usage, a sweep stays within the limit of a transaction.
const SWEEP_ROWS: usize = 600;

/// Entity handler that processes the timers of a group.
pub(crate) struct GroupHandler;

impl EntityHandler for GroupHandler {
    fn kind(&self) -> EntityKind {
        GROUP_KIND
    }

    fn is_large(&self) -> bool {
        true
    }

    fn on_message(
        &self,
        txn: &mut Transaction<'_>,
        message: &EntityMessage,
    ) -> Result<(), HandlerError> {
        match message.decode()? {
            Timer::Sweep => sweep(txn)?,
            Timer::ForgetIds(keys) => keys.iter().for_each(|key| txn.delete(key)),
        }
        Ok(())
    }
}

/// Deletes the oldest expired entries, or the group, and schedules the next sweep.
fn sweep(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let [from, to] = EXPIRY_RANGE;
    txn.prefetch([RowRange::single(HEAD_KEY), RowRange::new(from, to, SWEEP_REQUESTS)])?;
    let Some(mut head) = txn.get::<HeadRow>(HEAD_KEY)? else { return delete_records(txn) };
    let (now_ms, oldest) = (txn.shard_time()?, txn.scan::<ExpiryRow>(from, to, SWEEP_REQUESTS)?);
    let expired = oldest.iter().take_while(|(_, row)| row.expires_ms <= now_ms);
    txn.prefetch(expired.clone().map(|(_, row)| RowRange::single(&row.usage_key)))?;
    let (mut requests, mut deleted_rows) = (0, 0);
    for (key, row) in expired {
        if deleted_rows >= SWEEP_ROWS {
            break;
        }
        delete_request(txn, key, row)?;
        head.stored_bytes -= row.cost;
        requests += 1;
        deleted_rows += 1 + row.keys.len() + row.id_keys.len();
    }
    let group_expires_ms = head.used_ms + GROUP_TTL_MS;
    let delay_ms = match oldest.get(requests) {
        Some((_, next)) if next.expires_ms > now_ms => {
            (next.expires_ms - now_ms).max(MIN_SWEEP_INTERVAL_MS)
        }
        _ if head.stored_bytes > 0 => 0,
        _ if group_expires_ms > now_ms => group_expires_ms - now_ms,
        _ => return delete_group(txn),
    };
    head.sweep_ms = now_ms + delay_ms;
    txn.put(HEAD_KEY, &head);
    txn.set_timer(SWEEP_TIMER, Duration::from_millis(delay_ms), &Timer::Sweep);
    Ok(())
}

/// Deletes a group without entries. Its records follow in further sweeps.
fn delete_group(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let MembersRow(members) = txn.get(MEMBERS_KEY)?.unwrap_or_default();
    members.iter().for_each(|member| txn.delete(rows::last_sent_key(&member.key)));
    let [from, to] = ROSTER_RANGE;
    txn.scan::<RosterChunk>(from, to, usize::MAX)?.iter().for_each(|(key, _)| txn.delete(key));
    [HEAD_KEY, NOTICES_KEY, MEMBERS_KEY, FORMER_MEMBERS_KEY].iter().for_each(|key| txn.delete(key));
    delete_records(txn)
}

/// Deletes some records of a deleted group. The group cannot be created again meanwhile, because its
/// founding record is too old.
fn delete_records(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    let [from, to] = RECORD_RANGE;
    let records = txn.scan::<RecordRow>(from, to, SWEEP_ROWS)?;
    records.iter().for_each(|(key, _)| txn.delete(key));
    if records.len() == SWEEP_ROWS {
        txn.set_timer(SWEEP_TIMER, Duration::ZERO, &Timer::Sweep);
    }
    Ok(())
}

/// Deletes the rows of one request, and refunds their cost to the sender.
fn delete_request(txn: &mut Transaction<'_>, key: &[u8], row: &ExpiryRow) -> Result<(), TxnError> {
    txn.delete(key);
    row.keys.iter().for_each(|key| txn.delete(key));
    let remaining = Duration::from_millis(row.dedup_until_ms.saturating_sub(txn.shard_time()?));
    if remaining.is_zero() || row.id_keys.is_empty() {
        row.id_keys.iter().for_each(|key| txn.delete(key));
    } else {
        txn.set_timer(key, remaining, &Timer::ForgetIds(row.id_keys.clone()));
    }
    let UsageRow(used) = txn.get(&row.usage_key)?.unwrap_or_default();
    match used.saturating_sub(row.cost) {
        0 => txn.delete(&row.usage_key),
        used => txn.put(&row.usage_key, &UsageRow(used)),
    }
    Ok(())
}
