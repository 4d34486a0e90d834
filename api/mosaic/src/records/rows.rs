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
use heliograph_cluster_api::{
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
pub(crate) fn author_entity(key: &PublicKey) -> EntityId {
    EntityId::new(AUTHOR, &key.to_string()).expect("58 letters are a key")
}

/// The entity of what has this tag.
pub(crate) fn tag_entity(tag: Tag<'_>) -> EntityId {
    let hash = blake3::hash(tag.bytes());
    EntityId::new(TAG, &hash.to_hex()[..32]).expect("32 digits are a key")
}

/// Where a record is among its author's.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct RecordPosition(#[serde(with = "serde_bytes")] pub(crate) [u8; 48]);

impl RecordPosition {
    pub(crate) const BYTES: usize = 48;
    /// Before all others.
    pub(crate) const NEWEST: Self = Self([0; Self::BYTES]);

    pub(crate) fn from_id(id: &Reference) -> Self {
        Self(invert_timestamp(id.0))
    }

    pub(crate) fn id(&self) -> Reference {
        Reference(invert_timestamp(self.0))
    }

    /// Before all records that were made then or earlier.
    pub(crate) fn first_until(time: Timestamp) -> Self {
        let mut id = [0; Self::BYTES];
        id[..8].copy_from_slice(&time.0.to_be_bytes());
        Self(invert_timestamp(id))
    }

    /// Behind all records that were made then or later.
    pub(crate) fn last_since(time: Timestamp) -> Self {
        let mut position = Self::first_until(time);
        position.0[8..].fill(0xff);
        position
    }

    /// Its key in a list.
    pub(crate) fn to_key(&self, prefix: &[u8]) -> Vec<u8> {
        [prefix, &self.0].concat()
    }

    /// What stands at the end of a key.
    pub(crate) fn from_key(key: &[u8]) -> Option<Self> {
        key.last_chunk().copied().map(Self)
    }
}

fn invert_timestamp(mut bytes: [u8; 48]) -> [u8; 48] {
    bytes[..8].iter_mut().for_each(|byte| *byte = !*byte);
    bytes
}

/// The key of a record.
pub(crate) fn record_key(position: &RecordPosition) -> Vec<u8> {
    [b"r", &position.0[..]].concat()
}

/// Returns the key of an anonymous record's lease.
pub(crate) fn lease_key(position: &RecordPosition) -> Vec<u8> {
    position.to_key(b"l")
}

/// Before all records of this kind.
pub(crate) fn kind_prefix(kind: Kind) -> Vec<u8> {
    [b"k", &kind.0.to_be_bytes()[..]].concat()
}

/// Before all records that this key signed for another one.
pub(crate) fn signer_prefix(key: &PublicKey) -> Vec<u8> {
    [b"g", &key.0[..]].concat()
}

/// Before all records that name a blob and are by this key, or signed by it.
pub(crate) fn blob_link_prefix(hash: &[u8; 32], key: &PublicKey) -> Vec<u8> {
    [b"b", &hash[..], &key.0].concat()
}

/// Before all records that wait for a moderator.
pub(crate) const UNAPPROVED_PREFIX: &[u8] = b"u";

/// Before all records at this address.
pub(crate) fn address_prefix(address: &Reference) -> Vec<u8> {
    [b"a", &address.0[..16]].concat()
}

/// The key of what came as the one of this number.
pub(crate) fn arrival_key(seq: u64) -> Vec<u8> {
    [b"n", &seq.to_be_bytes()[..]].concat()
}

/// The key of what is told to listeners alone.
pub(crate) fn ephemeral_key(id: &Reference) -> Vec<u8> {
    [b"e", &id.0[..]].concat()
}

/// The key of what says that another key signs for the user.
pub(crate) fn subkey_key(key: &PublicKey) -> Vec<u8> {
    [b"s", &key.0[..]].concat()
}

/// The key of what says since when another key is revoked.
pub(crate) fn revocation_key(key: &PublicKey) -> Vec<u8> {
    [b"x", &key.0[..]].concat()
}

/// Before all key schedules in which this key says whose it is.
pub(crate) fn attestation_prefix(key: &PublicKey) -> Vec<u8> {
    [b"m", &key.0[..]].concat()
}

/// The key of what says that a user took this back.
pub(crate) fn tombstone_key(name: &[u8]) -> Vec<u8> {
    [b"w", name].concat()
}

/// What the entity has.
#[derive(Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct CountersRow {
    /// The number of what comes next.
    pub(crate) next_seq: u64,
    /// Records that are there.
    pub(crate) stored: u64,
}
impl Row for CountersRow {}

