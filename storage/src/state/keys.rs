//! Key layout of the state store. Each key is a 4-byte big-endian prefix, called the *generation*,
//! followed by the key that the Raft group uses.
//!
//! A generation identifies one version of a group's full set of rows. Installing a snapshot writes
//! the new rows under the next generation.
//!
//! The upper 20 bits of a generation are the group id. The lower 12 bits count from 1 to 4,095 and
//! then start again at 1. A group's generations are therefore adjacent and never collide with those
//! of another group.
//!
//! Generation 0 holds the store's own metadata:
//!
//! | key | value |
//! |---|---|
//! | `00000000` | the layout version, u32 |
//! | `00000000` group u32 | a [`GroupMetaRow`] |
//! | `00000000` `changes` number u64 | only in the index: the location of a change record |

use std::path::PathBuf;

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::digest::Digest;
use crate::{Error, GroupId};

/// Maximum length in bytes of a key in the state store, including the 4-byte prefix that identifies
/// the Raft group and the version of its rows. The keys that the relay uses are much shorter.
pub const MAX_KEY_BYTES: usize = 1024;

/// Number of bits in the key prefix that hold the version of a Raft group's rows. Each snapshot
/// install uses the next version, so a version is reused after 4,095 installs. Reuse is safe,
/// because an install first deletes any old rows with the same prefix.
const COUNTER_BITS: u32 = 12;
const MAX_COUNTER: u32 = (1 << COUNTER_BITS) - 1;

/// Highest group id that fits in a generation. 256 shards and the metadata group need far fewer.
const MAX_GROUP_ID: u32 = (1 << (32 - COUNTER_BITS)) - 1;

const GROUP_ROW_VERSION: u8 = 3;
/// Size in bytes of the fixed-length fields in a Raft group's metadata row. The position of the
/// last applied log entry follows these fields.
const GROUP_ROW_HEADER_BYTES: usize = 1 + 4 + Digest::BYTES + 8 + 8 + 1;

/// Length in bytes of the prefix that starts every key in the state store. The prefix identifies
/// the Raft group and the version of its rows.
pub(crate) const PREFIX_BYTES: usize = 4;

/// A key prefix in the state store that identifies a Raft group and one version of its rows. Each
/// snapshot install writes its rows under a new prefix.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Generation(u32);

impl Generation {
    /// Returns the first generation of a group.
    ///
    /// # Panics
    /// Panics if the group id does not fit in 20 bits.
    pub(crate) fn first(group: GroupId) -> Self {
        assert!(
            group.0 <= MAX_GROUP_ID,
            "Raft group id {} exceeds the maximum of {MAX_GROUP_ID}",
            group.0
        );
        Self((group.0 << COUNTER_BITS) | 1)
    }

    /// Returns the key prefix for the next version of the Raft group's rows. The next installed
    /// snapshot stores its rows under this prefix.
    pub(crate) fn next(self) -> Self {
        let counter = self.0 & MAX_COUNTER;
        let next = if counter == MAX_COUNTER { 1 } else { counter + 1 };
        Self((self.0 & !MAX_COUNTER) | next)
    }

    /// Returns the store key for `key`, which is prefixed with this generation.
    pub(crate) fn key(self, key: &[u8]) -> Bytes {
        let mut out = BytesMut::with_capacity(PREFIX_BYTES + key.len());
        self.put_key(key, &mut out);
        out.freeze()
    }

    /// Appends the generation prefix and `key` to `out`.
    pub(crate) fn put_key(self, key: &[u8], out: &mut BytesMut) {
        out.put_u32(self.0);
        out.put_slice(key);
    }

    /// Returns the range of all store keys that start with this prefix.
    pub(crate) fn range(self) -> StoreKeyRange {
        StoreKeyRange { from: prefix(self.0), to: generation_end(self.0) }
    }

    /// Returns the key ranges that hold all other versions of the same group's rows.
    pub(crate) fn other_ranges(self) -> Vec<StoreKeyRange> {
        let first = self.0 & !MAX_COUNTER;
        let before = StoreKeyRange { from: prefix(first | 1), to: prefix(self.0) };
        let after =
            StoreKeyRange { from: generation_end(self.0), to: generation_end(first | MAX_COUNTER) };
        [before, after].into_iter().filter(|range| range.from < range.to).collect()
    }
}

/// A range of keys in the state store: `from <= key < to`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct StoreKeyRange {
    /// Inclusive lower bound.
    pub(crate) from: Bytes,
    /// Exclusive upper bound.
    pub(crate) to: Bytes,
}

/// Returns the smallest key that is greater than `key`.
pub(super) fn successor(key: &[u8]) -> Bytes {
    [key, &[0]].concat().into()
}

/// Returns the exclusive end of the range of store keys that start with the prefix `generation`.
fn generation_end(generation: u32) -> Bytes {
    // The range of keys with one prefix normally ends at the next higher prefix. For `u32::MAX`,
    // there is no higher prefix, so use the largest possible key instead.
    generation.checked_add(1).map_or_else(|| Bytes::from_static(&[0xff; MAX_KEY_BYTES]), prefix)
}

fn prefix(generation: u32) -> Bytes {
    Bytes::copy_from_slice(&generation.to_be_bytes())
}

/// A group's metadata row: its current generation, row digest and applied position.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GroupMetaRow {
    pub(crate) generation: Generation,
    /// Checksum of the Raft group's current rows. The checksum excludes the 4-byte prefix that the
    /// store adds to each key.
    pub(crate) digest: Digest,
    /// Number of the Raft group's log records that were synced when this checkpoint was written. If
    /// the log has fewer records at startup, it has lost data.
    pub(crate) log_records: u64,
    /// Total size of the current rows, as returned by `GroupState::row_bytes`.
    pub(crate) row_bytes: u64,
    pub(crate) applied: Option<Bytes>,
}

