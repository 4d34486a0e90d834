//! What is kept of files.

use heliograph_cluster_api::{
    entities::{EntityId, EntityKind, Row},
    model::{Blob, DeviceId, MessageId, Priority},
};
use serde::{Deserialize, Serialize};

/// A file. Its key is its id: 32 digits, hexadecimal.
pub(super) const FILE_KIND: EntityKind = EntityKind(3);
/// How much a device has stored in files; one for each device.
pub(super) const FILE_USAGE_KIND: EntityKind = EntityKind(4);

/// The row of a file itself. Beside it stand its [`ChunkRow`]s and [`RecipientRow`]s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileRow {
    pub(super) sender: DeviceId,
    /// How the message is called that tells of it.
    pub(super) message_id: MessageId,
    /// What its sender calls it.
    pub(super) upload_id: String,
    /// Chunks that it has, once it is whole.
    pub(super) total_chunks: u32,
    /// Chunks that have come.
    pub(super) received_chunks: u32,
    /// Bytes that have come.
    pub(super) bytes: u64,
    /// Its name, as its sender gave it; empty without one.
    pub(super) name: String,
    /// Its media type, as its sender gave it; empty without one.
    pub(super) mime: String,
    /// The priority of the message.
    pub(super) priority: Priority,
    /// When the file expires, in shard time. Clock jumps do not affect it.
    pub(super) expires_ms: u64,
    /// Whether it is being forgotten.
    pub(super) is_deleting: bool,
    /// Whether its sender took it back: then nothing comes again under its id for a while.
    pub(super) is_cancelled: bool,
    /// Whether its sender wants to know what becomes of it.
    pub(super) wants_receipt: bool,
    /// Whether it is for nobody yet.
    #[serde(default)]
    pub(super) is_unaddressed: bool,
}
impl Row for FileRow {}

impl FileRow {
    /// What tells it from other files, also from a later one under the same id.
    pub(super) fn etag(&self, entity: &EntityId) -> String {
        format!("{}-{:x}", entity.key.as_str(), self.expires_ms)
    }

    /// Whether all of it is there.
    pub(super) fn is_complete(&self) -> bool {
        self.received_chunks == self.total_chunks && !self.is_deleting
    }
}

/// A chunk, under `c` and its index (u32, big-endian).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChunkRow {
    pub(super) blob: Blob,
    /// The first half of its BLAKE3: the same chunk may come again.
    #[serde(with = "serde_bytes")]
    pub(super) hash: [u8; 16],
}
impl Row for ChunkRow {}

/// Somebody whom the file is for, under `r/` and a hash of the device's id: keys of rows may stand on the disk as they
/// are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RecipientRow {
    pub(super) device: DeviceId,
    /// Whether the message was sent that tells of the file.
    pub(super) is_notified: bool,
    /// Whether it was sent all of the file.
    pub(super) has_downloaded: bool,
    /// From where to where it was sent the file, in order; none touches the next.
    #[serde(default)]
    pub(super) downloaded_ranges: Vec<(u64, u64)>,
}
impl Row for RecipientRow {}

/// The time of a file is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FileExpired;
impl Row for FileExpired {}

/// What a file tells the account of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsageUpdate {
    /// By how many bytes it has grown.
    pub(super) delta_bytes: i64,
    /// Whether nothing of it is left.
    pub(super) is_deleted: bool,
}
impl Row for UsageUpdate {}

/// Where all chunks are.
pub(super) const CHUNK_RANGE: [&str; 2] = ["c", "d"];
/// Where all readers are: '0' follows '/'.
pub(super) const RECIPIENT_RANGE: [&str; 2] = ["r/", "r0"];

/// Where a chunk is.
pub(super) fn chunk_key(index: u32) -> Vec<u8> {
    [CHUNK_RANGE[0].as_bytes(), &index.to_be_bytes()].concat()
}

/// Which chunk is there.
pub(super) fn parse_chunk_key(key: &[u8]) -> Option<u32> {
    key.strip_prefix(CHUNK_RANGE[0].as_bytes())?.try_into().ok().map(u32::from_be_bytes)
}

/// Where a reader is.
pub(super) fn recipient_key(device: &DeviceId) -> String {
    let hash = blake3::hash(device.as_str().as_bytes()).to_hex();
    format!("{}{}", RECIPIENT_RANGE[0], &hash[..32])
}

/// The file of this id; `None` for what is none.
pub(super) fn file_entity(id: &str) -> Option<EntityId> {
    let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| EntityId::new(FILE_KIND, id).expect("digits are a key"))
}

/// What a device has stored.
pub(super) fn usage_entity(device: &DeviceId) -> EntityId {
    EntityId::for_device(FILE_USAGE_KIND, device)
}
