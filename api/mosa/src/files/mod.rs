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

pub(crate) use account::Stored;
pub(crate) use awaited::Awaited;
pub(crate) use claims::Claims;
pub(crate) use routes::{CHUNKS_MAX, UPLOAD_BYTES_MAX};
pub(crate) use rules::{FILE_BYTES_MAX, Files};
pub(crate) use store::Store;
pub(crate) use uploads::{Senders, Uploads, senders};
