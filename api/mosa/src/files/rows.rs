//! What is kept of files.

use heliograph_contracts::{
    entities::{EntityId, EntityKind, Row},
    model::{Blob, DeviceId, MessageId, Priority},
};
use serde::{Deserialize, Serialize};

/// A file. Its key is its id: 32 digits, hexadecimal.
pub(super) const FILE: EntityKind = EntityKind(3);
/// How much a device has stored in files; one for each device.
pub(super) const STORED: EntityKind = EntityKind(4);

/// The row of a file itself. Beside it stand its [`Chunk`]s and [`Reader`]s.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct File {
    pub(super) sender: DeviceId,
    /// How the message is called that tells of it.
    pub(super) message_id: MessageId,
    /// What its sender calls it.
    pub(super) upload_id: String,
    /// Chunks that it has, once it is whole.
    pub(super) total: u32,
    /// Chunks that have come.
    pub(super) chunks: u32,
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
    pub(super) is_over: bool,
    /// Whether its sender took it back: then nothing comes again under its id for a while.
    pub(super) is_taken_back: bool,
    /// Whether its sender wants to know what becomes of it.
    pub(super) wants_receipt: bool,
    /// Whether it is for nobody yet.
    #[serde(default)]
    pub(super) is_seeking: bool,
}
impl Row for File {}

impl File {
    /// What tells it from other files, also from a later one under the same id.
    pub(super) fn tag(&self, holder: &EntityId) -> String {
        format!("{}-{:x}", holder.key.as_str(), self.expires_ms)
    }

    /// Whether all of it is there.
    pub(super) fn is_whole(&self) -> bool {
        self.chunks == self.total && !self.is_over
    }
}

/// A chunk, under `c` and its index (u32, big-endian).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Chunk {
    pub(super) blob: Blob,
    /// The first half of its BLAKE3: the same chunk may come again.
    #[serde(with = "serde_bytes")]
    pub(super) hash: [u8; 16],
}
impl Row for Chunk {}

/// Somebody whom the file is for, under `r/` and a hash of the device's id: keys of rows may stand on the disk as they
/// are.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Reader {
    pub(super) device: DeviceId,
    /// Whether the message was sent that tells of the file.
    pub(super) is_told: bool,
    /// Whether it was sent all of the file.
    pub(super) has_fetched: bool,
    /// From where to where it was sent the file, in order; none touches the next.
    #[serde(default)]
    pub(super) parts: Vec<(u64, u64)>,
}
impl Row for Reader {}

/// The time of a file is over.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Over;
impl Row for Over {}

/// What a file tells the account of its sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Told {
    /// By how many bytes it has grown.
    pub(super) grown: i64,
    /// Whether nothing of it is left.
    pub(super) is_gone: bool,
}
impl Row for Told {}

/// Where all chunks are.
pub(super) const CHUNKS: [&str; 2] = ["c", "d"];
/// Where all readers are: '0' follows '/'.
pub(super) const READERS: [&str; 2] = ["r/", "r0"];

/// Where a chunk is.
pub(super) fn chunk(index: u32) -> Vec<u8> {
    [CHUNKS[0].as_bytes(), &index.to_be_bytes()].concat()
}

/// Which chunk is there.
pub(super) fn index(key: &[u8]) -> Option<u32> {
    key.strip_prefix(CHUNKS[0].as_bytes())?.try_into().ok().map(u32::from_be_bytes)
}

/// Where a reader is.
pub(super) fn reader(device: &DeviceId) -> String {
    let hash = blake3::hash(device.as_str().as_bytes()).to_hex();
    format!("{}{}", READERS[0], &hash[..32])
}

/// The file of this id; `None` for what is none.
pub(super) fn file(id: &str) -> Option<EntityId> {
    let is_id = id.len() == 32 && id.bytes().all(|b| matches!(b, b'0'..=b'9' | b'a'..=b'f'));
    is_id.then(|| EntityId::new(FILE, id).expect("digits are a key"))
}

/// What a device has stored.
pub(super) fn stored(device: &DeviceId) -> EntityId {
    EntityId::of_device(STORED, device)
}
