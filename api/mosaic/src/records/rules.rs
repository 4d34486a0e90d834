//! What becomes of records, by what their kinds have servers do.

use std::{collections::BTreeSet, time::Duration};

use bytes::Bytes;
use heliograph_contracts::{
    entities::{CHANGE_PARTS_MAX, EntityId, Rows, Stop, Want},
    model::Uploaded,
};
use heliograph_mosaic_wire::{Duty, Kind, PublicKey, Readers, Record, Reference, Tag};
use serde::{Deserialize, Serialize};

use super::{
    rows::{
        Arrival, Audience, Author, Content, Count, InForce, Kept, Listed, Mark, Passed, Place,
        Signer, Subkey, UNAPPROVED, arrival, at, attesting, lease, naming, of_kind, passing,
        record as key, revoked, signed_by, subkey, tagged, withdrawn,
    },
    schedule::{self, SUBKEYS_MAX},
};
use crate::storage::lease::{Expiry, Lease, record_cost};

/// How long listeners have for what is told to them alone: a leader may die meanwhile. Nothing older is taken, so that
/// nobody tells it once more.
pub(crate) const PASSING: Duration = Duration::from_secs(5 * 60);
/// Maximum number of tags on a record. The server indexes every tag, and rejects a record with more.
/// Each tag costs another shard as much as a message. With 64 tags, a key schedule that replaces
/// another one still fits in one change.
pub(crate) const TAGS_MAX: usize = 64;
/// Records that are found by one tag. Of more the last that came: nobody fills an inbox so that nothing gets in any more.
const LISTED_MAX: u64 = 100_000;
/// Maximum number of submissions that are processed together. Fourteen records of 16 KiB use about
/// half of the bytes that a change may have.
pub(crate) const TOGETHER_MAX: usize = 14;
/// Maximum number of records that one change erases. Reading them takes at most 300 KiB.
const ERASED_MAX: usize = 19;
/// Upper bound on the rows, index keys, timers and messages that storing or removing a record
/// takes, not counting those for its tags.
const PARTS_PER_RECORD: usize = 16;
/// A tag takes one message. A link to a blob also takes index keys for the author and the signer.
const PARTS_PER_TAG: usize = 3;

/// What became of a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Taken {
    /// It is kept.
    New,
    /// It was there.
    Known,
    /// It was there, but not for all whom its kind is for.
    Withheld,
    /// A newer one is there in its place.
    Superseded,
    /// Its author does not vouch for the key that signed it.
    Unsigned,
    /// Its author took it back.
    Withdrawn,
}

/// The keys of the rows by which a record is judged.
struct Grounds {
    /// Of itself.
    there: Vec<u8>,
    /// Of what says that it was taken back: with all others, or alone.
    taken_back: [Vec<u8>; 2],
    /// Of what vouches for its signer, where that is not its author.
    other: Option<Vec<u8>>,
}

impl Grounds {
    fn of(record: &Record) -> Self {
        let (id, signer) = (record.id(), record.signer());
        let is_passing = record.kind().duty() == Duty::Ephemeral;
        Self {
            there: if is_passing { passing(&id) } else { key(&Place::of(&id)) },
            taken_back: [withdrawn(&[]), withdrawn(withdrawn_as(&id, &record.address()))],
            other: (signer != record.author()).then(|| subkey(&signer)),
        }
    }
}

/// Has all fetched at once that judging and keeping these records read for sure.
pub(crate) fn prefetch<'a>(
    rows: &mut Rows<'_>,
    records: impl IntoIterator<Item = &'a Record>,
) -> Result<(), Stop> {
    let mut wants = vec![Want::one(""), Want::one(withdrawn(&[]))];
    for record in records {
        let Grounds { there, taken_back: [_, alone], other } = Grounds::of(record);
        wants.extend([there, alone].into_iter().chain(other).map(Want::one));
        wants.extend(may_expire(record.kind()).then(|| Want::one(lease(&Place::of(&record.id())))));
        let is_replaceable = record.kind().duty() == Duty::Replaceable;
        wants.extend(is_replaceable.then(|| Want::prefixed(&at(&record.address()), 1)));
    }
    rows.prefetch(wants)
}

