//! Calls to a node's admin port.

pub(crate) mod maintenance;
pub(crate) mod mesh;
pub(crate) mod mosaic;

use std::time::Duration;

use bytes::Bytes;
use heliograph_cluster_api::{
    ApiKey, Quota, Setting,
    admin::{
        BackupSnapshot, BlobChunkRef, ClockAction, ClusterStatus, DeadLetterAction, DeadLetterId,
        DrainUntil, NodeNumber, PendingIssues, PendingSnapshot, SalvageAction, SalvageReport,
    },
};
use http::Method;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{Client, ClientConfig, ClientError, Endpoint, rest::parse};

/// How long a banned device's messages may take to be dropped.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a group's leader may take to write a copy: the port gives up a little earlier.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// A client of one node's admin port.
#[derive(Clone, Debug)]
pub struct AdminClient {
    pub(crate) client: Client,
}

/// What came of a change.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct NodeChangeOutcome {
    /// `"done"`, or `"begun"` where status tells how far it is.
    pub outcome: String,
    /// The one-use token that the node must bring; shown once.
    pub token: Option<String>,
}

impl std::fmt::Debug for NodeChangeOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Changed").field("outcome", &self.outcome).finish_non_exhaustive()
    }
}

/// Devices that may register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// Names it; lets nobody in.
    pub id: String,
    /// How many devices it lets in.
    pub devices: u32,
    /// How many have come.
    pub registered: u32,
    /// Until when, in seconds since the Unix epoch.
    pub expires: u64,
    /// For whom it is, in the operator's words.
    pub note: String,
    /// Where clients reach the gateway, where the node knows.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gateway: Option<String>,
}

#[derive(Deserialize)]
struct InviteResponse {
    token: String,
    #[serde(flatten)]
    invitation: Invitation,
}

#[derive(Deserialize)]
struct InvitationList {
    invitations: Vec<Invitation>,
}

/// A phone whose device id belongs to another key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverRequest {
    /// What it shows.
    pub code: String,
    /// The id that it wants.
    pub device: String,
    /// Since when, in Unix seconds.
    pub since: u64,
}

/// What a cluster knows of a device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminDeviceInfo {
    /// Its id, where that was asked for.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// A name for it that says nothing: the same for ever.
    pub pseudonym: String,
    /// When it registered, in Unix seconds.
    pub registered: u64,
    /// How many API keys it has.
    pub api_keys: u32,
    /// Whether nobody used one of them yet.
    pub unused: bool,
    /// Whether it is banned.
    pub banned: bool,
    /// Whether a connection of it is open.
    pub connected: bool,
    /// Messages that wait for it.
    pub waiting_messages: u32,
    /// What they take, in bytes.
    pub waiting_bytes: u64,
    /// Messages that it has stored for others.
    #[serde(default)]
    pub stored_messages: u32,
    /// What they take, in bytes.
    #[serde(default)]
    pub stored_bytes: u64,
    /// Files that it has stored.
    #[serde(default)]
    pub files: u64,
    /// What they take, in bytes.
    #[serde(default)]
    pub file_bytes: u64,
    /// What it has in place of what all have.
    #[serde(default)]
    pub quota: Quota,
}

/// Some of the devices.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DeviceList {
    /// They.
    pub devices: Vec<AdminDeviceInfo>,
    /// Where to go on; `None` at the end.
    pub next: Option<String>,
}

/// What was dropped of a device that was banned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct BanOutcome {
    /// Messages that waited for others.
    #[serde(rename = "dropped")]
    pub messages: u64,
    /// Files.
    #[serde(rename = "dropped_files", default)]
    pub files: u64,
}

/// What came of ids and keys of an older gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ImportOutcome {
    /// How many have their ids now.
    pub imported: u64,
    /// How many had them before.
    #[serde(rename = "known")]
    pub existing: u64,
    /// Those that do not get them.
    #[serde(rename = "refused")]
    pub rejected: Vec<RejectedImport>,
}

/// A device that does not get its id.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct RejectedImport {
    /// Which one of those that were sent, from 0.
    pub index: usize,
    /// Why: `device_taken`, `device_banned` or `validation_failed`.
    pub code: String,
    /// The same in words.
    pub detail: String,
}

