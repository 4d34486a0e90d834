//! Client for a node's admin API.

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

/// Time added to the normal request timeout when banning a device, because the server must delete
/// the device's messages.
const BAN_TIMEOUT: Duration = Duration::from_secs(60);
/// Time added to the normal request timeout when a Raft leader must write a snapshot. The server's
/// own timeout is slightly shorter.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// A client for the admin API of one node.
#[derive(Clone, Debug)]
pub struct AdminClient {
    pub(crate) client: Client,
}

/// The response to a [`NodeChange`] request, which invites, replaces, drains, undrains or removes a
/// node.
#[derive(Clone, PartialEq, Eq, Deserialize)]
pub struct NodeChangeOutcome {
    /// `"done"` if the requested change to the node is complete, or `"begun"` if the change
    /// continues in the background. The cluster status shows the progress of the change.
    pub outcome: String,
    /// The single-use join token for the node. Returned only once.
    pub token: Option<String>,
}

impl std::fmt::Debug for NodeChangeOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeChangeOutcome").field("outcome", &self.outcome).finish_non_exhaustive()
    }
}

/// An invitation that lets a limited number of devices register.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The invitation id, which is not secret and cannot be used to register.
    pub id: String,
    /// Maximum number of devices that can register with the invitation.
    pub devices: u32,
    /// Number of devices that have registered with the invitation.
    pub registered: u32,
    /// The expiry time, in Unix seconds.
    pub expires: u64,
    /// The operator's note on who the invitation is for.
    pub note: String,
    /// The gateway's public URL, if the node has one configured.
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

/// A phone's request to take over a device id that is registered to another key.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverRequest {
    /// The confirmation code displayed on the phone.
    pub code: String,
    /// The requested device id.
    pub device: String,
    /// The time of the request, in Unix seconds.
    pub since: u64,
}

/// Information about a registered device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminDeviceInfo {
    /// The device id. `None` unless the admin request asked for device ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// A name for the device that always stays the same, but does not reveal the device id.
    pub pseudonym: String,
    /// The registration time, in Unix seconds.
    pub registered: u64,
    /// Number of API keys that the device has.
    pub api_keys: u32,
    /// `true` if the device has never used any of its API keys.
    pub unused: bool,
    /// Whether the device is banned.
    pub banned: bool,
    /// Whether the device has an open connection.
    pub connected: bool,
    /// Number of messages in the device's mailbox.
    pub waiting_messages: u32,
    /// Total size of the messages in the device's mailbox, in bytes.
    pub waiting_bytes: u64,
    /// Number of stored messages that the device has sent.
    #[serde(default)]
    pub stored_messages: u32,
    /// Total size of the stored messages that the device has sent, in bytes.
    #[serde(default)]
    pub stored_bytes: u64,
    /// Number of stored files that the device has uploaded.
    #[serde(default)]
    pub files: u64,
    /// Total size of the device's stored files, in bytes.
    #[serde(default)]
    pub file_bytes: u64,
    /// The device's overrides of the default quotas.
    #[serde(default)]
    pub quota: Quota,
}

/// One page of registered devices.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DeviceList {
    /// The devices on this page.
    pub devices: Vec<AdminDeviceInfo>,
    /// The cursor of the next page, or `None` after the last page.
    pub next: Option<String>,
}

/// Counts of the data deleted when a device was banned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct BanOutcome {
    /// Number of deleted messages that the device had sent.
    #[serde(rename = "dropped")]
    pub messages: u64,
    /// Number of files that the banned device had uploaded and that were deleted.
    #[serde(rename = "dropped_files", default)]
    pub files: u64,
}

/// The result of importing device ids and keys from another gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ImportOutcome {
    /// Number of newly imported devices.
    pub imported: u64,
    /// Number of devices that were already registered.
    #[serde(rename = "known")]
    pub existing: u64,
    /// The devices that were not imported.
    #[serde(rename = "refused")]
    pub rejected: Vec<RejectedImport>,
}

/// A device that could not be imported.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct RejectedImport {
    /// The zero-based position of the device in the request.
    pub index: usize,
    /// The error code: `device_taken`, `device_banned` or `validation_failed`.
    pub code: String,
    /// A human-readable description of the error.
    pub detail: String,
}

#[derive(Deserialize)]
struct TakeoverRequestList {
    #[serde(rename = "waiting")]
    takeover_requests: Vec<TakeoverRequest>,
}

