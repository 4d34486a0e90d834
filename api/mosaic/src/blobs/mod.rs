//! Storage for blobs: data that is too large for a record and is referenced by its hash.
//!
//! Blobs are streamed in chunks and never held in memory as a whole. If the server serves public
//! records, any client that has the hash can download a blob. Otherwise, only the blob's owners
//! can, and the readers of an owner's record that links to the blob.

pub(crate) mod rows;
pub(crate) mod store;
pub(crate) mod upload;
