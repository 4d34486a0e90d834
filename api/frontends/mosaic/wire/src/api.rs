//! Requests and responses of the Mosaic frontend's HTTP API, shared by the server and its clients.
//!
//! [`MosaicServerInfo`] is public. All other types belong to the admin API.

use std::fmt;

use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

/// The information that clients need to connect to the Mosaic server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicServerInfo {
    /// The server's public key. It is the same on every node.
    #[schema(
        pattern = "^mopub0[a-z0-9]{52}$",
        example = "mopub0tkrq8zmwb8a3m9k15csu3q17qmfgqnp9dskbrg9uq1rydpyxp7qy"
    )]
    pub server_key: String,
    /// The URLs at which clients can connect.
    #[schema(example = json!(["mosaic://relay.example.org:8081"]))]
    pub urls: Vec<String>,
}

/// The response to a command that has no other result.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(tag = "outcome", rename_all = "lowercase")]
pub enum MosaicOutcome {
    /// The command was carried out.
    Done,
}

/// A request to hide a Mosaic user, record, kind or blob from all clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct HideRequest {
    /// The reason, which is recorded in the moderation log.
    #[schema(min_length = 1, max_length = 200, example = "spam")]
    pub reason: String,
    /// Whether to also delete the data permanently.
    #[serde(default)]
    pub remove: bool,
}

/// The result of hiding Mosaic data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct HideResponse {
    /// The outcome of the command.
    #[serde(flatten)]
    pub outcome: MosaicOutcome,
    /// Related content that was left alone: the hashes of blobs that another key has uploaded, and
    /// the address (`moref0…`) of a record that has other versions. To take one down, hide it.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining: Vec<String>,
    /// Whether `remaining` has only the first 1,000 entries. After a removal, the moderation log
    /// has all of them.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_truncated: bool,
    /// Whether no record with the given id is stored. A newer version may have replaced it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_missing: bool,
}

/// One page of the Mosaic users, records, kinds and blobs that are hidden from all clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicBlocklist {
    /// Up to 5,000 entries, ordered by key.
    pub hidden: Vec<BlocklistEntry>,
    /// The `after` parameter for the next page. Absent on the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A Mosaic user, record, kind or blob that is hidden from all clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BlocklistEntry {
    /// A public key (`mopub0…`), a record id or address (`moref0…`), a record kind as 16
    /// hexadecimal digits, or a blob's hash in hexadecimal.
    #[schema(example = "moref0…")]
    pub key: String,
    /// The reason that the operator gave.
    #[schema(example = "spam")]
    pub reason: String,
    /// The time at which the data was hidden, in Unix seconds.
    #[schema(example = 1_800_000_000)]
    pub since: u64,
    /// Whether the data was also deleted permanently.
    pub removed: bool,
}

/// One page of the Mosaic moderation log.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ModerationLogPage {
    /// Up to 200 entries, newest first. An empty page marks the end of the log.
    pub entries: Vec<ModerationLogEntry>,
}

/// One action of a moderator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ModerationLogEntry {
    /// The position of this entry in the log, starting at 1.
    #[schema(example = 7)]
    pub number: u64,
    /// The time of the action, in Unix seconds.
    #[schema(example = 1_800_000_000)]
    pub time: u64,
    /// The action that the moderator took.
    pub action: ModerationAction,
    /// A public key (`mopub0…`), a record id or address (`moref0…`), a record kind as 16
    /// hexadecimal digits, or a blob's hash in hexadecimal.
    #[schema(example = "moref0…")]
    pub key: String,
    /// The reason that the moderator gave. May be empty.
    #[schema(example = "spam")]
    pub reason: String,
}

/// The kind of action that a moderator took.
// The moderation log stores this type too, so append new variants and never rename one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(rename_all = "lowercase")]
pub enum ModerationAction {
    /// The data was hidden from all clients.
    Hidden,
    /// The data was deleted permanently.
    Removed,
    /// The data is no longer hidden.
    Shown,
    /// A reply was made public.
    Approved,
    /// A reply stays visible only to its author and the users that it notifies.
    Declined,
    /// The data was left in place when related data was deleted.
    Kept,
}

impl fmt::Display for ModerationAction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.serialize(f)
    }
}

/// The Mosaic records that become public only after a moderator approves them.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnapprovedRecords {
    /// The newest records, at most 100.
    pub records: Vec<UnapprovedRecord>,
}

/// A Mosaic record that awaits a moderator's approval.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnapprovedRecord {
    /// The record's id.
    #[schema(example = "moref0…")]
    pub id: String,
    /// The public key of the record's author.
    #[schema(example = "mopub0…")]
    pub author: String,
    /// The time at which the server received the record, in Unix seconds.
    #[schema(example = 1_800_000_000)]
    pub since: u64,
    /// The payload size in bytes.
    #[schema(example = 5)]
    pub bytes: usize,
    /// The payload, if it is text. `[truncated]` replaces everything after 2,000 characters.
    #[schema(required, example = "hello")]
    pub text: Option<String>,
    /// One line per tag, with binary data escaped. It is truncated like `text`.
    #[schema(example = "notify mopub0…")]
    pub tags: String,
}

/// One page of the users that operators have added to the Mosaic server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicUserPage {
    /// The users whose records the server stores.
    pub serves: ServedUsers,
    /// Up to 1,000 users, ordered by key.
    pub users: Vec<MosaicUser>,
    /// The `after` parameter for the next page. Null on the last page.
    #[schema(required)]
    pub next: Option<String>,
}

/// The users whose records a Mosaic server stores, as set by `mosaic-users`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub enum ServedUsers {
    /// All users.
    #[serde(rename = "everybody")]
    Everyone,
    /// Only the users that an operator has added.
    #[serde(rename = "added")]
    Allowlist,
}

/// A user that an operator has added to the Mosaic server.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicUser {
    /// The user's public key.
    #[schema(example = "mopub0…")]
    pub key: String,
    /// The time at which the user was added, in Unix seconds.
    #[schema(example = 1_800_000_000)]
    pub since: u64,
    /// The time at which the user's access expires, in Unix seconds. Null if it never expires.
    #[schema(required)]
    pub until: Option<u64>,
}

/// One page of a report on stored Mosaic data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicUsagePage {
    /// The totals of this page. The list may be empty even if more pages follow, and the same key
    /// and kind may appear on several pages.
    pub usage: Vec<MosaicUsage>,
    /// The `cursor` parameter for the next page. Null on the last page.
    #[schema(required, example = "1-")]
    pub next: Option<String>,
    /// After pruning, the hashes of the blobs that stay although this page's records link to them,
    /// or although one of their uploads was deleted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub remaining: Vec<String>,
}

/// The amount of Mosaic data of one kind that is stored for one user.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MosaicUsage {
    /// The public key (`mopub0…`) of the author or uploader, or `anonymous`.
    #[schema(example = "anonymous")]
    pub key: String,
    /// `blob`, or a record kind as 16 hexadecimal digits.
    #[schema(example = "blob")]
    pub kind: String,
    /// The number of records or blobs.
    #[schema(example = 3)]
    pub items: u64,
    /// The total size in bytes, for one replica and without indexes.
    #[schema(example = 4096)]
    pub bytes: u64,
}
