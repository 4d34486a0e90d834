//! Admin API requests for the Mosaic server: managing its users, moderating content, and reporting
//! how much data it stores.

use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

/// A Mosaic user, record or blob that is hidden from all clients.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlocklistEntry {
    /// Identifies the Mosaic data that is hidden: a user's public key (`mopub0…`), a record id
    /// (`moref0…`), or the hash of an uploaded file (blob).
    pub key: String,
    /// The reason that the operator gave for hiding the Mosaic data.
    pub reason: String,
    /// The time at which an operator hid the Mosaic user, record or blob, in Unix seconds.
    pub since: u64,
    /// Whether the Mosaic data was permanently deleted in addition to being hidden.
    pub removed: bool,
}

/// A user for whom this Mosaic server stores records.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUser {
    /// The public key that identifies the Mosaic user (`mopub0…`).
    pub key: String,
    /// The time at which an operator added the user to the Mosaic server, in Unix seconds.
    pub since: u64,
    /// The time at which the user loses access to the Mosaic server, in Unix seconds. `None` if the
    /// access never expires.
    pub until: Option<u64>,
}

/// One page of Mosaic users.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUserPage {
    /// Which users the Mosaic server hosts: `added` means only the users that an operator has
    /// added, and `everybody` means all users.
    pub serves: String,
    /// The Mosaic users on this page of the list.
    pub users: Vec<MosaicUser>,
    /// The cursor with which to request the next page of Mosaic users, or `None` if this is the
    /// last page.
    pub next: Option<String>,
}

/// One entry of the Mosaic moderation log, which records each time an operator hides, removes,
/// shows, approves or declines content.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModerationLogEntry {
    /// The position of this entry in the Mosaic moderation log, starting at 1.
    pub number: u64,
    /// The time of the action, in Unix seconds.
    pub time: u64,
    /// What the moderator did with the Mosaic content: `hidden`, `removed`, `shown`, `approved` or
    /// `declined`.
    pub action: String,
    /// The Mosaic user, record or blob that the moderator acted on, in the format of
    /// [`BlocklistEntry::key`].
    pub key: String,
    /// The reason that the moderator gave for this action on Mosaic content. May be empty.
    pub reason: String,
}

/// A Mosaic record that becomes public only after a moderator approves it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnapprovedRecord {
    /// The id of the Mosaic record that awaits approval (`moref0…`).
    pub id: String,
    /// The public key (`mopub0…`) of the user who wrote the Mosaic record.
    pub author: String,
    /// The time since which the Mosaic record has been waiting for a moderator's approval, in Unix
    /// seconds.
    pub since: u64,
    /// The payload size in bytes.
    pub bytes: usize,
    /// The beginning of the Mosaic record's payload, or `None` if the payload is not text.
    pub text: Option<String>,
}

/// A filter for stored Mosaic records and blobs. A record or blob is selected only if it matches
/// every field that is set.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MosaicSelector {
    /// Selects the Mosaic data that one user wrote or uploaded. The value is the user's public key
    /// (`mopub0…`), or `anonymous`.
    pub key: Option<String>,
    /// The type of data to select: `blob` (binary data), `author-only` (records that only their
    /// author may read), or a Mosaic record kind as 16 hexadecimal digits.
    pub kind: Option<String>,
    /// Selects only the Mosaic data that the server received at least this long ago.
    pub older_than: Option<Duration>,
}

impl MosaicSelector {
    fn to_query(&self, cursor: Option<&str>) -> String {
        // Round the minimum age up to whole seconds. Rounding down could select data that is newer
        // than the caller asked for.
        let seconds = self.older_than.map(|age| age.as_millis().div_ceil(1000).to_string());
        let fields = [
            ("key", self.key.as_deref()),
            ("kind", self.kind.as_deref()),
            ("older_than", seconds.as_deref()),
            ("cursor", cursor),
        ];
        let fields = fields.into_iter().filter_map(|(name, value)| {
            Some(format!("{name}={}", utf8_percent_encode(value?, NON_ALPHANUMERIC)))
        });
        fields.collect::<Vec<_>>().join("&")
    }
}

/// The amount of Mosaic data of one type that the server stores for one user's public key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MosaicUsage {
    /// The public key (`mopub0…`) of the user who wrote or uploaded the counted Mosaic data, or
    /// `anonymous`.
    pub key: String,
    /// The type of the Mosaic data that is counted: `blob` (uploaded binary data), or a record type
    /// as 16 hexadecimal digits.
    pub kind: String,
    /// The number of Mosaic records or uploaded files (blobs) of this type that the server stores
    /// for this user.
    pub items: u64,
    /// The total size in bytes of this user's Mosaic data of this type. It counts one replica and
    /// excludes indexes.
    pub bytes: u64,
}

/// One page of a report on how much Mosaic data is stored, by public key and kind of data. The same
/// pair of key and kind may appear on several pages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUsagePage {
    /// One page of the amounts of stored Mosaic data, by user and type of data. The list may be
    /// empty even if more pages follow.
    pub usage: Vec<MosaicUsage>,
    /// The cursor with which to request the next page of the Mosaic storage report, or `None` if
    /// this is the last page.
    pub next: Option<String>,
}

