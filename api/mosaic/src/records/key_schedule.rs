//! What users' key schedules say of other keys.

use heliograph_cluster_api::entities::{Transaction, TxnError};
use heliograph_mosaic_wire::{Record, Timestamp, subkeys};

use super::rows::{PositionRow, RecordPosition, SubkeyRow, revocation_key, subkey_key};

/// Keys that one schedule may vouch for or revoke.
pub(super) const MAX_SUBKEYS: usize = 200;
/// Those of them that act for their user beyond signing: each costs a signature to check.
pub(crate) const MAX_ATTESTED_SUBKEYS: usize = 16;

/// From now on the keys of this schedule sign for the user, and no others. Whoever brings an old one changes nothing.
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
    // Of too many those count that are revoked: the others just sign nothing.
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

/// The schedule at this place is no more.
pub(super) fn on_removed(
    txn: &mut Transaction<'_>,
    position: &RecordPosition,
) -> Result<(), TxnError> {
    let is_current =
        txn.get::<PositionRow>(b"s")?.is_some_and(|PositionRow(current)| current == *position);
    if is_current { clear_subkeys(txn) } else { Ok(()) }
}

/// From now on no other key signs for the user. What was revoked stays so: else forgeries would come back.
fn clear_subkeys(txn: &mut Transaction<'_>) -> Result<(), TxnError> {
    for (key, _) in txn.scan::<SubkeyRow>(b"s\0", b"t", MAX_SUBKEYS)? {
        txn.delete(key);
    }
    Ok(())
}
