//! What becomes of records, by what their kinds have servers do.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use heliograph_contracts::{
    entities::{EntityId, Rows, Stop, Want},
    model::Uploaded,
};
use heliograph_mosaic_wire::{Duty, Kind, PublicKey, Readers, Record, Reference, Tag, subkeys};
use serde::{Deserialize, Serialize};

use super::rows::{
    Arrival, Audience, Author, Content, Count, InForce, Kept, Listed, Mark, Passed, Place, Subkey,
    UNAPPROVED, arrival, at, naming, of_kind, passing, record as key, signed_by, subkey, tagged,
    withdrawn,
};

/// How long listeners have for what is told to them alone: a leader may die meanwhile. Nothing older is taken, so that
/// nobody tells it once more.
pub(crate) const PASSING: Duration = Duration::from_secs(5 * 60);
/// Keys that one user may vouch for or revoke.
const SUBKEYS_MAX: usize = 200;
/// Tags by which a record is found; people write one or two. Each costs another shard as much as a message.
pub(crate) const TAGS_MAX: usize = 8;
/// Records that are found by one tag. Of more the last that came: nobody fills an inbox so that nothing gets in any more.
const LISTED_MAX: u64 = 100_000;
/// Records that are taken away at once: each is up to 24 rows and messages, of the thousand that a change may have.
const ERASED_MAX: usize = 30;

/// What became of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Taken {
    /// It is kept.
    New,
    /// It was there.
    Known,
    /// A newer one is there in its place.
    Superseded,
    /// Its author does not vouch for the key that signed it.
    Unsigned,
    /// Its author took it back.
    Withdrawn,
}

/// Why a record is not kept; `None` where it is to be.
pub(crate) fn judge(rows: &mut Rows<'_>, record: &Record) -> Result<Option<Taken>, Stop> {
    let (kind, signer, place) = (record.kind(), record.signer(), Place::of(&record.id()));
    let there = if kind.duty() == Duty::Ephemeral { passing(&record.id()) } else { key(&place) };
    let taken_back = [withdrawn(&[]), withdrawn(withdrawn_as(&place.id(), &record.address()))];
    let other = (signer != record.author()).then(|| subkey(&signer));
    let older =
        (kind.duty() == Duty::Replaceable).then(|| Want::prefixed(&at(&record.address()), 1));
    let read = taken_back.iter().chain(&other).chain([&there]).map(Want::one);
    rows.prefetch(read.chain(older).chain([Want::one("")]))?;
    if let Some(other) = other {
        let now = rows.now()?;
        let signs = rows.get::<Subkey>(other)?.is_some_and(|key| key.signs(record, now));
        // Who could vouch for themselves would be rid by nobody.
        if !signs || kind == Kind::KEY_SCHEDULE {
            return Ok(Some(Taken::Unsigned));
        }
    }
    for name in taken_back {
        if rows.get::<InForce>(name)?.is_some_and(|InForce(last)| last <= place) {
            return Ok(Some(Taken::Withdrawn));
        }
    }
    if rows.get::<Kept>(there)?.is_some() {
        return Ok(Some(Taken::Known));
    }
    if kind.duty() == Duty::Replaceable {
        let newest = places(rows, &record.address(), 1)?.pop();
        // Of two that are as old every server keeps the same one.
        return Ok(newest.filter(|newest| *newest < place).map(|_| Taken::Superseded));
    }
    Ok(None)
}

/// Keeps a record that was verified; `blob` has its bytes where they are too many for a row.
pub(crate) fn keep(
    rows: &mut Rows<'_>,
    record: &Record,
    audience: Audience,
    blob: Option<&Uploaded>,
) -> Result<Taken, Stop> {
    if let Some(taken) = judge(rows, record)? {
        return Ok(taken);
    }
    let (place, address, kind) = (Place::of(&record.id()), record.address(), record.kind());
    let is_passing = kind.duty() == Duty::Ephemeral;
    if kind.duty() == Duty::Replaceable {
        for older in places(rows, &address, 1)? {
            remove(rows, &older, &address)?;
        }
    }
    let number = arrived(rows, Arrival { place, kind: kind.0, is_passing })?;
    let received_ms = rows.now()?;
    let indexed = indexed(record);
    let kept = |content| Kept { received_ms, number, content, audience, indexed: indexed.clone() };
    let here = Content::Here(record.bytes().clone());
    if is_passing {
        pass(rows, place, &kept(here));
    } else {
        match blob {
            Some(blob) => rows.put_blob(key(&place), blob, |blob| kept(Content::Blob(blob))),
            None => rows.put(key(&place), &kept(here)),
        }
        rows.put(place.under(&of_kind(kind)), &Mark(true));
        rows.put(place.under(&at(&address)), &Mark(true));
        index_keys(&place, kind, audience, &indexed).for_each(|key| rows.index(key));
        if kind == Kind::KEY_SCHEDULE {
            vouch(rows, record, place)?;
        }
    }
    if is_public(kind) {
        let other = (record.signer() != record.author()).then_some(record.signer().0);
        rows.announce(
            [&kind.0.to_be_bytes()[..], other.as_slice().as_flattened(), &place.0].concat(),
        );
    }
    let author = Author(record.author().0);
    tell(rows, record, &Listed::There { place, kind: kind.0, author, is_passing });
    Ok(Taken::New)
}