#[derive(Deserialize)]
struct ModerationLog {
    entries: Vec<ModerationLogEntry>,
}

#[derive(Deserialize)]
struct UnapprovedList {
    records: Vec<UnapprovedRecord>,
}

#[derive(Deserialize)]
struct Blocklist {
    hidden: Vec<BlocklistEntry>,
}

/// Time added to the normal request timeout for requests that may delete all Mosaic records of a
/// user.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(600);

impl AdminClient {
    /// Returns one page of a report on how much stored Mosaic data matches `selector`. Pass `None`
    /// as the cursor to get the first page.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the node is unreachable or rejects the selector. The call is
    /// read-only and safe to retry.
    pub async fn mosaic_usage(
        &self,
        selector: &MosaicSelector,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, ClientError> {
        let path = format!("/admin/v1/mosaic/usage?{}", selector.to_query(cursor));
        parse(&self.client.call_authenticated(Method::GET, &path, None, REMOVE_TIMEOUT).await?)
    }

    /// Removes one page of the Mosaic records and blobs that match `selector`, and returns how much
    /// was removed. With `dry_run`, only reports what would be removed.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the node is unreachable or rejects the selector. Part of the
    /// page may have been removed. The call is safe to retry.
    pub async fn prune_mosaic(
        &self,
        selector: &MosaicSelector,
        dry_run: bool,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, ClientError> {
        let path =
            format!("/admin/v1/mosaic/prune?dry_run={dry_run}&{}", selector.to_query(cursor));
        parse(&self.client.call_authenticated(Method::POST, &path, None, REMOVE_TIMEOUT).await?)
    }

    /// Hides one Mosaic record, or all records of a user, from clients. If `remove` is set, also
    /// deletes those records permanently.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn hide_records(
        &self,
        key: &str,
        reason: &str,
        remove: bool,
    ) -> Result<(), ClientError> {
        let body = json!({ "reason": reason, "remove": remove });
        let extra_timeout = if remove { REMOVE_TIMEOUT } else { Duration::ZERO };
        self.client
            .call_authenticated(Method::PUT, &path(key), Some(&body), extra_timeout)
            .await
            .map(drop)
    }

    /// Lets clients read Mosaic records again that an operator had hidden. Records that were
    /// deleted are not restored.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn unhide_records(&self, key: &str) -> Result<(), ClientError> {
        self.client
            .call_authenticated(Method::DELETE, &path(key), None, Duration::ZERO)
            .await
            .map(drop)
    }

    /// Lists the hidden users, records and blobs.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn hidden_records(&self) -> Result<Vec<BlocklistEntry>, ClientError> {
        let path = "/admin/v1/mosaic/hidden";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        Ok(parse::<Blocklist>(&response)?.hidden)
    }

    /// Returns a page of moderation log entries numbered below `before`, newest first. An empty
    /// page marks the end.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn moderation_log(
        &self,
        before: u64,
    ) -> Result<Vec<ModerationLogEntry>, ClientError> {
        let path = format!("/admin/v1/mosaic/log?before={before}");
        let response =
            self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?;
        Ok(parse::<ModerationLog>(&response)?.entries)
    }

    /// Lists the newest Mosaic records that are waiting for a moderator's approval.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn unapproved_records(&self) -> Result<Vec<UnapprovedRecord>, ClientError> {
        let path = "/admin/v1/mosaic/unapproved";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        Ok(parse::<UnapprovedList>(&response)?.records)
    }

    /// Approves or declines a Mosaic record that awaits moderation. An approved record is visible
    /// to all clients.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn moderate_record(&self, id: &str, approve: bool) -> Result<(), ClientError> {
        let verdict = if approve { "approve" } else { "decline" };
        let path = format!("/admin/v1/mosaic/unapproved/{id}/{verdict}");
        self.client.call_authenticated(Method::POST, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Adds a user to the Mosaic server. The server then stores the records that the user writes,
    /// and those addressed to the user. `until` is an optional expiry time in Unix seconds.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn add_mosaic_user(&self, key: &str, until: Option<u64>) -> Result<(), ClientError> {
        let until = until.map(|until| format!("?until={until}")).unwrap_or_default();
        let path = format!("/admin/v1/mosaic/users/{key}{until}");
        self.client.call_authenticated(Method::PUT, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Removes a user from the Mosaic server. The server then stops accepting the records that the
    /// user writes, and those addressed to the user.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn remove_mosaic_user(&self, key: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/mosaic/users/{key}");
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Lists one page of Mosaic users, starting at the cursor `after`.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if Mosaic is not enabled.
    pub async fn mosaic_users(&self, after: Option<&str>) -> Result<MosaicUserPage, ClientError> {
        let after = after.map(|after| format!("?after={after}")).unwrap_or_default();
        let path = format!("/admin/v1/mosaic/users{after}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }
}

/// Returns the admin API path for the hidden Mosaic user, record or blob that `key` identifies.
/// Such keys are alphanumeric, so they need no URL escaping.
fn path(key: &str) -> String {
    format!("/admin/v1/mosaic/hidden/{key}")
}
