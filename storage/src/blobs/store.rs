//! The `BlobStore` trait and the types that identify and verify blobs.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Error, GroupId, StoreHealth};

/// Maximum size of a stored chunk: 1 MiB plus the encryption overhead.
pub const MAX_BLOB_CHUNK_BYTES: usize = 1024 * 1024 + super::encryption::ENCRYPTION_OVERHEAD_BYTES;

/// Identifier of a blob, chosen by the writer and unique within its group.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize, derive_more::Debug,
)]
#[debug("blob {:032x}", u128::from_be_bytes(self.0))]
pub struct BlobId(#[serde(with = "serde_bytes")] pub [u8; 16]);

/// BLAKE3 hash of a chunk's blob id, index and data.
pub type Checksum = [u8; 32];

/// Computes the checksum of a whole blob: the BLAKE3 hash of its chunk checksums.
pub fn compute_root_checksum(checksums: impl IntoIterator<Item = Checksum>) -> Checksum {
    let mut hasher = blake3::Hasher::new();
    for checksum in checksums {
        hasher.update(&checksum);
    }
    *hasher.finalize().as_bytes()
}

/// Stores blob chunks for all groups on a node. All methods block.
pub trait BlobStore: Send + Sync + 'static {
    /// Durably stores a chunk of up to [`MAX_BLOB_CHUNK_BYTES`] and returns its checksum.
    ///
    /// Atomically replaces any existing chunk, so a crash leaves either the old or the new data.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if the chunk exceeds the limit, or [`Error::Io`] if a write or
    /// sync fails. After an I/O error, all later writes return [`Error::FailSafe`].
    fn put(
        &self,
        group: GroupId,
        blob: BlobId,
        index: u32,
        chunk: &[u8],
    ) -> Result<Checksum, Error>;

    /// Durably makes chunks of group `from` available in group `to` as well, without copying their
    /// data if possible. Each chunk is given by its blob and index.
    ///
    /// Skips chunks that `from` lacks and chunks that `to` already has. Returns the number of
    /// chunks that were added.
    ///
    /// # Errors
    /// Returns the same errors as [`BlobStore::put`].
    fn link(&self, from: GroupId, to: GroupId, chunks: &[(BlobId, u32)]) -> Result<usize, Error>;

    /// Returns a chunk, or `None` if it cannot be read. Only a corrupt chunk is deleted.
    fn get(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Bytes>;

    /// Returns the checksum in a chunk's header, or `None` if the header is missing or invalid.
    /// This does not read or verify the chunk's data.
    fn checksum(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Checksum>;

    /// Returns `true` if the file of a blob chunk definitely does not exist. Does not open the
    /// file.
    ///
    /// Returns `false` for a chunk that exists but is temporarily unreadable, for example because
    /// the process has no free file descriptors.
    fn is_absent(&self, group: GroupId, blob: BlobId, index: u32) -> bool;

    /// Computes the blob's checksum from the headers of its first `chunk_count` chunks, using
    /// [`compute_root_checksum`]. Returns `None` if a chunk is missing.
    fn root_checksum(&self, group: GroupId, blob: BlobId, chunk_count: u32) -> Option<Checksum> {
        let checksums = (0..chunk_count).map(|index| self.checksum(group, blob, index));
        checksums.collect::<Option<Vec<_>>>().map(compute_root_checksum)
    }

    /// Deletes a chunk if it exists. The deletion is not synced, so the chunk may reappear after a
    /// power loss.
    fn remove(&self, group: GroupId, blob: BlobId, index: u32);

    /// Calls `visit` for every chunk of a group, in no particular order. Chunks added or removed
    /// concurrently may be skipped.
    ///
    /// # Errors
    /// Returns [`Error::Io`] if the group's directory cannot be read.
    fn for_each_chunk(
        &self,
        group: GroupId,
        visit: &mut dyn FnMut(BlobId, u32),
    ) -> Result<(), Error>;

    /// Deletes all chunks of a group.
    ///
    /// # Errors
    /// Returns an error if the deletion or its sync fails. Some chunks may remain.
    fn drop_group(&self, group: GroupId) -> Result<(), Error>;

    /// Returns whether the store still accepts writes.
    fn health(&self) -> StoreHealth;
}