fn is_public(kind: Kind) -> bool {
    kind.readers() == Some(Readers::Everybody)
}

/// See [`Kept::indexed`].
fn indexed(record: &Record) -> Vec<Bytes> {
    let signer = record.signer();
    let other = (is_public(record.kind()) && signer != record.author()).then(|| signed_by(&signer));
    let blobs = record.tags().filter_map(Tag::linked).filter_map(blob_within).take(TAGS_MAX);
    blobs.map(|hash| naming(&hash, &signer)).chain(other).map(Bytes::from).collect()
}

/// The hash that the last part of an address begins with.
fn blob_within(url: &[u8]) -> Option<[u8; 32]> {
    let name = url.rsplit(|byte| matches!(byte, b'/' | b':')).next()?;
    hex::FromHex::from_hex(name.get(..64)?).ok()
}

/// All keys of a record in the index.
fn index_keys(
    place: &Place,
    kind: Kind,
    audience: Audience,
    indexed: &[Bytes],
) -> impl Iterator<Item = Vec<u8>> {
    let by_kind = is_public(kind).then(|| place.under(&of_kind(kind)));
    let waits = (audience == Audience::Unapproved).then(|| place.under(UNAPPROVED));
    indexed.iter().map(|prefix| place.under(prefix)).chain(by_kind).chain(waits).chain([key(place)])
}

/// A moderator says who gets a record that waited for one.
pub(crate) fn moderate(rows: &mut Rows<'_>, place: &Place, audience: Audience) -> Result<(), Stop> {
    if let Some(kept) = rows.get::<Kept>(key(place))?
        && kept.audience == Audience::Unapproved
    {
        rows.put(key(place), &Kept { audience, ..kept });
        rows.unindex(place.under(UNAPPROVED));
    }
    Ok(())
}

/// Who lists a record. What its author alone may read nobody else finds.
pub(crate) fn lists(record: &Record) -> BTreeSet<EntityId> {
    let is_private = record.kind().readers() == Some(Readers::Author);
    let most = if is_private { 0 } else { TAGS_MAX };
    record.tags().take(most).map(tagged).collect()
}

fn tell(rows: &mut Rows<'_>, record: &Record, listed: &Listed) {
    for list in lists(record) {
        rows.post(&list, listed);
    }
}

/// A tag is told of a record.
pub(crate) fn listed(rows: &mut Rows<'_>, listed: Listed) -> Result<(), Stop> {
    let (place, kind, author, is_passing) = match listed {
        Listed::There { place, kind, author, is_passing } => (place, kind, author, is_passing),
        Listed::Gone { place, kind } => return unlist(rows, &place, kind),
    };
    let Count { next, there } = rows.get("")?.unwrap_or_default();
    if there >= LISTED_MAX && !is_passing {
        let mut oldest = rows.scan::<Arrival>(arrival(0), arrival(next), 1)?;
        if let Some((_, Arrival { place, kind, .. })) = oldest.pop() {
            unlist(rows, &place, kind)?;
        }
    }
    let number = arrived(rows, Arrival { place, kind, is_passing })?;
    let kept = Kept::listed(number, author);
    if is_passing {
        pass(rows, place, &kept);
    } else {
        rows.put(key(&place), &kept);
        rows.put(place.under(&of_kind(Kind(kind))), &Mark(true));
    }
    Ok(())
}

/// Takes what is at a place off all lists of the entity but that of addresses.
fn unlist(rows: &mut Rows<'_>, place: &Place, kind: u64) -> Result<(), Stop> {
    if let Some(kept) = rows.get::<Kept>(key(place))? {
        rows.delete(key(place));
        rows.delete(place.under(&of_kind(Kind(kind))));
        rows.delete(arrival(kept.number));
        let Count { next, there } = rows.get("")?.unwrap_or_default();
        rows.put("", &Count { next, there: there.saturating_sub(1) });
    }
    Ok(())
}

/// From now on the keys of this schedule sign for the user, and no others. Whoever brings an old one changes nothing.
fn vouch(rows: &mut Rows<'_>, schedule: &Record, place: Place) -> Result<(), Stop> {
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
    }
    Ok(())
}

/// From now on no other key signs for the user.
fn disown(rows: &mut Rows<'_>) -> Result<(), Stop> {
    for (known, _) in rows.scan::<Subkey>(b"s\0", b"t", SUBKEYS_MAX)? {
        rows.delete(known);
    }
    Ok(())
}

