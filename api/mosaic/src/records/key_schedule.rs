//! Applies key schedules, the records in which users authorize and revoke subkeys.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mosaic_wire::{Record, Timestamp, subkeys};

use super::rows::{PositionRow, RecordPosition, SubkeyRow, revocation_key, subkey_key};

/// Maximum number of subkeys that one key schedule can authorize or revoke.
pub(super) const MAX_SUBKEYS: usize = 200;
/// Maximum number of a user's subkeys that may also act as the user, for example to read private
/// records, instead of only signing. Each must have signed a statement (attestation) that it
/// belongs to the user, and verifying that signature is costly.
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
    // Sort revoked subkeys first, so that they are kept if the list exceeds `MAX_SUBKEYS`. Dropping
    // an active subkey is safer, because that key then just cannot sign.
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

/// Handles the removal of the key schedule (list of subkeys) at `position`. If it was the user's
/// current schedule, its subkeys are no longer authorized.
pub(super) fn on_removed(
    txn: &mut Transaction<'_>,
    position: &RecordPosition,
) -> Result<(), TxnError> {
    let is_current =
        txn.get::<PositionRow>(b"s")?.is_some_and(|PositionRow(current)| current == *position);
    if is_current { clear_subkeys(txn) } else { Ok(()) }
}

/// Removes the authorization of all of the user's subkeys. Revocations are kept, because records
/// signed with a stolen subkey would otherwise become visible again.
fn clear_subkeys(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    for (key, _) in txn.scan::<SubkeyRow>(b"s\0", b"t", MAX_SUBKEYS)? {
        txn.delete(key);
    }
    Ok(())
}
