//! An order-independent digest of a set of rows: the sum of their 128-bit hashes.
//!
//! Per-row checksums cannot detect stale or missing rows, but the digest can. Each checkpoint
//! subtracts the old rows, adds the new ones, and saves the result in the group's metadata row. Any
//! full scan of the rows is compared with it.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use smallvec::SmallVec;

/// BLAKE3 key for row hashes. It is not secret and only provides domain separation.
const HASH_KEY: &[u8; 32] = b"heliograph storage rows digest 1";
/// Rows up to this size are hashed in one call. Most rows are small, and an incremental hasher has
/// 2 KiB of state to initialize.
const MAX_ONE_SHOT_HASH_BYTES: usize = 512;

/// A checksum of a set of rows that does not depend on their order. It consists of the number of
/// rows and the sum of their hashes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Digest {
    row_count: u64,
    sum: u128,
}

impl Digest {
    /// Size of an encoded digest in bytes.
    pub(crate) const BYTES: usize = 24;

    /// Adds a row to the digest.
    pub(crate) fn add(&mut self, key: &[u8], value: &[u8]) {
        self.row_count = self.row_count.wrapping_add(1);
        self.sum = self.sum.wrapping_add(hash(key, value));
    }

    /// Removes a previously added row from the digest.
    pub(crate) fn remove(&mut self, key: &[u8], value: &[u8]) {
        self.row_count = self.row_count.wrapping_sub(1);
        self.sum = self.sum.wrapping_sub(hash(key, value));
    }

    /// Updates the digest after the value of the row `key` changed from `old` to `new`. `None`
    /// means that the row does not exist.
    pub(crate) fn update(&mut self, key: &[u8], old: Option<&Bytes>, new: Option<&Bytes>) {
        if let Some(old) = old {
            self.remove(key, old);
        }
        if let Some(new) = new {
            self.add(key, new);
        }
    }

    /// Returns the sum of the rows' hashes.
    pub(crate) fn sum(&self) -> u128 {
        self.sum
    }

    /// Appends the row count (`u64`) and the hash sum (`u128`), both big-endian.
    pub(crate) fn encode(&self, out: &mut BytesMut) {
        out.put_u64(self.row_count);
        out.put_u128(self.sum);
    }

    /// Takes a digest written by `encode` from `bytes`, which must have [`Self::BYTES`] bytes left.
    pub(crate) fn decode(bytes: &mut impl Buf) -> Self {
        Self { row_count: bytes.get_u64(), sum: bytes.get_u128() }
    }
}

fn hash(key: &[u8], value: &[u8]) -> u128 {
    // Prefix the key's length so that different rows never produce the same hash input.
    let length = (key.len() as u32).to_be_bytes();
    let mut row = SmallVec::<u8, MAX_ONE_SHOT_HASH_BYTES>::new();
    let hash = if length.len() + key.len() + value.len() <= MAX_ONE_SHOT_HASH_BYTES {
        [&length, key, value].into_iter().for_each(|part| row.extend_from_slice_copy(part));
        blake3::keyed_hash(HASH_KEY, &row)
    } else {
        blake3::Hasher::new_keyed(HASH_KEY).update(&length).update(key).update(value).finalize()
    };
    u128::from_be_bytes(*hash.as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn digest_of(rows: &[(&str, &str)]) -> Digest {
        let mut digest = Digest::default();
        for (key, value) in rows {
            digest.add(key.as_bytes(), value.as_bytes());
        }
        digest
    }

    #[test]
    fn digest_depends_on_content_but_not_order() {
        let rows = digest_of(&[("a", "1"), ("b", "2")]);
        assert_eq!(rows, digest_of(&[("b", "2"), ("a", "1")]));
        for other in [
            digest_of(&[("a", "1")]),
            digest_of(&[("a", "1"), ("b", "1")]),
            digest_of(&[("a", "2"), ("b", "1")]),
            digest_of(&[("a1", ""), ("b", "2")]),
            digest_of(&[("a", "1"), ("b", "2"), ("", "")]),
            digest_of(&[]),
        ] {
            assert_ne!(rows, other);
        }
    }

    #[test]
    fn incremental_updates_match_recomputed_digest() {
        let (old, new) = (Bytes::from_static(b"1"), Bytes::from_static(b"3"));
        let mut digest = digest_of(&[("a", "1"), ("b", "2")]);
        digest.update(b"a", Some(&old), Some(&new));
        digest.update(b"b", Some(&Bytes::from_static(b"2")), None);
        digest.update(b"c", None, Some(&new));
        assert_eq!(digest, digest_of(&[("c", "3"), ("a", "3")]));
    }

    #[test]
    fn encoding_round_trips_and_is_stable() {
        let digest = digest_of(&[("a", "1"), ("b", "2")]);
        let mut out = BytesMut::new();
        digest.encode(&mut out);
        assert_eq!(out[..8], 2_u64.to_be_bytes());
        assert_eq!(Digest::decode(&mut out.clone()), digest);
        for value in [&b"1"[..], &[7; MAX_ONE_SHOT_HASH_BYTES]] {
            let (mut hasher, mut expected) = (blake3::Hasher::new_keyed(HASH_KEY), [0; 16]);
            hasher.update(b"\0\0\0\x01a").update(value).finalize_xof().fill(&mut expected);
            assert_eq!(
                hash(b"a", value).to_be_bytes(),
                expected,
                "the hash is stored, so it must not change"
            );
        }
        let sum = hash(b"a", b"1").wrapping_add(hash(b"b", b"2"));
        assert_eq!(out[8..], sum.to_be_bytes());
    }
}
