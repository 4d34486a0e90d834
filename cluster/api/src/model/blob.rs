//! References to blobs. A blob stores data that is too large for the Raft log, such as a file or a
//! large message.

use std::{ops::Range, time::Duration};

use serde::{Deserialize, Serialize};

/// The size of every chunk of a blob except the last, in bytes.
pub const CHUNK_BYTES: usize = 1024 * 1024;

/// A reference to a blob, as stored in a row. It includes the encryption key, so it grants read
/// access.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("Blob {{ bytes: {bytes}, .. }}")]
pub struct Blob {
    /// The blob's id, unique within its shard. The first 8 bytes are the upload's deadline in shard
    /// time (big-endian `u64`). The other 8 bytes are random.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// The key with which the blob is encrypted.
    #[serde(with = "serde_bytes")]
    pub key: [u8; 32],
    /// The blob's length in bytes.
    pub bytes: u64,
}

impl Blob {
    /// The time within which a frontend must finish an upload. A day is enough for the slowest link.
    pub const UPLOAD_LEASE: Duration = Duration::from_secs(24 * 60 * 60);

    /// Returns the number of chunks in the blob.
    pub fn chunk_count(&self) -> u32 {
        chunk_count(self.bytes)
    }

    /// Returns the index of the first chunk that overlaps `range`, and the overlapping bytes within
    /// that chunk. Returns `None` if the range contains no bytes of the blob.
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

/// A blob (large data) that is fully uploaded, but that no row references yet.
///
/// The blob can be attached to a row only once, and only before the upload expires. In addition,
/// the replicas that store the blob must still be a majority of the shard's voters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UploadedBlob {
    /// The reference to the uploaded blob.
    pub blob: Blob,
    /// A hash over the checksums of all chunks.
    #[serde(with = "serde_bytes")]
    pub root: [u8; 32],
    /// The Raft ids of the replicas that have the blob on disk.
    pub replicas: Vec<u64>,
    /// The shard that `replicas` belong to, if a split created that shard. The replicas of a new
    /// shard have the same Raft ids as the replicas of its parent, but not the same files.
    pub child_shard: Option<u16>,
}

/// Returns the number of chunks in a blob of length `bytes`.
pub fn chunk_count(bytes: u64) -> u32 {
    u32::try_from(bytes.div_ceil(CHUNK_BYTES as u64)).unwrap_or(u32::MAX)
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
