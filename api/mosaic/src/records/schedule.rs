//! What users' key schedules say of other keys.

use heliograph_contracts::entities::{Rows, Stop};
use heliograph_mosaic_wire::{Record, Timestamp, subkeys};

use super::rows::{InForce, Place, Subkey, revoked, subkey};

/// Keys that one schedule may vouch for or revoke.
pub(super) const SUBKEYS_MAX: usize = 200;
/// Those of them that act for their user beyond signing: each costs a signature to check.
pub(crate) const ATTESTED_MAX: usize = 16;

/// From now on the keys of this schedule sign for the user, and no others. Whoever brings an old one changes nothing.
pub(super) fn vouch(rows: &mut Rows<'_>, schedule: &Record, place: Place) -> Result<(), Stop> {
    if rows.get::<InForce>(b"s")?.is_some_and(|InForce(known)| known < place) {
        return Ok(());
    }
    rows.put(b"s", &InForce(place));
    disown(rows)?;
    let mut keys: Vec<_> = subkeys(schedule).into_iter().collect();
    // Of too many those count that are revoked: the others just sign nothing.
    keys.sort_by_key(|(_, until)| *until);
    for (key, until) in keys.into_iter().take(SUBKEYS_MAX) {
        rows.put(subkey(&key), &Subkey(until.0));
        match until {
            Timestamp::MAX => rows.delete(revoked(&key)),
            _ => rows.put(revoked(&key), &Subkey(until.0)),
        }
    }
    Ok(())
}

/// The schedule at this place is no more.
pub(super) fn removed(rows: &mut Rows<'_>, place: &Place) -> Result<(), Stop> {
    let is_in_force = rows.get::<InForce>(b"s")?.is_some_and(|InForce(known)| known == *place);
    if is_in_force { disown(rows) } else { Ok(()) }
}

/// From now on no other key signs for the user. What was revoked stays so: else forgeries would come back.
fn disown(rows: &mut Rows<'_>) -> Result<(), Stop> {
    for (known, _) in rows.scan::<Subkey>(b"s\0", b"t", SUBKEYS_MAX)? {
        rows.delete(known);
    }
    Ok(())
}