/// A record.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct RecordRow {
    /// When it came, shard time, milliseconds since the Unix epoch.
    pub(crate) received_ms: u64,
    /// As which one.
    pub(crate) seq: u64,
    /// All of it.
    pub(crate) content: RecordContent,
    pub(crate) audience: Audience,
    pub(crate) signer: SignerRow,
    /// What stands before its place in the index, beside what its kind, audience and signer say.
    pub(crate) index_prefixes: Vec<Bytes>,
}
impl Row for RecordRow {}

impl RecordRow {
    /// Returns the number of the record's bytes that are stored in this row.
    pub(crate) fn inline_bytes(&self) -> usize {
        match &self.content {
            RecordContent::Inline(bytes) => bytes.len(),
            RecordContent::Blob(_) | RecordContent::AtAuthor(_) => 0,
        }
    }

    /// What stands for a record in a list: the rest is with its author.
    pub(crate) fn reference(seq: u64, author: AuthorKey) -> Self {
        let (content, audience) = (RecordContent::AtAuthor(author), Audience::ByKind);
        Self {
            received_ms: 0,
            seq,
            content,
            audience,
            signer: SignerRow(None),
            index_prefixes: Vec::new(),
        }
    }
}

/// Who signed a record, where that is not its author.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SignerRow(#[serde(with = "serde_bytes")] pub(crate) Option<[u8; 32]>);
impl Row for SignerRow {}

impl SignerRow {
    pub(crate) fn from_record(record: &Record) -> Self {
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
    #[serde(rename = "OfKind")]
    ByKind,
    /// Its author and those whom it notifies, though its kind is for everybody.
    #[serde(rename = "Concerned")]
    Participants,
    /// The same, until a moderator approves of it.
    Unapproved,
}

/// Where a record's bytes are.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) enum RecordContent {
    /// Here.
    #[serde(rename = "Here")]
    Inline(Bytes),
    /// It is large.
    Blob(Blob),
    /// With its author.
    #[serde(rename = "Of")]
    AtAuthor(AuthorKey),
}

/// There is such a record.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct MarkerRow(pub(crate) bool);
impl Row for MarkerRow {}

/// A record that came, and whether it is only passing.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct ArrivalRow {
    pub(crate) position: RecordPosition,
    pub(crate) kind: u64,
    pub(crate) is_ephemeral: bool,
}
impl Row for ArrivalRow {}

/// Whose record it is.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct AuthorKey(#[serde(with = "serde_bytes")] pub(crate) [u8; 32]);
impl Row for AuthorKey {}

/// What the entity of a tag is told of a record that has it.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) enum TagUpdate {
    /// It is with its author.
    #[serde(rename = "There")]
    Added { position: RecordPosition, kind: u64, author: AuthorKey, is_ephemeral: bool },
    /// It is no more.
    #[serde(rename = "Gone")]
    Removed { position: RecordPosition, kind: u64 },
}
impl Row for TagUpdate {}

/// Which key schedule is in force, or the last record that was taken back.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct PositionRow(pub(crate) RecordPosition);
impl Row for PositionRow {}

/// The time before which another key counts as the user's: see [`heliograph_mosaic_wire::subkeys`].
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct SubkeyRow(pub(crate) u64);
impl Row for SubkeyRow {}

impl SubkeyRow {
    /// Whether a record that it signed counts, which was made and came then. A thief can date one back, but not have it come earlier.
    pub(crate) fn is_valid_for(self, created_at: Timestamp, received_ms: u64) -> bool {
        created_at.max(timestamp_from_ms(received_ms)).0 < self.0
    }
}

/// Milliseconds since the Unix epoch, as Mosaic counts.
pub(crate) fn timestamp_from_ms(ms: u64) -> Timestamp {
    Timestamp::from_unix(Duration::from_millis(ms))
}

/// What a user's records tell themselves: the time of this one is over.
#[derive(Clone, Copy, Serialize, Deserialize)]
pub(crate) struct EphemeralExpiry(#[serde(with = "serde_bytes")] pub(crate) [u8; 48]);
impl Row for EphemeralExpiry {}