/// A change to a node's membership or drain state.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeChange {
    /// Allows a new node to join the cluster.
    Invite {
        /// The node's peer address, as `host:port`.
        address: String,
        /// The node's availability zone. May be empty.
        zone: String,
    },
    /// Allows a node that lost its disk to rejoin with an empty one.
    Replace,
    /// Moves all leaderships off the node. The node keeps its replicas.
    Drain {
        /// When the node returns to service: after its next restart, or only after an operator
        /// requests it.
        until: DrainUntil,
    },
    /// Returns a drained node to normal service.
    Undrain,
    /// Moves the node's replicas away. Repeat the request afterward to remove the node from the
    /// cluster.
    Remove,
}

impl AdminClient {
    /// Creates a client for the admin API at `url`, such as `http://127.0.0.1:7401`. `token` is the
    /// content of the node's `admin.token-file`.
    ///
    /// # Errors
    /// Returns an error if the URL or the root certificates are invalid.
    pub fn new(url: &str, token: &str, config: &ClientConfig) -> Result<Self, ClientError> {
        let client = Client::new(url, config)?.with_key(ApiKey::from_text(token.trim()));
        Ok(Self { client })
    }

    /// Returns the base URL of the admin API.
    pub fn endpoint(&self) -> &Endpoint {
        self.client.endpoint()
    }

