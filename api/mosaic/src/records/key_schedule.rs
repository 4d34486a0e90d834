//! Applies key schedules, the records in which users authorize and revoke subkeys.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mosaic_wire::{Record, Timestamp, subkeys};

use super::rows::{PositionRow, RecordPosition, SubkeyRow, revocation_key, subkey_key};

/// Maximum number of subkeys that one key schedule can authorize or revoke.
pub(super) const MAX_SUBKEYS: usize = 200;
/// Maximum number of attested subkeys, which can act for their user beyond signing. Each one costs
/// a signature verification.
pub(crate) const MAX_ATTESTED_SUBKEYS: usize = 16;

/// Replaces the user's subkeys with those in `schedule`. Does nothing if a newer schedule is
/// already in effect.
pub(super) fn apply(
    txn: &mut Transaction<'_>,
    schedule: &Record,
    position: RecordPosition,
) -> Result<(), TxnError> {
    if txn.get::<PositionRow>(b"s")?.is_some_and(|PositionRow(current)| current < position) {
        return Ok(());
    }
    txn.put(b"s", &PositionRow(position));
    clear_subkeys(txn)?;
    let mut keys: Vec<_> = subkeys(schedule).into_iter().collect();
    // If there are too many subkeys, keep the revoked ones first. An omitted subkey merely cannot
    // sign.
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

/// Clears the user's subkeys if the removed schedule at `position` was the one in effect.
pub(super) fn on_removed(
    txn: &mut Transaction<'_>,
    position: &RecordPosition,
) -> Result<(), TxnError> {
    let is_current =
        txn.get::<PositionRow>(b"s")?.is_some_and(|PositionRow(current)| current == *position);
    if is_current { clear_subkeys(txn) } else { Ok(()) }
}

/// Removes all of the user's subkey authorizations. Revocations are kept, because forged records
/// would otherwise become visible again.
fn clear_subkeys(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    for (key, _) in txn.scan::<SubkeyRow>(b"s\0", b"t", MAX_SUBKEYS)? {
        txn.delete(key);
    }
    Ok(())
}