impl GroupMetaRow {
    /// Returns the metadata row for a Raft group that has not stored any data yet.
    pub(crate) fn empty(generation: Generation) -> Self {
        Self { generation, digest: Digest::default(), log_records: 0, row_bytes: 0, applied: None }
    }

    pub(crate) fn key(group: GroupId) -> Bytes {
        [[0; PREFIX_BYTES], group.0.to_be_bytes()].concat().into()
    }

    /// Returns the group id if `key` is the key of a group metadata row.
    pub(crate) fn group(key: &[u8]) -> Option<GroupId> {
        let group = key.strip_prefix(&[0; PREFIX_BYTES])?;
        Some(GroupId(u32::from_be_bytes(group.try_into().ok()?)))
    }

    /// Returns the key range that the store reserves for its own metadata. The range includes the
    /// metadata row of every Raft group.
    pub(crate) fn range() -> StoreKeyRange {
        StoreKeyRange { from: prefix(0), to: generation_end(0) }
    }

    pub(crate) fn encode(&self) -> Bytes {
        let applied = self.applied.as_deref().unwrap_or_default();
        let mut out = BytesMut::with_capacity(GROUP_ROW_HEADER_BYTES + applied.len());
        out.put_u8(GROUP_ROW_VERSION);
        out.put_u32(self.generation.0);
        self.digest.encode(&mut out);
        out.put_u64(self.log_records);
        out.put_u64(self.row_bytes);
        out.put_u8(u8::from(self.applied.is_some()));
        out.put_slice(applied);
        out.freeze()
    }

    pub(crate) fn decode(group: GroupId, row: &Bytes) -> Result<Self, Error> {
        let corruption_error = |reason| Error::Corruption {
            path: PathBuf::from(format!("state row of group {}", group.0)),
            offset: 0,
            reason,
        };
        if row.first() != Some(&GROUP_ROW_VERSION) {
            return Err(corruption_error(
                "the Raft group's metadata row has an unknown format version",
            ));
        }
        if row.len() < GROUP_ROW_HEADER_BYTES {
            return Err(corruption_error("the Raft group's metadata row is too short"));
        }
        let mut rest = row.slice(1..);
        let generation = rest.get_u32();
        if generation >> COUNTER_BITS != group.0 || generation & MAX_COUNTER == 0 {
            return Err(corruption_error(
                "the Raft group's metadata row names a key prefix that is not valid for this \
                 group",
            ));
        }
        let digest = Digest::decode(&mut rest);
        let log_records = rest.get_u64();
        let row_bytes = rest.get_u64();
        let applied = (rest.get_u8() == 1).then_some(rest);
        Ok(Self { generation: Generation(generation), digest, log_records, row_bytes, applied })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn generation_wraps_within_its_group() {
        let first = Generation::first(GroupId(7));
        let mut generation = first;
        for _ in 0..MAX_COUNTER {
            assert_eq!(generation.0 >> COUNTER_BITS, 7);
            assert_ne!(generation.0 & MAX_COUNTER, 0);
            generation = generation.next();
        }
        assert_eq!(generation, first);
    }

    #[test]
    fn other_ranges_cover_only_other_generations_of_group() {
        let second = Generation::first(GroupId(7)).next();
        let key = second.key(b"k");
        let other_ranges = second.other_ranges();
        assert_eq!(other_ranges.len(), 2);
        assert!(!other_ranges.iter().any(|range| range.from <= key && key < range.to));
        for other in [Generation::first(GroupId(7)), second.next()] {
            let key = other.key(b"k");
            assert!(other_ranges.iter().any(|range| range.from <= key && key < range.to));
        }
        for foreign in [Generation::first(GroupId(6)), Generation::first(GroupId(8))] {
            let key = foreign.key(b"k");
            assert!(!other_ranges.iter().any(|range| range.from <= key && key < range.to));
        }
        assert_eq!(Generation::first(GroupId(MAX_GROUP_ID)).other_ranges().len(), 1);
    }

    #[test]
    fn group_row_round_trips_and_rejects_wrong_group() {
        let generation = Generation::first(GroupId(3)).next();
        let mut digest = Digest::default();
        digest.add(b"k", b"v");
        for applied in [None, Some(Bytes::new()), Some(Bytes::from_static(b"at 9"))] {
            let row = GroupMetaRow { generation, digest, log_records: 7, row_bytes: 9, applied };
            assert_eq!(GroupMetaRow::decode(GroupId(3), &row.encode()).unwrap(), row);
            assert!(GroupMetaRow::decode(GroupId(4), &row.encode()).is_err());
            assert!(GroupMetaRow::decode(GroupId(3), &row.encode().slice(..20)).is_err());
        }
        let mut row =
            GroupMetaRow { log_records: 7, row_bytes: 9, ..GroupMetaRow::empty(generation) };
        row.applied = Some(Bytes::from_static(b"ab"));
        let expected =
            [&[3, 0, 0, 0x30, 2][..], &[0; Digest::BYTES + 7], &[7], &[0; 7], &[9, 1, b'a', b'b']];
        assert_eq!(row.encode(), expected.concat());
    }

    #[test]
    fn only_group_row_keys_parse_as_group() {
        assert_eq!(GroupMetaRow::group(&GroupMetaRow::key(GroupId(9))), Some(GroupId(9)));
        for other in [&[0; 4][..], &[0, 0, 0, 0, 1], &[0, 0, 0x10, 1, 0, 0, 0, 9], b"a"] {
            assert_eq!(GroupMetaRow::group(other), None);
        }
    }
}