    /// Returns the status of the cluster's nodes, Raft groups and replica moves.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn status(&self) -> Result<ClusterStatus, ClientError> {
        let path = "/admin/v1/status";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// Lists problems that need an operator's decision. One example is a dead letter: an internal
    /// message between stored objects, such as accounts and orders, that keeps failing.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn pending_issues(&self) -> Result<PendingIssues, ClientError> {
        let path = "/admin/v1/stuck";
        parse(&self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?)
    }

    /// Retries or drops the dead letter `message`, or all dead letters if `message` is `None`. A
    /// dead letter is an internal message that keeps failing. Returns the number of dead letters
    /// that were retried or dropped.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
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

    /// Tells the cluster to stop trying to repair blobs (large messages and files) that every
    /// replica has lost. One call handles one batch of blobs, and returns the number of blobs in
    /// the batch.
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

    /// Recovers the messages from the replica copies that `node` has saved, or deletes those
    /// copies. A node saves a copy of a replica when the replica's data has diverged from the
    /// majority of its Raft group.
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

    /// Asks the leader of every Raft group to write a snapshot. The metadata group, which stores
    /// the node list and the settings, is first. Together the snapshots form one consistent backup.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn start_backup(&self) -> Result<Vec<PendingSnapshot>, ClientError> {
        let path = "/admin/v1/backup/cut";
        parse(&self.client.call_authenticated(Method::POST, path, None, SNAPSHOT_TIMEOUT).await?)
    }

    /// Waits until a Raft leader has finished writing a snapshot that `start_backup` requested.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `conflict` if the snapshot has been discarded.
    pub async fn wait_for_snapshot(
        &self,
        pending: &PendingSnapshot,
    ) -> Result<BackupSnapshot, ClientError> {
        let path = "/admin/v1/backup/copies";
        let body = serde_json::to_value(pending).expect("the type always serializes to JSON");
        parse(
            &self
                .client
                .call_authenticated(Method::POST, path, Some(&body), SNAPSHOT_TIMEOUT)
                .await?,
        )
    }

    /// Reads a chunk of a backup snapshot at `offset`. Returns an empty chunk at the end.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `conflict` if the snapshot has been discarded.
    pub async fn read_snapshot_chunk(
        &self,
        snapshot: &BackupSnapshot,
        offset: u64,
    ) -> Result<Bytes, ClientError> {
        let body = json!({ "copy": snapshot, "offset": offset });
        let path = "/admin/v1/backup/pieces";
        self.client.call_authenticated(Method::POST, path, Some(&body), Duration::ZERO).await
    }

    /// Reads an encrypted chunk of a blob. Returns an empty chunk if the blob no longer exists.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `unavailable` if no replica that has the blob responds.
    pub async fn read_blob_chunk(&self, chunk: &BlobChunkRef) -> Result<Bytes, ClientError> {
        let body = serde_json::to_value(chunk).expect("the type always serializes to JSON");
        let path = "/admin/v1/backup/blobs";
        self.client.call_authenticated(Method::POST, path, Some(&body), Duration::ZERO).await
    }

    /// Changes a cluster setting.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn update_setting(&self, setting: Setting) -> Result<(), ClientError> {
        let path = "/admin/v1/settings";
        let body = serde_json::to_value(setting).expect("the type always serializes to JSON");
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Creates an invitation for `devices` devices that expires after `ttl`. The token is returned
    /// only once.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. A retry after
    /// [`ClientError::ConnectionLost`] may create a second invitation.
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

    /// Lists the device invitations.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn invitations(&self) -> Result<Vec<Invitation>, ClientError> {
        let path = "/admin/v1/invitations";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<InvitationList>(&response).map(|response| response.invitations)
    }

    /// Revokes an invitation. Devices that already used it stay registered.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the invitation does not exist.
    pub async fn revoke_invitation(&self, id: &str) -> Result<(), ClientError> {
        let path = format!("/admin/v1/invitations/{}", utf8_percent_encode(id, NON_ALPHANUMERIC));
        self.client.call_authenticated(Method::DELETE, &path, None, Duration::ZERO).await.map(drop)
    }

    /// Lets the phone that displays `code` take over a device id that is registered to another key.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if no request has this code, or `conflict` if the request is for another id.
    pub async fn approve_takeover(&self, code: &str, device: &str) -> Result<(), ClientError> {
        let path = "/admin/v1/devices/release";
        let body = json!({ "code": code, "device": device });
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Lists one page of registered devices, starting at the cursor `after`. Returns only
    /// pseudonyms unless `include_ids` is set.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn devices(
        &self,
        include_ids: bool,
        after: Option<&str>,
    ) -> Result<DeviceList, ClientError> {
        let after = after.map(|after| format!("&after={after}")).unwrap_or_default();
        let path = format!("/admin/v1/devices?names={include_ids}{after}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }

    /// Returns information about a device.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `not_found` if the device is not registered.
    pub async fn device(&self, device: &str) -> Result<AdminDeviceInfo, ClientError> {
        let id = utf8_percent_encode(device, NON_ALPHANUMERIC);
        let path = format!("/admin/v1/devices/by-id/{id}");
        parse(&self.client.call_authenticated(Method::GET, &path, None, Duration::ZERO).await?)
    }

    /// Bans or unbans a device. Returns how many of its messages and files were deleted.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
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

    /// Overrides the default quotas for one device.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn set_quota(&self, device: &str, quota: Quota) -> Result<(), ClientError> {
        let body = json!({ "device": device, "quota": quota });
        let path = "/admin/v1/devices/quota";
        self.client
            .call_authenticated(Method::POST, path, Some(&body), Duration::ZERO)
            .await
            .map(drop)
    }

    /// Imports pairs of device id and public key (Base64, hex or PEM). A request holds at most 200
    /// devices and 12 KiB.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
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

    /// Lists pending requests to take over a device id.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn takeover_requests(&self) -> Result<Vec<TakeoverRequest>, ClientError> {
        let path = "/admin/v1/devices/waiting";
        let response =
            self.client.call_authenticated(Method::GET, path, None, Duration::ZERO).await?;
        parse::<TakeoverRequestList>(&response).map(|response| response.takeover_requests)
    }

    /// Starts rebalancing the cluster's load. The cluster status shows the progress.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The call is safe to retry.
    pub async fn rebalance(&self) -> Result<(), ClientError> {
        let path = "/admin/v1/rebalance";
        self.client.call_authenticated(Method::POST, path, None, Duration::ZERO).await.map(drop)
    }

    /// Sets the date that each shard uses for expiring data to the wall clock time. Shards do not
    /// follow a large jump of the wall clock by themselves. `action` selects whether dates move
    /// forward or back. Returns the number of shards whose date changed.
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

    /// Finalizes an upgrade. Afterward, no node can be downgraded to the previous release.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if a member runs an older release or does not respond.
    pub async fn finish_upgrade(&self) -> Result<(), ClientError> {
        let path = "/admin/v1/finish-upgrade";
        self.client.call_authenticated(Method::POST, path, None, Duration::ZERO).await.map(drop)
    }

    /// Invites, replaces, drains, undrains or removes a node.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. After
    /// [`ClientError::ConnectionLost`] or [`ClientError::Timeout`], the change may have been
    /// applied.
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