#[derive(Deserialize)]
struct TakeoverRequestList {
    #[serde(rename = "waiting")]
    takeover_requests: Vec<TakeoverRequest>,
}

/// What is to become of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeChange {
    /// It may join.
    Invite {
        /// Where its peers will reach it, "host:port".
        address: String,
        /// Where it will stand; may be empty.
        zone: String,
    },
    /// It lost its disk and may come with an empty one.
    Replace,
    /// It leads nothing and keeps its replicas.
    Drain {
        /// What ends that.
        until: DrainUntil,
    },
    /// It takes its full part again.
    Undrain,
    /// Its replicas move away, then it is forgotten; asked again for the latter.
    Remove,
}

impl AdminClient {
    /// A client of the admin port at `url`, such as `http://127.0.0.1:7401`; `token` is what the
    /// node's `admin.token-file` holds.
    ///
    /// # Errors
    /// When the URL or the root certificates are not valid.
    pub fn new(url: &str, token: &str, config: &ClientConfig) -> Result<Self, ClientError> {
        let client = Client::new(url, config)?.with_key(ApiKey::from_text(token.trim()));
        Ok(Self { client })
    }

    /// The endpoint it speaks to.
    pub fn endpoint(&self) -> &Endpoint {
        self.client.endpoint()
    }

    /// Nodes, groups and moves.
    ///
    /// # Errors
    /// As all calls: see [`ClientError`].
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        let path = "/admin/v1/status";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// What waits for a person.
    ///
    /// # Errors
    /// As all calls: see [`ClientError`].
    pub async fn pending_issues(&self) -> Result<PendingIssues, ClientError> {
        let path = "/admin/v1/stuck";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// Decides about a message that was set aside, or about all for `None`; answers how many those were.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn resolve_dead_letters(
        &self,
        message: Option<DeadLetterId>,
        resolution: DeadLetterAction,
    ) -> Result<u64, ClientError> {
        #[derive(Deserialize)]
        struct CountResponse {
            count: u64,
        }
        let target = message.map_or("all".to_owned(), |message| message.to_string());
        let action = match resolution {
            DeadLetterAction::Retry => "repeat",
            DeadLetterAction::Drop => "drop",
        };
        let path = format!("/admin/v1/stuck/{target}/{action}");
        let response =
            self.client.call_authenticated(Method::POST, &path, None, Duration::ZERO).await?;
        parse(&response).map(|CountResponse { count }| count)
    }

    /// Accepts the loss of a batch of blobs of which no replica has a copy. Returns their number.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the node or a replica is unreachable. A retry is safe.
    pub async fn accept_blob_loss(&self) -> Result<u64, ClientError> {
        #[derive(Deserialize)]
        struct CountResponse {
            count: u64,
        }
        let path = "/admin/v1/blobs/accept-loss";
        let response =
            self.client.call_authenticated(Method::POST, path, None, Duration::ZERO).await?;
        parse(&response).map(|CountResponse { count }| count)
    }

