//! Stored rows, timer messages and row keys of a group.
//!
//! Row keys may be stored unencrypted, so they contain device ids and entry ids only as hashes.

use bytes::Bytes;
use heliograph_cluster_api::{
    entities::{EntityId, EntityKind, Row, RowPolicy, RowRange},
    model::{Blob, DeviceId, MessageId},
};
use serde::{Deserialize, Serialize};

/// Entity kind of a group. The key is the group id.
pub(super) const GROUP_KIND: EntityKind = EntityKind(51);

pub(super) const HEAD_KEY: &str = "";
pub(super) const NOTICES_KEY: &str = "a";
pub(super) const MEMBERS_KEY: &str = "b";
pub(super) const FORMER_MEMBERS_KEY: &str = "f";
/// Key range of the [`InfoRow`], of which there is at most one.
pub(super) const INFO_RANGE: [&str; 2] = ["g", "h"];
/// Key range of all [`ExpiryRow`]s.
pub(super) const EXPIRY_RANGE: [&str; 2] = ["x", "y"];
/// Name of the timer that sends [`Timer::Sweep`].
pub(super) const SWEEP_TIMER: &str = "sweep";

/// The small row that every append changes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct HeadRow {
    /// Position of the latest commit.
    pub(super) epoch: u64,
    /// Position of the latest entry.
    pub(super) position: u64,
    /// Sender of the latest entry.
    pub(super) last_sender: DeviceId,
    /// Position of the latest entry that `last_sender` did not send.
    pub(super) other_position: u64,
    /// Shard time of the latest entry, in milliseconds.
    pub(super) last_entry_ms: u64,
    /// Total cost of all [`ExpiryRow`]s.
    pub(super) stored_bytes: u64,
    /// Number in the key of the next [`ExpiryRow`].
    pub(super) next_expiry: u64,
}

/// The current members. It changes only with the membership.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct MembersRow(pub(super) Vec<Member>);

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Member {
    pub(super) device: DeviceId,
    /// Position of the first entry that the device may read.
    pub(super) start: u64,
}

/// The outstanding notice of each member, in the order of [`MembersRow`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct NoticesRow(pub(super) Vec<Option<SentNotice>>);

/// A notice after which its recipient has not yet read the log to the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SentNotice {
    /// The end of the log when the notice was sent.
    pub(super) position: u64,
    /// Shard time of the notice, in milliseconds.
    pub(super) sent_ms: u64,
}

/// The removed devices that may still read up to their removal, oldest first.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FormerMembersRow(pub(super) Vec<FormerMember>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct FormerMember {
    /// The result of [`device_hash`].
    #[serde(with = "serde_bytes")]
    pub(super) device: [u8; 16],
    /// Position of the first entry that the device may read.
    pub(super) start: u64,
    /// Position of the commit that removed the device.
    pub(super) end: u64,
}

/// An entry of the log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct EntryRow {
    pub(super) position: u64,
    pub(super) previous: u64,
    /// The epoch in which the entry was sent.
    pub(super) epoch: u64,
    pub(super) sender: DeviceId,
    pub(super) id: MessageId,
    pub(super) is_commit: bool,
    /// The content of a message, or an encoded [`CommitBody`].
    pub(super) body: Object,
}

/// The parts of a commit that members read from the log.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct CommitBody {
    pub(super) commit: Bytes,
    pub(super) add: Vec<DeviceId>,
    pub(super) remove: Vec<DeviceId>,
    pub(super) welcome: Option<Bytes>,
}

/// Bytes in a row, or in a blob if they are too large for a row.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Object {
    Inline(Bytes),
    Blob(Blob),
}

impl Object {
    pub(super) fn bytes(&self) -> u64 {
        match self {
            Self::Inline(bytes) => bytes.len() as u64,
            Self::Blob(blob) => blob.bytes,
        }
    }
}

/// The GroupInfo of the current epoch.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct InfoRow {
    pub(super) epoch: u64,
    pub(super) group_info: Object,
}

/// The position of the entry with a certain id, or the end of the log when a file was shared.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct PositionRow(pub(super) u64);

/// Total cost of one sender's [`ExpiryRow`]s.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct UsageRow(pub(super) u64);

/// Lists the rows of one request, so that they can be deleted without reading their content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ExpiryRow {
    /// Shard time at which `keys` are deleted, in milliseconds.
    pub(super) expires_ms: u64,
    pub(super) keys: Vec<Bytes>,
    /// Shard time before which `id_keys` must not be deleted, in milliseconds.
    pub(super) dedup_until_ms: u64,
    pub(super) id_keys: Vec<Bytes>,
    /// Key of the sender's [`UsageRow`].
    pub(super) usage_key: Bytes,
    /// The bytes that count toward the quotas of the sender and the group.
    pub(super) cost: u64,
}

/// The messages of a group's timers.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Timer {
    /// Deletes expired entries, and finally the group.
    Sweep,
    /// Deletes the rows of ids that had to outlive their entries.
    ForgetIds(Vec<Bytes>),
}

impl Row for HeadRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for MembersRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for NoticesRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for FormerMembersRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for EntryRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for InfoRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for PositionRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for UsageRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for ExpiryRow {
    const POLICY: RowPolicy = RowPolicy::Client;
}
impl Row for Timer {
    const POLICY: RowPolicy = RowPolicy::Message;
}

/// Returns the entity of a group, or `None` if the group id is malformed.
pub(super) fn group_entity(id: &str) -> Option<EntityId> {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-');
    let is_id = (16..=64).contains(&id.len()) && id.bytes().all(is_allowed);
    is_id.then(|| EntityId::new(GROUP_KIND, id).expect("a group id is a valid entity key"))
}

/// Returns the range of the head, the notices and the members. One response holds all three, so
/// they always belong to one version of the group.
pub(super) fn state_range() -> RowRange {
    RowRange::new(HEAD_KEY, "c", usize::MAX)
}

pub(super) fn entry_key(position: u64) -> Bytes {
    key(b'e', &position.to_be_bytes())
}

/// Returns the key of an [`InfoRow`]. Each epoch has its own key, because a row that is overwritten
/// keeps its blob.
pub(super) fn info_key(epoch: u64) -> Bytes {
    key(b'g', &epoch.to_be_bytes())
}

/// Returns the key of the [`PositionRow`] that recognizes the retry of an entry.
pub(super) fn id_key(sender: &DeviceId, id: &MessageId, is_commit: bool) -> Bytes {
    key(b'i', &hash(&format!("{is_commit}\n{}\n{}", sender.as_str(), id.as_str())))
}

/// Returns the key of the [`PositionRow`] of a shared file.
pub(super) fn file_key(file_id: &str) -> Bytes {
    key(b's', &hash(file_id))
}

pub(super) fn usage_key(sender: &DeviceId) -> Bytes {
    key(b'u', &device_hash(sender))
}

pub(super) fn expiry_key(number: u64) -> Bytes {
    key(b'x', &number.to_be_bytes())
}

pub(super) fn device_hash(device: &DeviceId) -> [u8; 16] {
    hash(device.as_str())
}

fn key(prefix: u8, rest: &[u8]) -> Bytes {
    [&[prefix], rest].concat().into()
}

fn hash(text: &str) -> [u8; 16] {
    *blake3::hash(text.as_bytes()).as_bytes().first_chunk().expect("a BLAKE3 hash has 32 bytes")
}
