//! Files: photos, videos, documents. Each is an entity that holds its chunks as blobs; who sent it and whom it is
//! for may fetch it until it has been fetched whole, or its time is over.

mod account;
mod awaited;
mod claims;
mod download;
mod routes;
mod rows;
mod rules;
mod sent;
mod store;
mod uploads;

pub(crate) use account::FileUsageHandler;
pub(crate) use awaited::UnregisteredQuota;
pub(crate) use claims::UploadMatcher;
pub(crate) use routes::{MAX_CHUNKS, MAX_UPLOAD_BYTES};
pub(crate) use rules::{FileHandler, MAX_FILE_BYTES};
pub(crate) use store::FileStore;
pub(crate) use uploads::{SenderListHandler, SenderUploadsHandler, sender_list_entity};