/// Why a record is not kept; `None` where it is to be. See [`prefetch`].
fn judge(rows: &mut Rows<'_>, record: &Record) -> Result<Option<Taken>, Stop> {
    let (kind, place) = (record.kind(), Place::of(&record.id()));
    let Grounds { there, taken_back, other } = Grounds::of(record);
    if let Some(other) = other {
        let now = rows.wall_clock()?;
        let signs =
            rows.get::<Subkey>(other)?.is_some_and(|key| key.signs(record.timestamp(), now));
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
    if let Some(kept) = rows.get::<Kept>(there)? {
        return Ok(Some(if kept.audience == Audience::OfKind {
            Taken::Known
        } else {
            Taken::Withheld
        }));
    }
    let is_superseded = kind.duty() == Duty::Replaceable && is_superseded(rows, record, place)?;
    Ok(is_superseded.then_some(Taken::Superseded))
}

/// Calls [`judge`], and updates the lease if the record is a duplicate of an anonymous record.
///
/// An anonymous duplicate renews the lease. Any other duplicate makes the record permanent.
pub(crate) fn judge_and_renew(
    rows: &mut Rows<'_>,
    record: &Record,
    filing: &Filing,
) -> Result<Option<Taken>, Stop> {
    let (taken, place) = (judge(rows, record)?, Place::of(&record.id()));
    if taken == Some(Taken::Known) && has_lease(rows, &place, record.kind())? {
        match filing.retention {
            Some(retention) => grant_lease(rows, record, retention)?,
            None => drop(Lease::release(rows, &lease(&place))?),
        }
    }
    Ok(taken)
}

/// Returns whether records of this kind can be anonymous data.
fn may_expire(kind: Kind) -> bool {
    kind.readers() == Some(Readers::Author)
}

fn has_lease(rows: &mut Rows<'_>, place: &Place, kind: Kind) -> Result<bool, Stop> {
    Ok(may_expire(kind) && rows.get::<Lease>(lease(place))?.is_some())
}

fn grant_lease(rows: &mut Rows<'_>, record: &Record, retention: Duration) -> Result<(), Stop> {
    let mut new = Lease::new(record_cost(record));
    new.address = Bytes::copy_from_slice(&record.address().0);
    new.lists = lists(record).into_iter().collect();
    new.grant(rows, &lease(&Place::of(&record.id())), retention)
}

/// Removes the record whose lease's timer has fired, unless the lease was renewed or released.
pub(crate) fn expire(rows: &mut Rows<'_>, expiry: &Expiry) -> Result<(), Stop> {
    let Some(lease) = expiry.due(rows)? else { return Ok(()) };
    let place = Place::within(&expiry.0).ok_or(Stop::Malformed)?;
    let address = lease.address[..].try_into().map_err(|_| Stop::Malformed)?;
    remove(rows, &place, &Reference(address))
}

/// Removes a record for an operator. Unlike [`remove`], this also unlists a large record's tags.
pub(crate) fn prune(rows: &mut Rows<'_>, record: &Record) -> Result<(), Stop> {
    let (place, kind) = (Place::of(&record.id()), record.kind());
    let kept = rows.get::<Kept>(key(&place))?;
    if kept.is_some_and(|kept| kept.inline_bytes() == 0) && !has_lease(rows, &place, kind)? {
        tell(rows, record, &Listed::Gone { place, kind: kind.0 });
    }
    remove(rows, &place, &record.address())
}

/// Whether a newer one is at its address. What a revoked key signed is in nobody's way.
fn is_superseded(rows: &mut Rows<'_>, record: &Record, place: Place) -> Result<bool, Stop> {
    let there = rows.scan_each::<Signer>(&[Want::prefixed(&at(&record.address()), 1)])?.pop();
    let there = there.and_then(|(key, signer)| Some((Place::within(&key)?, signer)));
    // Of two that are as old every server keeps the same one.
    let Some((newest, signer)) = there.filter(|(newest, _)| *newest < place) else {
        return Ok(false);
    };
    let Some(signer) = signer.key() else { return Ok(true) };
    let Some(signer) = rows.get::<Subkey>(revoked(&signer))? else { return Ok(true) };
    let kept = rows.get::<Kept>(key(&newest))?;
    Ok(kept.is_some_and(|kept| signer.signs(newest.id().timestamp(), kept.received_ms)))
}

/// How a record is to be kept.
pub(crate) struct Filing {
    pub(crate) audience: Audience,
    /// Of a key schedule: see [`heliograph_mosaic_wire::attested`].
    pub(crate) attested: Vec<PublicKey>,
    /// The time after which the record expires. `None` unless the record is anonymous.
    pub(crate) retention: Option<Duration>,
}

/// Keeps a record that was verified; `blob` has its bytes where they are too many for a row.
pub(crate) fn keep(
    rows: &mut Rows<'_>,
    record: &Record,
    filing: &Filing,
    blob: Option<&Uploaded>,
) -> Result<Taken, Stop> {
    if let Some(taken) = judge_and_renew(rows, record, filing)? {
        return Ok(taken);
    }
    let (place, address, kind) = (Place::of(&record.id()), record.address(), record.kind());
    let is_passing = kind.duty() == Duty::Ephemeral;
    let mut retention = filing.retention;
    if kind.duty() == Duty::Replaceable {
        for older in places(rows, &address, 1)? {
            // An anonymous update must not cause permanent data to expire.
            if !has_lease(rows, &older, kind)? {
                retention = None;
            }
            remove(rows, &older, &address)?;
        }
    }
    if let Some(retention) = retention {
        grant_lease(rows, record, retention)?;
    }
    let kept = Kept {
        received_ms: rows.wall_clock()?,
        number: arrived(rows, Arrival { place, kind: kind.0, is_passing })?,
        content: Content::Here(record.bytes().clone()),
        audience: filing.audience,
        signer: Signer::of(record),
        indexed: indexed(record, &filing.attested),
    };
    announce(rows, record, filing.audience);
    if is_passing {
        pass(rows, place, &kept);
        return Ok(Taken::New);
    }
    rows.put(place.under(&of_kind(kind)), &Mark(true));
    rows.put(place.under(&at(&address)), &kept.signer);
    index_keys(&place, kind, &kept).for_each(|key| rows.index(key));
    match blob {
        Some(blob) => {
            rows.put_blob(key(&place), blob, |blob| Kept { content: Content::Blob(blob), ..kept })
        }
        None => rows.put(key(&place), &kept),
    }
    if kind == Kind::KEY_SCHEDULE {
        schedule::vouch(rows, record, place)?;
    }
    Ok(Taken::New)
}

/// Tells the lists of its tags that a record has come, and those who follow all shards.
fn announce(rows: &mut Rows<'_>, record: &Record, audience: Audience) {
    let (place, kind, Signer(signer)) =
        (Place::of(&record.id()), record.kind(), Signer::of(record));
    if is_public(kind, audience) {
        rows.announce(
            [&kind.0.to_be_bytes()[..], signer.as_slice().as_flattened(), &place.0].concat(),
        );
    }
    let (author, is_passing) = (Author(record.author().0), kind.duty() == Duty::Ephemeral);
    tell(rows, record, &Listed::There { place, kind: kind.0, author, is_passing });
}

fn is_public(kind: Kind, audience: Audience) -> bool {
    kind.readers() == Some(Readers::Everybody) && audience == Audience::OfKind
}

/// See [`Kept::indexed`].
fn indexed(record: &Record, attested: &[PublicKey]) -> Vec<Bytes> {
    let keys = || Signer::of(record).key().into_iter().chain([record.author()]);
    let blobs = record.tags().filter_map(Tag::linked).filter_map(blob_within);
    let blobs = blobs.flat_map(|hash| keys().map(move |key| naming(&hash, &key)));
    blobs.chain(attested.iter().map(attesting)).map(Bytes::from).collect()
}

/// The hash that the last part of an address begins with.
fn blob_within(url: &[u8]) -> Option<[u8; 32]> {
    let name = url.rsplit(|byte| matches!(byte, b'/' | b':')).next()?;
    hex::FromHex::from_hex(name.get(..64)?).ok()
}

/// All keys of a record in the index.
fn index_keys(place: &Place, kind: Kind, kept: &Kept) -> impl Iterator<Item = Vec<u8>> {
    let mut lists: Vec<_> = kept.indexed.iter().map(|list| list.to_vec()).collect();
    if is_public(kind, kept.audience) {
        lists.extend(kept.signer.key().iter().map(signed_by).chain([of_kind(kind)]));
    } else if kept.audience == Audience::Unapproved {
        lists.push(UNAPPROVED.to_vec());
    }
    lists.into_iter().map(|list| place.under(&list)).chain([key(place)])
}

/// Says who gets a record that was withheld. Where that is everybody it comes anew, for those who listen.
pub(crate) fn moderate(
    rows: &mut Rows<'_>,
    record: &Record,
    audience: Audience,
) -> Result<(), Stop> {
    let (place, kind) = (Place::of(&record.id()), record.kind());
    let kept = rows.get::<Kept>(key(&place))?;
    let Some(mut kept) = kept.filter(|kept| ![Audience::OfKind, audience].contains(&kept.audience))
    else {
        return Ok(());
    };
    kept.audience = audience;
    rows.unindex(place.under(UNAPPROVED));
    if audience == Audience::OfKind {
        unlist(rows, &place, kind.0)?;
        tell(rows, record, &Listed::Gone { place, kind: kind.0 });
        kept.number = arrived(rows, Arrival { place, kind: kind.0, is_passing: false })?;
        rows.put(place.under(&of_kind(kind)), &Mark(true));
        index_keys(&place, kind, &kept).for_each(|key| rows.index(key));
        announce(rows, record, audience);
    }
    rows.put(key(&place), &kept);
    Ok(())
}

/// Returns the entities that index the record's tags, in the order of the tags.
pub(crate) fn tag_lists(record: &Record) -> impl Iterator<Item = EntityId> {
    // Release 0.2 stored records with any number of tags.
    record.tags().take(TAGS_MAX).map(tagged)
}

/// Returns the distinct entities that index the record's tags.
pub(crate) fn lists(record: &Record) -> BTreeSet<EntityId> {
    tag_lists(record).collect()
}

/// Returns how many of the leading records fit in one change. The first record always fits.
pub(crate) fn batch_len<'a>(records: impl IntoIterator<Item = &'a Record>) -> usize {
    let parts = |tags| PARTS_PER_RECORD + PARTS_PER_TAG * tags;
    let mut total = 0;
    let fits = |record: &&Record| {
        total += parts(record.tags().count());
        if record.kind().duty() == Duty::Replaceable {
            total += parts(TAGS_MAX);
        }
        total <= CHANGE_PARTS_MAX
    };
    records.into_iter().take_while(fits).count().max(1)
}

