//! What is kept, and under which keys.
//!
//! A user's records are an entity under the user's key:
//!
//! ```text
//! (nothing)                                        how many came: Count
//! r  PLACE                                         a record: Kept
//! k  kind (8)  PLACE                               the same by its kind: Mark
//! a  nonce (8)  kind (8)  PLACE                    the same by its address: Signer
//! n  number (8)                                    in the order in which they came: Arrival
//! e  id (48)                                       what is told to listeners alone, for minutes: Kept
//! l  PLACE                                         the expiry of an anonymous record: Lease
//! s                                                the user's latest key schedule: InForce
//! s  key (32)                                      what it says of that key: Subkey
//! x  key (32)                                      that key was revoked, also by an earlier one: Subkey
//! w                                                the user took back all until then: InForce
//! w  id (48), or nonce (8)  kind (8)               … or one record, or what was at an address: InForce
//! ```
//!
//! PLACE is a record's id with its timestamp turned over, so that the newest comes first. What has a tag is listed in an
//! entity of the tag's own, in the same way but for `a` and `s`: so whom a record notifies finds it, and who looks for
//! answers to another one. All else is found in the index that each shard has of its users:
//!
//! ```text
//! r  PLACE                                         every record
//! k  kind (8)  PLACE                               those for everybody, by their kind
//! g  key (32)  PLACE                               … and by who signed them, if that is not the author
//! b  hash (32)  key (32)  PLACE                    those that name a blob, by author and by signer
//! m  key (32)  PLACE                               key schedules in which that key says whose it is
//! u  PLACE                                         those that wait for a moderator
//! ```
//!
//! Its news are the records for everybody: kind (8), who signed (32) if that is not the author, PLACE.

use std::time::Duration;

use bytes::Bytes;
use heliograph_contracts::{
    entities::{EntityId, EntityKind, Row},
    model::Blob,
};
use heliograph_mosaic_wire::{Kind, PublicKey, Record, Reference, Tag, Timestamp};
use serde::{Deserialize, Serialize};

/// A user's records.
pub(crate) const AUTHOR: EntityKind = EntityKind(30);
/// The cluster's own key.
pub(crate) const SERVER: EntityKind = EntityKind(32);
/// What has a tag.
pub(crate) const TAG: EntityKind = EntityKind(33);

/// The entity of a user's records.
pub(crate) fn author(key: &PublicKey) -> EntityId {
    EntityId::new(AUTHOR, &key.to_string()).expect("58 letters are a key")
}

/// The entity of what has this tag.
pub(crate) fn tagged(tag: Tag<'_>) -> EntityId {
    let hash = blake3::hash(tag.bytes());
    EntityId::new(TAG, &hash.to_hex()[..32]).expect("32 digits are a key")
}

/// Where a record is among its author's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct Place(#[serde(with = "serde_bytes")] pub(crate) [u8; 48]);

impl Place {
    pub(crate) const BYTES: usize = 48;
    /// Before all others.
    pub(crate) const NEWEST: Self = Self([0; Self::BYTES]);

    pub(crate) fn of(id: &Reference) -> Self {
        Self(turned(id.0))
    }

    pub(crate) fn id(&self) -> Reference {
        Reference(turned(self.0))
    }

    /// Before all records that were made then or earlier.
    pub(crate) fn until(time: Timestamp) -> Self {
        let mut id = [0; Self::BYTES];
        id[..8].copy_from_slice(&time.0.to_be_bytes());
        Self(turned(id))
    }

    /// Behind all records that were made then or later.
    pub(crate) fn since(time: Timestamp) -> Self {
        let mut place = Self::until(time);
        place.0[8..].fill(0xff);
        place
    }

    /// Its key in a list.
    pub(crate) fn under(&self, prefix: &[u8]) -> Vec<u8> {
        [prefix, &self.0].concat()
    }

    /// What stands at the end of a key.
    pub(crate) fn within(key: &[u8]) -> Option<Self> {
        key.last_chunk().copied().map(Self)
    }
}

fn turned(mut bytes: [u8; 48]) -> [u8; 48] {
    bytes[..8].iter_mut().for_each(|byte| *byte = !*byte);
    bytes
}

/// The key of a record.
pub(crate) fn record(place: &Place) -> Vec<u8> {
    [b"r", &place.0[..]].concat()
}

/// Returns the key of an anonymous record's lease.
pub(crate) fn lease(place: &Place) -> Vec<u8> {
    place.under(b"l")
}

/// Before all records of this kind.
pub(crate) fn of_kind(kind: Kind) -> Vec<u8> {
    [b"k", &kind.0.to_be_bytes()[..]].concat()
}

/// Before all records that this key signed for another one.
pub(crate) fn signed_by(key: &PublicKey) -> Vec<u8> {
    [b"g", &key.0[..]].concat()
}

/// Before all records that name a blob and are by this key, or signed by it.
pub(crate) fn naming(hash: &[u8; 32], key: &PublicKey) -> Vec<u8> {
    [b"b", &hash[..], &key.0].concat()
}

