//! What is too large for a row: written and read in pieces, through any node.
//!
//! A door begins an [`Upload`] and writes its pieces, in any order, perhaps at different nodes; an upload is
//! plain data, to be kept in a row of the entity that the blob is for. Once all are there it is finished, and
//! a change of that entity holds it: [`Rows::put_blob`](crate::entities::Rows::put_blob). From then on it is
//! there as long as its row is.

use std::{fmt, ops::Range};

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use crate::{
    BoxFuture,
    entities::EntityId,
    model::{Blob, UploadedBlob},
};

/// A blob that is being written. What nobody holds a day after it was begun is gone.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Upload {
    /// The blob's name.
    #[serde(with = "serde_bytes")]
    pub id: [u8; 16],
    /// What it is sealed with.
    #[serde(with = "serde_bytes")]
    pub key: [u8; 32],
}

impl fmt::Debug for Upload {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Upload")
    }
}

/// Why a blob was not written or read.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum BlobError {
    /// The disks have no room for blobs at the moment: try again later.
    #[error("no room for blobs, try again later")]
    NoSpace,
    /// No majority answered in time, or nobody who has it: try again.
    #[error("too few replicas answer, try again")]
    Unavailable,
    /// Pieces are missing, or were written with different contents: write them again, then finish again.
    #[error("pieces are missing: write them again")]
    Incomplete,
    /// Nobody holds the blob any more, or its upload took more than a day.
    #[error("the blob is gone")]
    Gone,
    /// The piece exceeds [`crate::model::PIECE_BYTES`].
    #[error("the piece is too large")]
    TooLarge,
    /// The blob is still in use, but every replica has confirmed that it has no copy of the piece.
    #[error("every copy of the blob is lost")]
    Lost,
}

impl BlobError {
    /// Whether the same may succeed later.
    pub fn is_retryable(&self) -> bool {
        matches!(self, Self::NoSpace | Self::Unavailable)
    }
}

/// The cluster's blobs. `holder` is the entity that is to hold the blob, or holds it.
pub trait BlobService: Send + Sync + 'static {
    /// Begins a blob.
    ///
    /// # Errors
    /// [`BlobError::Unavailable`] while the cluster knows no blobs yet.
    fn start_upload(&self, owner: &EntityId) -> Result<Upload, BlobError>;

    /// Writes a piece; answers once it is on disk on a majority. All pieces but the last have
    /// [`PIECE_BYTES`](crate::model::PIECE_BYTES). Writing one again replaces it.
    fn write_chunk<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        index: u32,
        chunk: Bytes,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<(), BlobError>>;

    /// Makes sure that a majority has all pieces of a blob of so many bytes, which can be held then.
    fn finish_upload<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<UploadedBlob, BlobError>>;

    /// Lets go what was written of a blob that nobody holds, and certainly nobody will: not where it is unknown whether
    /// a change held it. What this misses goes when the time of the upload is over.
    fn abort_upload<'a>(
        &'a self,
        owner: &'a EntityId,
        upload: &'a Upload,
        bytes: u64,
        deadline: Instant,
    ) -> BoxFuture<'a, ()>;

    /// Reads a part of a blob, from its beginning on: at most to the end of the piece that it begins in, so
    /// that nobody ever has much of a blob in memory. Empty at the blob's end.
    fn read<'a>(
        &'a self,
        owner: &'a EntityId,
        blob: &'a Blob,
        range: Range<u64>,
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Bytes, BlobError>>;
}