    /// Replays or discards the copies that a node has saved of its diverged replicas.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if a node is unreachable or rejects the request. The call is safe
    /// to retry.
    pub async fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
    ) -> Result<SalvageReport, ClientError> {
        let (path, body) = (format!("/admin/v1/nodes/{node}/salvage"), json!({ "action": action }));
        parse(
            &self
                .client
                .call_authenticated(Method::POST, &path, Some(&body), SNAPSHOT_TIMEOUT)
                .await?,
        )
    }

    /// Has the leaders of all groups begin copies, the registry's first, which are one cut.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn start_backup(&self) -> Result<Vec<PendingSnapshot>, ClientError> {
        let path = "/admin/v1/backup/cut";
        parse(&self.client.call_authenticated(Method::POST, path, None, SNAPSHOT_TIMEOUT).await?)
    }

    /// Waits until a copy that was begun is written.
    ///
    /// # Errors
    /// As all calls; refused with `conflict` where the copy is not kept any more.
    pub async fn wait_for_snapshot(
        &self,
        pending: &PendingSnapshot,
    ) -> Result<BackupSnapshot, ClientError> {
        let path = "/admin/v1/backup/copies";
        let body = serde_json::to_value(pending).expect("plain data is JSON");
        parse(
            &self
                .client
                .call_authenticated(Method::POST, path, Some(&body), SNAPSHOT_TIMEOUT)
                .await?,
        )
    }

    /// Reads a piece of a copy, from `offset` on; empty at its end.
    ///
    /// # Errors
    /// As all calls; refused with `conflict` where the copy is not kept any more.
    pub async fn read_snapshot_chunk(
        &self,
        snapshot: &BackupSnapshot,
        offset: u64,
    ) -> Result<Bytes, ClientError> {
        let body = json!({ "copy": snapshot, "offset": offset });
        let path = "/admin/v1/backup/pieces";
        self.client.call_authenticated(Method::POST, path, Some(&body), Duration::ZERO).await
    }

    /// Reads a piece of a blob, sealed; empty where nobody holds the blob any more.
    ///
    /// # Errors
    /// As all calls; refused with `unavailable` while nobody who has it answers.
    pub async fn read_blob_chunk(&self, chunk: &BlobChunkRef) -> Result<Bytes, ClientError> {
        let body = serde_json::to_value(chunk).expect("plain data is JSON");
        let path = "/admin/v1/backup/blobs";
        self.client.call_authenticated(Method::POST, path, Some(&body), Duration::ZERO).await
    }

    /// Lets clients do more, or less, from now on.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn update_setting(&self, setting: Setting) -> Result<(), ClientError> {
        let path = "/admin/v1/settings";
        let body = serde_json::to_value(setting).expect("plain data is JSON");
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Lets so many devices register within `time`; answers the invitation's token, which is told once.
    ///
    /// # Errors
    /// As all calls; asked again after [`ClientError::ConnectionLost`] there may be two.
    pub async fn create_invitation(
        &self,
        devices: u32,
        ttl: Duration,
        note: &str,
    ) -> Result<(String, Invitation), ClientError> {
        let body = json!({ "devices": devices, "seconds": ttl.as_secs(), "note": note });
        let (method, path) = (Method::POST, "/admin/v1/invitations");
        let response =
            self.client.call_authenticated(method, path, Some(&body), Duration::ZERO).await?;
        parse::<InviteResponse>(&response).map(|response| (response.token, response.invitation))
    }

    /// Lists invitations.
    ///
    /// # Errors
    /// As all calls.
    pub async fn invitations(&self) -> Result<Vec<Invitation>, ClientError> {
        let path = "/admin/v1/invitations";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<InvitationList>(&response).map(|response| response.invitations)
    }

    /// Withdraws an invitation; who came in by it stays.
    ///
    /// # Errors
    /// As all calls; refused with `not_found` where there is none (any more).
    pub async fn revoke_invitation(&self, id: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/invitations/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Lets the phone that shows this code have the id of a device, though that belongs to another key.
    ///
    /// # Errors
    /// As all calls; refused with `not_found` where none waits with the code, with `conflict` where it wants another id.
    pub async fn approve_takeover(&self, code: &str, device: &str) -> Result<(), ClientError> {
        let path = "/admin/v1/devices/release";
        let body = json!({ "code": code, "device": device });
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Lists registered devices, by pseudonyms unless `has_names`; `after` is where the last answer ended.
    ///
    /// # Errors
    /// As all calls.
    pub async fn devices(
        &self,
        include_ids: bool,
        after: Option<&str>,
    ) -> Result<DeviceList, ClientError> {
        let after = after.map(|after| format!("&after={after}")).unwrap_or_default();
        let path = format!("/admin/v1/devices?names={include_ids}{after}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }

    /// Tells of a device.
    ///
    /// # Errors
    /// As all calls; refused with `not_found` where it is not registered.
    pub async fn device(&self, device: &str) -> Result<AdminDeviceInfo, ClientError> {
        let id = utf8_percent_encode(device, NON_ALPHANUMERIC);
        let path = format!("/admin/v1/devices/by-id/{id}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }

    /// Bans a device, or no longer; answers how many messages of it were dropped.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn set_banned(
        &self,
        device: &str,
        is_banned: bool,
    ) -> Result<BanOutcome, ClientError> {
        let body = json!({ "device": device, "banned": is_banned });
        let (method, path) = (Method::POST, "/admin/v1/devices/ban");
        let response =
            self.client.call_authenticated(method, path, Some(&body), BAN_TIMEOUT).await?;
        parse(&response)
    }

    /// Grants a device something else than all have.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn set_quota(&self, device: &str, quota: Quota) -> Result<(), ClientError> {
        let body = json!({ "device": device, "quota": quota });
        let path = "/admin/v1/devices/quota";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Keeps ids for who has these keys: pairs of a device's id and its public key, in Base64, hex or PEM, 200 and 12 KiB
    /// at most.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn import_devices(
        &self,
        devices: &[(String, String)],
    ) -> Result<ImportOutcome, ClientError> {
        let device = |(id, key): &(String, String)| json!({ "device": id, "public_key": key });
        let body = json!({ "devices": devices.iter().map(device).collect::<Vec<_>>() });
        let (method, path) = (Method::POST, "/admin/v1/devices/import");
        let response =
            self.client.call_authenticated(method, path, Some(&body), BAN_TIMEOUT).await?;
        parse(&response)
    }

    /// Lists phones that wait for that.
    ///
    /// # Errors
    /// As all calls.
    pub async fn takeover_requests(&self) -> Result<Vec<TakeoverRequest>, ClientError> {
        let path = "/admin/v1/devices/waiting";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<TakeoverRequestList>(&response).map(|response| response.takeover_requests)
    }

    /// Has the load evened out now; status tells how far it is.
    ///
    /// # Errors
    /// As all calls; it may be asked again after any of them.
    pub async fn rebalance(&self) -> Result<(), ClientError> {
        let path = "/admin/v1/rebalance";
        self.client.call_authenticated(Method::POST, path, None, Duration::ZERO).await.map(drop)
    }

    /// Confirms or resets the cluster's date after a jump of the wall clock. Returns the number of
    /// shards whose date changed.
    ///
    /// # Errors
    /// Fails if the nodes' clocks disagree, a shard has no leader, or an upgrade is unfinished. The
    /// call is safe to retry.
    pub async fn adjust_clock(&self, action: ClockAction) -> Result<u64, ClientError> {
        #[derive(Deserialize)]
        struct CountResponse {
            count: u64,
        }
        let path = format!("/admin/v1/clock/{}", action.name());
        let response =
            self.client.call_authenticated(Method::POST, &path, None, Duration::ZERO).await?;
        parse(&response).map(|CountResponse { count }| count)
    }

    /// Declares an upgrade finished: no node can go back to the release before.
    ///
    /// # Errors
    /// While a member is older or does not answer.
    pub async fn finish_upgrade(&self) -> Result<(), ClientError> {
        let path = "/admin/v1/finish-upgrade";
        self.client.call_authenticated(Method::POST, path, None, Duration::ZERO).await.map(drop)
    }

    /// Changes what becomes of a node.
    ///
    /// # Errors
    /// As all calls; after [`ClientError::ConnectionLost`] and [`ClientError::Timeout`] it is unknown
    /// whether it was done.
    pub async fn change_node(
        &self,
        node: NodeNumber,
        change: &NodeChange,
    ) -> Result<NodeChangeOutcome, ClientError> {
        let (name, body): (_, Option<Value>) = match change {
            NodeChange::Invite { address, zone } => {
                ("invite", Some(json!({ "address": address, "zone": zone })))
            }
            NodeChange::Replace => ("replace", None),
            NodeChange::Drain { until } => ("drain", Some(json!({ "until": until }))),
            NodeChange::Undrain => ("undrain", None),
            NodeChange::Remove => ("remove", None),
        };
        let path = format!("/admin/v1/nodes/{node}/{name}");
        parse(
            &self
                .client
                .call_authenticated(Method::POST, &path, body.as_ref(), Duration::ZERO)
                .await?,
        )
    }
}
