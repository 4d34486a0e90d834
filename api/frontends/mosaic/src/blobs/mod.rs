//! Storage for blobs: data that is too large for a record and is referenced by its hash.
//!
//! Blobs are streamed in chunks and never held in memory as a whole.
//!
//! If the server serves public records, any client that has a blob's hash can download the blob.
//! Otherwise, a client can download the blob in two cases only:
//!
//! - The client has uploaded the blob.
//! - An uploader of the blob wrote a record that links to the blob, and the client may read that
//!   record.

pub(crate) mod rows;
pub(crate) mod store;
pub(crate) mod upload;
