//! What operators of Mosaic servers do: whose server it is, and what they keep from everybody.

use std::time::Duration;

use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::json;

use crate::{AdminClient, ClientError, rest::parse};

/// A user, a record or a blob that nobody gets.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlocklistEntry {
    /// Which: `mopub0…`, `moref0…`, or a hash.
    pub key: String,
    /// Why, in the operator's words.
    pub reason: String,
    /// Since when, in Unix seconds.
    pub since: u64,
    /// Whether what was there is gone for good.
    pub removed: bool,
}

/// Somebody whose server it is.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUser {
    /// `mopub0…`.
    pub key: String,
    /// Since when, in Unix seconds.
    pub since: u64,
    /// Until when, if not for good.
    pub until: Option<u64>,
}

/// Some of them.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUserPage {
    /// `added` where it is theirs alone, `everybody` where the list does not count.
    pub serves: String,
    /// They.
    pub users: Vec<MosaicUser>,
    /// Where to go on; `None` at the end.
    pub next: Option<String>,
}

/// Something that a moderator did.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModerationLogEntry {
    /// Counts them, from 1.
    pub number: u64,
    /// When, in Unix seconds.
    pub time: u64,
    /// `hidden`, `removed`, `shown`, `approved` or `declined`.
    pub action: String,
    /// To what: see [`BlocklistEntry::key`].
    pub key: String,
    /// Why, where that was said.
    pub reason: String,
}

/// A record that waits for a moderator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnapprovedRecord {
    /// `moref0…`.
    pub id: String,
    /// `mopub0…`.
    pub author: String,
    /// Since when, in Unix seconds.
    pub since: u64,
    /// How long its payload is.
    pub bytes: usize,
    /// What that begins with, where it is a text.
    pub text: Option<String>,
}

/// The conditions that select stored Mosaic data. An item must meet all of them.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct MosaicSelector {
    /// The author or uploader: a public key (`mopub0…`), or `anonymous`.
    pub key: Option<String>,
    /// `blob`, `author-only`, or a record kind as 16 hexadecimal digits.
    pub kind: Option<String>,
    /// The minimum time since the server received the item.
    pub older_than: Option<Duration>,
}

impl MosaicSelector {
    fn to_query(&self, cursor: Option<&str>) -> String {
        // Rounding up never selects an item that is too young.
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

/// The stored Mosaic data of one key and kind.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MosaicUsage {
    /// A public key (`mopub0…`), or `anonymous`.
    pub key: String,
    /// `blob`, or a record kind as 16 hexadecimal digits.
    pub kind: String,
    /// The number of records or blobs.
    pub items: u64,
    /// Their total size on one replica, without indexes.
    pub bytes: u64,
}

/// One page of a scan of stored Mosaic data. A key and kind may appear on several pages.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct MosaicUsagePage {
    /// The selected data on this page. It may be empty although more pages follow.
    pub usage: Vec<MosaicUsage>,
    /// The cursor of the next page, or `None` after the last page.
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

/// How long all records of a user may take to be removed.
const REMOVE_TIMEOUT: Duration = Duration::from_secs(600);

impl AdminClient {
    /// Lists one page of the selected Mosaic data. Pass `None` as the first cursor.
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

    /// Removes one page of the selected Mosaic data, and returns it. A dry run removes nothing.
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

    /// Has nobody get a user's records, or one record; with `removes` they are gone for good.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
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

    /// Has them be read again, as far as they are there.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn unhide_records(&self, key: &str) -> Result<(), ClientError> {
        self.client
            .call_authenticated(Method::DELETE, &path(key), None, Duration::ZERO)
            .await
            .map(drop)
    }

    /// What is hidden.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn hidden_records(&self) -> Result<Vec<BlocklistEntry>, ClientError> {
        let path = "/admin/v1/mosaic/hidden";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        Ok(parse::<Blocklist>(&response)?.hidden)
    }

    /// Some of what moderators did before the entry of this number, the last first; nothing at the end.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn moderation_log(
        &self,
        before: u64,
    ) -> Result<Vec<ModerationLogEntry>, ClientError> {
        let path = format!("/admin/v1/mosaic/log?before={before}");
        let response =
            self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?;
        Ok(parse::<ModerationLog>(&response)?.entries)
    }

    /// The newest records that wait for a moderator.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn unapproved_records(&self) -> Result<Vec<UnapprovedRecord>, ClientError> {
        let path = "/admin/v1/mosaic/unapproved";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        Ok(parse::<UnapprovedList>(&response)?.records)
    }

    /// Says whether everybody gets one of them.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn moderate_record(&self, id: &str, approve: bool) -> Result<(), ClientError> {
        let verdict = if approve { "approve" } else { "decline" };
        let path = format!("/admin/v1/mosaic/unapproved/{id}/{verdict}");
        self.client.call_authenticated(Method::POST, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Has the server keep what somebody publishes, and what is for them: for good, or until then (Unix seconds).
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn add_mosaic_user(&self, key: &str, until: Option<u64>) -> Result<(), ClientError> {
        let until = until.map(|until| format!("?until={until}")).unwrap_or_default();
        let path = format!("/admin/v1/mosaic/users/{key}{until}");
        self.client.call_authenticated(Method::PUT, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Has it take nothing more of that.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn remove_mosaic_user(&self, key: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/mosaic/users/{key}");
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Whose server it is; those behind `after`.
    ///
    /// # Errors
    /// See [`AdminClient::add_gateway`].
    pub async fn mosaic_users(&self, after: Option<&str>) -> Result<MosaicUserPage, ClientError> {
        let after = after.map(|after| format!("?after={after}")).unwrap_or_default();
        let path = format!("/admin/v1/mosaic/users{after}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }
}

/// Keys are letters and digits.
fn path(key: &str) -> String {
    format!("/admin/v1/mosaic/hidden/{key}")
}
