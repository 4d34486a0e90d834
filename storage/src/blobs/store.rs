//! The contract of the stores of pieces.

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::{Error, GroupId, StoreHealth};

/// The largest piece: a mebibyte, and what sealing it adds.
pub const MAX_BLOB_CHUNK_BYTES: usize = 1024 * 1024 + super::encryption::ENCRYPTION_OVERHEAD_BYTES;

/// The name of a blob, unique in its group. Given by whoever writes it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct BlobId(#[serde(with = "serde_bytes")] pub [u8; 16]);

impl fmt::Debug for BlobId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "blob {:032x}", u128::from_be_bytes(self.0))
    }
}

/// BLAKE3 over a piece and its place.
pub type Checksum = [u8; 32];

/// What tells a whole blob from any other: BLAKE3 over its pieces' checksums.
pub fn compute_root_checksum(checksums: impl IntoIterator<Item = Checksum>) -> Checksum {
    let mut hasher = blake3::Hasher::new();
    for checksum in checksums {
        hasher.update(&checksum);
    }
    *hasher.finalize().as_bytes()
}

/// Pieces of blobs of a node's groups. All calls block.
pub trait BlobStore: Send + Sync + 'static {
    /// Keeps a piece of at most [`MAX_BLOB_CHUNK_BYTES`], in the place of what was there. It is durable when
    /// this answers, with its checksum; a crash before leaves what was there, or the piece.
    ///
    /// # Errors
    /// A failed write or sync is final, as everywhere: see [`StoreHealth`].
    fn put(
        &self,
        group: GroupId,
        blob: BlobId,
        index: u32,
        chunk: &[u8],
    ) -> Result<Checksum, Error>;

    /// A piece as it was put, or none. One that is damaged is none, and is removed.
    fn get(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Bytes>;

    /// The checksum of a piece by what its header says, or none. Reads no more than that: what is damaged
    /// inside shows when it is read.
    fn checksum(&self, group: GroupId, blob: BlobId, index: u32) -> Option<Checksum>;

    /// Returns whether the piece's file certainly does not exist. Opens and reads nothing.
    ///
    /// A piece that cannot be read at the moment, for example for lack of file descriptors, is not
    /// absent.
    fn is_absent(&self, group: GroupId, blob: BlobId, index: u32) -> bool;

    /// [`compute_root_checksum`] the first `pieces` pieces by their headers, or none where one is missing.
    fn root_checksum(&self, group: GroupId, blob: BlobId, chunk_count: u32) -> Option<Checksum> {
        let checksums = (0..chunk_count).map(|index| self.checksum(group, blob, index));
        checksums.collect::<Option<Vec<_>>>().map(compute_root_checksum)
    }

    /// Removes a piece. Whether it comes back after a power cut is open: removing it again does no harm.
    fn remove(&self, group: GroupId, blob: BlobId, index: u32);

    /// Names every piece of a group, in no order. Pieces that come or go meanwhile may be missed.
    ///
    /// # Errors
    /// When the directory cannot be read.
    fn for_each_chunk(
        &self,
        group: GroupId,
        visit: &mut dyn FnMut(BlobId, u32),
    ) -> Result<(), Error>;

    /// Removes everything of a group.
    ///
    /// # Errors
    /// When something may be left.
    fn drop_group(&self, group: GroupId) -> Result<(), Error>;

    /// Whether the store still takes writes.
    fn health(&self) -> StoreHealth;
}