/// Has listeners hear of a record that nobody else gets.
fn pass(rows: &mut Rows<'_>, place: Place, kept: &Kept) {
    let id = place.id();
    rows.put(passing(&id), kept);
    // One may be dated ahead by as much as it may be old.
    rows.later(id.0, 2 * PASSING, &Passed(id.0));
}

/// The time of what was passing is over.
pub(crate) fn passed(rows: &mut Rows<'_>, Passed(id): &Passed) -> Result<(), Stop> {
    let key = passing(&Reference(*id));
    if let Some(passing) = rows.get::<Kept>(&key)? {
        rows.delete(arrival(passing.number));
        rows.delete(key);
    }
    Ok(())
}

/// Notes what comes, and answers its number.
fn arrived(rows: &mut Rows<'_>, came: Arrival) -> Result<u64, Stop> {
    let Count { next, there } = rows.get("")?.unwrap_or_default();
    rows.put(arrival(next), &came);
    rows.put("", &Count { next: next + 1, there: there + u64::from(!came.is_passing) });
    Ok(next)
}

/// Takes those of some of a user's records away that are as old as `newest` or older, from this key of an address on;
/// answers where to go on.
pub(crate) fn erase(
    rows: &mut Rows<'_>,
    user: &PublicKey,
    newest: Place,
    from: &[u8],
) -> Result<Option<Vec<u8>>, Stop> {
    let some = rows.scan::<Mark>([b"a", from].concat(), b"b", ERASED_MAX)?;
    let places = some.iter().filter_map(|(key, _)| Place::within(key));
    rows.prefetch(places.map(|place| Want::one(key(&place))))?;
    for (key, _) in &some {
        // Behind the letter stands what the address has but for its author, and then the place.
        if let (Some(begins), Some(place)) = (key.get(1..17), Place::within(key))
            && place >= newest
        {
            let address = [begins, &user.0].concat().try_into();
            remove(rows, &place, &Reference(address.expect("16 bytes and 32")))?;
        }
    }
    let last = some.get(ERASED_MAX - 1);
    Ok(last.map(|(key, _)| [&key[1..], &[0]].concat()))
}

/// Under which name: of what is replaceable those before it are not wanted again either.
fn withdrawn_as<'a>(id: &'a Reference, address: &'a Reference) -> &'a [u8] {
    let kind = address.address().expect("records have one").kind;
    if kind.duty() == Duty::Replaceable { &address.0[..16] } else { &id.0 }
}

/// Takes a record away for its author.
pub(crate) fn withdraw(
    rows: &mut Rows<'_>,
    place: &Place,
    address: &Reference,
) -> Result<(), Stop> {
    note_withdrawn(rows, withdrawn_as(&place.id(), address), *place)?;
    remove(rows, place, address)
}

/// Whether a user ever published something here.
pub(crate) fn has_some(rows: &mut Rows<'_>) -> Result<bool, Stop> {
    Ok(rows.get::<Count>("")?.is_some())
}

/// Has nothing come again that is as old as `newest` or older.
pub(crate) fn withdraw_all(rows: &mut Rows<'_>, newest: Place) -> Result<(), Stop> {
    note_withdrawn(rows, &[], newest)
}

fn note_withdrawn(rows: &mut Rows<'_>, name: &[u8], newest: Place) -> Result<(), Stop> {
    if rows.get::<InForce>(withdrawn(name))?.is_none_or(|InForce(known)| newest < known) {
        rows.put(withdrawn(name), &InForce(newest));
    }
    Ok(())
}

/// Takes a record away, from those who list it as well.
pub(crate) fn remove(rows: &mut Rows<'_>, place: &Place, address: &Reference) -> Result<(), Stop> {
    let Some(kept) = rows.get::<Kept>(key(place))? else {
        // Listeners may still hear of it.
        return passed(rows, &Passed(place.id().0));
    };
    let kind = address.address().expect("records have one").kind.0;
    unlist(rows, place, kind)?;
    rows.delete(place.under(&at(address)));
    if kind == Kind::KEY_SCHEDULE.0
        && rows.get::<InForce>(b"s")?.is_some_and(|InForce(known)| known == *place)
    {
        disown(rows)?;
    }
    index_keys(place, Kind(kind), kept.audience, &kept.indexed).for_each(|key| rows.unindex(key));
    // The tags of what is in a blob nobody knows here: its lists name something that is not there.
    if let Content::Here(bytes) = kept.content
        && let Ok(record) = Record::read(bytes)
    {
        tell(rows, &record, &Listed::Gone { place: *place, kind });
    }
    Ok(())
}

/// The places of what is at an address, the newest first.
pub(crate) fn places(
    rows: &mut Rows<'_>,
    address: &Reference,
    most: usize,
) -> Result<Vec<Place>, Stop> {
    let found = rows.scan_each::<Mark>(&[Want::prefixed(&at(address), most)])?;
    Ok(found.iter().filter_map(|(key, _)| Place::within(key)).collect())
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
