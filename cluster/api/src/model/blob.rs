//! What is too large for a row.

use std::{fmt, ops::Range, time::Duration};

use serde::{Deserialize, Serialize};

/// Bytes of each piece of a blob but the last.
pub const CHUNK_BYTES: usize = 1024 * 1024;

/// A blob, as the row that holds it names it. Who has this can read it.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Blob {
    /// Its name in its shard: shard time until which it may be taken (u64, big-endian), and 8 random bytes.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// What it is sealed with.
    #[serde(with = "serde_bytes")]
    pub key: [u8; 32],
    /// Its length.
    pub bytes: u64,
}

impl Blob {
    /// The time within which a frontend must finish an upload. A day is enough for the slowest link.
    pub const UPLOAD_LEASE: Duration = Duration::from_secs(24 * 60 * 60);

    /// Returns the shard time at which a frontend began to upload the blob, in milliseconds.
    pub fn upload_started_ms(&self) -> u64 {
        let deadline = self.id.first_chunk().expect("an id has 16 bytes");
        u64::from_be_bytes(*deadline).saturating_sub(Self::UPLOAD_LEASE.as_secs() * 1000)
    }

    /// How many pieces it has.
    pub fn chunk_count(&self) -> u32 {
        chunk_count(self.bytes)
    }

    /// Where the beginning of a range is: in which piece, and there from where to where, at most to its end.
    /// `None` where nothing of it is in the blob.
    pub fn locate(&self, range: &Range<u64>) -> Option<(u32, Range<usize>)> {
        const CHUNK: u64 = CHUNK_BYTES as u64;
        let end = range.end.min(self.bytes);
        if range.start >= end {
            return None;
        }
        let (index, from) = (range.start / CHUNK, range.start % CHUNK);
        let to = (from + (end - range.start)).min(CHUNK);
        let to_usize = |offset: u64| usize::try_from(offset).ok();
        Some((u32::try_from(index).ok()?, to_usize(from)?..to_usize(to)?))
    }
}

/// A blob that was written and that nobody holds yet. It can be held only as long as the replicas that have it
/// are a majority of those that vote, before its time is over, and once.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedBlob {
    /// The blob.
    pub blob: Blob,
    /// What its pieces are: a hash over their checksums.
    #[serde(with = "serde_bytes")]
    pub root: [u8; 32],
    /// The replicas that have it on disk, by their numbers in the shard's group.
    pub replicas: Vec<u64>,
    /// Whether a row that holds it counts for those who registered within a day. Only where all nodes know
    /// [`Feature::RuntimeSettings`](crate::Feature::RuntimeSettings).
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub from_new_device: bool,
}

/// How many pieces a blob of so many bytes has.
pub fn chunk_count(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
}

impl fmt::Debug for Blob {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Blob").field("bytes", &self.bytes).finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn locate_clamps_range_to_one_chunk() {
        const CHUNK: u64 = CHUNK_BYTES as u64;
        let blob = Blob { id: [1; 16], key: [2; 32], bytes: 2 * CHUNK + 10 };
        assert_eq!(blob.chunk_count(), 3);
        assert_eq!(blob.locate(&(5..9)), Some((0, 5..9)));
        assert_eq!(blob.locate(&(CHUNK - 1..CHUNK + 1)), Some((0, CHUNK_BYTES - 1..CHUNK_BYTES)));
        assert_eq!(blob.locate(&(CHUNK..u64::MAX)), Some((1, 0..CHUNK_BYTES)));
        assert_eq!(blob.locate(&(2 * CHUNK + 3..u64::MAX)), Some((2, 3..10)));
        assert_eq!(blob.locate(&(2 * CHUNK + 10..u64::MAX)), None);
        assert_eq!(blob.locate(&(7..7)), None);
    }
}
