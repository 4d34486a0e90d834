//! Core data types: identifiers, priorities, messages and blob references.

mod blob;
mod id;
mod message;
mod priority;

pub use blob::{Blob, CHUNK_BYTES, UploadedBlob, chunk_count};
pub use id::{
    DeviceId, EntityKey, IdError, MAX_DEVICE_ID_BYTES, MAX_ENTITY_KEY_BYTES, MAX_MESSAGE_ID_BYTES,
    MessageId,
};
pub use message::{MAX_CONTENT_BYTES, MAX_INLINE_CONTENT_BYTES, Message};
pub use priority::{PRIORITY_COUNT, Priority};