/// Returns an upper bound on the parts of a change that removing the record takes.
fn removal_parts(kept: &Kept) -> usize {
    let tags = match &kept.content {
        Content::Here(bytes) => {
            Record::read(bytes.clone()).map_or(0, |record| record.tags().take(TAGS_MAX).count())
        }
        Content::Blob(_) | Content::Of(_) => TAGS_MAX,
    };
    PARTS_PER_RECORD + kept.indexed.len() + tags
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
    let some = rows.scan::<Signer>([b"a", from].concat(), b"b", ERASED_MAX)?;
    let places = some.iter().filter_map(|(key, _)| Place::within(key));
    rows.prefetch(places.flat_map(|place| [key(&place), lease(&place)]).map(Want::one))?;
    // Removing the current key schedule also deletes one row for each subkey.
    let mut parts = SUBKEYS_MAX;
    for (key, _) in &some {
        // Behind the letter stands what the address has but for its author, and then the place.
        if let (Some(begins), Some(place)) = (key.get(1..17), Place::within(key))
            && place >= newest
        {
            parts += rows.get(self::key(&place))?.as_ref().map_or(0, removal_parts);
            if parts > CHANGE_PARTS_MAX {
                return Ok(Some(key[1..].to_vec()));
            }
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
    if kind == Kind::KEY_SCHEDULE.0 {
        schedule::removed(rows, place)?;
    }
    index_keys(place, Kind(kind), &kept).for_each(|key| rows.unindex(key));
    let gone = Listed::Gone { place: *place, kind };
    if may_expire(Kind(kind))
        && let Some(lease) = Lease::release(rows, &lease(place))?
    {
        lease.lists.iter().for_each(|list| rows.post(list, &gone));
        return Ok(());
    }
    // The tags of what is in a blob nobody knows here: its lists name something that is not there.
    if let Content::Here(bytes) = kept.content
        && let Ok(record) = Record::read(bytes)
    {
        tell(rows, &record, &gone);
    }
    Ok(())
}

/// The places of what is at an address, the newest first.
pub(crate) fn places(
    rows: &mut Rows<'_>,
    address: &Reference,
    most: usize,
) -> Result<Vec<Place>, Stop> {
    let found = rows.scan_each::<Signer>(&[Want::prefixed(&at(address), most)])?;
    Ok(found.iter().filter_map(|(key, _)| Place::within(key)).collect())
}

#[cfg(test)]
#[path = "rules_test.rs"]
mod tests;
