//! Files: photos, videos, documents. Each is an entity that holds its chunks as blobs; who sent it and whom it is
//! for may fetch it until it has been fetched whole, or its time is over.

mod download;
mod entity;
mod rows;
mod sender;
mod store;
mod unaddressed;
mod unregistered_quota;
mod upload;
mod upload_matcher;
mod usage;

pub(crate) use entity::{FileHandler, MAX_FILE_BYTES};
pub(crate) use store::FileStore;
pub(crate) use unaddressed::{SenderListHandler, SenderUploadsHandler, sender_list_entity};
pub(crate) use unregistered_quota::UnregisteredQuota;
pub(crate) use upload::{MAX_CHUNKS, MAX_UPLOAD_BYTES};
pub(crate) use upload_matcher::UploadMatcher;
pub(crate) use usage::FileUsageHandler;
