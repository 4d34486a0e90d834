//! File transfers, for photos, videos and documents.
//!
//! Each file is an entity that stores its chunks as blobs. The sender and the recipients can
//! download it until it expires. A file expires sooner once all recipients have downloaded it.

mod attempts;
mod chunk_store;
pub(crate) mod download;
pub(crate) mod group_files;
mod incoming;
mod lifecycle;
mod recent_messages;
mod rows;
mod sender_list;
mod sent_files;
mod unaddressed;
mod unregistered_quota;
pub(crate) mod upload;
mod upload_matcher;
mod usage;

pub(crate) use chunk_store::FileStore;
pub(crate) use lifecycle::{FILE_HANDLER, MAX_FILE_BYTES};
pub(crate) use sender_list::{SENDER_LIST_HANDLER, sender_list_entity};
pub(crate) use sent_files::{cancel_file, file_count, file_status};
pub(crate) use unaddressed::SENDER_UPLOADS_HANDLER;
pub(crate) use unregistered_quota::UNREGISTERED_QUOTA_HANDLER;
pub(crate) use upload::{MAX_CHUNKS, MAX_UPLOAD_BYTES};
pub(crate) use upload_matcher::{TrackedMessage, UploadMatcher, chunked_file_id};
pub(crate) use usage::FILE_USAGE_HANDLER;
