//! Pieces of blobs: what is too large for a row, beside log and rows. The layout is in
//! `docs/reference/blob-format.md`.
//!
//! A store knows groups, names and numbers; which blobs there are to be, and who else has them, its
//! user knows. What is damaged is as good as missing: others have it.

mod chunk;
mod encryption;
mod file;
mod memory;
mod store;

#[cfg(test)]
mod contract_tests;

pub use chunk::checksum as checksum_of;
pub use encryption::{BLOB_KEY_BYTES, BlobKey};
pub use file::FileBlobStore;
pub use memory::{MemoryBlobDisk, MemoryBlobStore};
pub use store::{BlobId, BlobStore, Checksum, MAX_BLOB_CHUNK_BYTES, compute_root_checksum};
