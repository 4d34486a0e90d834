//! Updates a user's stored subkeys from a key schedule. A key schedule is a record in which a user
//! authorizes and revokes subkeys.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mosaic_wire::{Record, Timestamp, subkeys};

use super::rows::{
    PositionRow, RecordPosition, SCHEDULE_KEY, SubkeyRow, revocation_key, subkey_key,
};

/// Maximum number of subkeys that one key schedule can authorize or revoke.
pub(super) const MAX_SUBKEYS: usize = 200;
/// Maximum number of subkeys per user that can act as the user, for example to read private
/// records. Other subkeys can only sign records.
///
/// To act as the user, a subkey must sign a statement (attestation) that it belongs to the user.
/// The number is limited because verifying these signatures is costly.
pub(crate) const MAX_ATTESTED_SUBKEYS: usize = 16;

/// Replaces the user's subkeys with the subkeys listed in the record `schedule`. Does nothing if a
/// newer list of subkeys is already in effect.
pub(super) fn apply(
    txn: &mut Transaction<'_>,
    schedule: &Record,
    position: RecordPosition,
) -> Result<(), TxnError> {
    if txn.get::<PositionRow>(SCHEDULE_KEY)?.is_some_and(|PositionRow(current)| current < position)
    {
        return Ok(());
    }
    txn.put(SCHEDULE_KEY, &PositionRow(position));
    clear_subkeys(txn)?;
    let mut keys: Vec<_> = subkeys(schedule).into_iter().collect();
    // Sort revoked subkeys first, so that revocations are kept when the list is truncated to
    // `MAX_SUBKEYS`. Losing an active subkey is safer than losing a revocation, because the only
    // effect is that the subkey cannot sign.
    keys.sort_by_key(|(_, until)| *until);
    for (key, until) in keys.into_iter().take(MAX_SUBKEYS) {
        txn.put(subkey_key(&key), &SubkeyRow(until.0));
        match until {
            Timestamp::MAX => txn.delete(revocation_key(&key)),
            _ => txn.put(revocation_key(&key), &SubkeyRow(until.0)),
        }
    }
    Ok(())
}

/// Called when the key schedule (a user's list of subkeys) at `position` is removed. If that
/// schedule was the user's current one, removes the authorization of all subkeys in the schedule.
pub(super) fn on_removed(
    txn: &mut Transaction<'_>,
    position: &RecordPosition,
) -> Result<(), TxnError> {
    let is_current = txn
        .get::<PositionRow>(SCHEDULE_KEY)?
        .is_some_and(|PositionRow(current)| current == *position);
    if is_current { clear_subkeys(txn) } else { Ok(()) }
}

/// Removes the authorization of all of the user's subkeys. Keeps the rows that mark subkeys as
/// revoked. Without those rows, records signed with a stolen subkey would become visible again.
fn clear_subkeys(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    for (key, _) in txn.scan::<SubkeyRow>(b"s\0", b"t", MAX_SUBKEYS)? {
        txn.delete(key);
    }
    Ok(())
}