/// Before all records that wait for a moderator.
pub(crate) const UNAPPROVED: &[u8] = b"u";

/// Before all records at this address.
pub(crate) fn at(address: &Reference) -> Vec<u8> {
    [b"a", &address.0[..16]].concat()
}

/// The key of what came as the one of this number.
pub(crate) fn arrival(number: u64) -> Vec<u8> {
    [b"n", &number.to_be_bytes()[..]].concat()
}

/// The key of what is told to listeners alone.
pub(crate) fn passing(id: &Reference) -> Vec<u8> {
    [b"e", &id.0[..]].concat()
}

/// The key of what says that another key signs for the user.
pub(crate) fn subkey(key: &PublicKey) -> Vec<u8> {
    [b"s", &key.0[..]].concat()
}

/// The key of what says since when another key is revoked.
pub(crate) fn revoked(key: &PublicKey) -> Vec<u8> {
    [b"x", &key.0[..]].concat()
}

/// Before all key schedules in which this key says whose it is.
pub(crate) fn attesting(key: &PublicKey) -> Vec<u8> {
    [b"m", &key.0[..]].concat()
}

/// The key of what says that a user took this back.
pub(crate) fn withdrawn(name: &[u8]) -> Vec<u8> {
    [b"w", name].concat()
}

/// What the entity has.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Count {
    /// The number of what comes next.
    pub(crate) next: u64,
    /// Records that are there.
    pub(crate) there: u64,
}
impl Row for Count {}

/// A record.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Kept {
    /// When it came, shard time, milliseconds since the Unix epoch.
    pub(crate) received_ms: u64,
    /// As which one.
    pub(crate) number: u64,
    /// All of it.
    pub(crate) content: Content,
    pub(crate) audience: Audience,
    pub(crate) signer: Signer,
    /// What stands before its place in the index, beside what its kind, audience and signer say.
    pub(crate) indexed: Vec<Bytes>,
}
impl Row for Kept {}

impl Kept {
    /// Returns the number of the record's bytes that are stored in this row.
    pub(crate) fn inline_bytes(&self) -> usize {
        match &self.content {
            Content::Here(bytes) => bytes.len(),
            Content::Blob(_) | Content::Of(_) => 0,
        }
    }

    /// What stands for a record in a list: the rest is with its author.
    pub(crate) fn listed(number: u64, author: Author) -> Self {
        let (content, audience) = (Content::Of(author), Audience::OfKind);
        Self {
            received_ms: 0,
            number,
            content,
            audience,
            signer: Signer(None),
            indexed: Vec::new(),
        }
    }
}

/// Who signed a record, where that is not its author.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Signer(#[serde(with = "serde_bytes")] pub(crate) Option<[u8; 32]>);
impl Row for Signer {}

impl Signer {
    pub(crate) fn of(record: &Record) -> Self {
        Self((record.signer() != record.author()).then_some(record.signer().0))
    }

    pub(crate) fn key(self) -> Option<PublicKey> {
        self.0.map(PublicKey)
    }
}

/// Who gets a record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Audience {
    /// Whom its kind is for.
    OfKind,
    /// Its author and those whom it notifies, though its kind is for everybody.
    Concerned,
    /// The same, until a moderator approves of it.
    Unapproved,
}

/// Where a record's bytes are.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum Content {
    /// Here.
    Here(Bytes),
    /// It is large.
    Blob(Blob),
    /// With its author.
    Of(Author),
}

/// There is such a record.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Mark(pub(crate) bool);
impl Row for Mark {}

/// A record that came, and whether it is only passing.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Arrival {
    pub(crate) place: Place,
    pub(crate) kind: u64,
    pub(crate) is_passing: bool,
}
impl Row for Arrival {}

/// Whose record it is.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Author(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for Author {}

/// What the entity of a tag is told of a record that has it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum Listed {
    /// It is with its author.
    There { place: Place, kind: u64, author: Author, is_passing: bool },
    /// It is no more.
    Gone { place: Place, kind: u64 },
}
impl Row for Listed {}

/// Which key schedule is in force, or the last record that was taken back.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct InForce(pub(crate) Place);
impl Row for InForce {}

/// The time before which another key counts as the user's: see [`heliograph_mosaic_wire::subkeys`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Subkey(pub(crate) u64);
impl Row for Subkey {}

impl Subkey {
    /// Whether a record that it signed counts, which was made and came then. A thief can date one back, but not have it come earlier.
    pub(crate) fn signs(self, made: Timestamp, received_ms: u64) -> bool {
        made.max(timestamp(received_ms)).0 < self.0
    }
}

/// Milliseconds since the Unix epoch, as Mosaic counts.
pub(crate) fn timestamp(ms: u64) -> Timestamp {
    Timestamp::since_epoch(Duration::from_millis(ms))
}

/// What a user's records tell themselves: the time of this one is over.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct Passed(#[serde(with = "serde_bytes")] pub(crate) [u8; 48]);
impl Row for Passed {}
