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
/// Time added to the normal request timeout when the request waits for a Raft leader to write a
/// snapshot. The server's timeout for such a request is slightly shorter than the client's.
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
    /// The single-use token with which the invited or replaced node joins the cluster. The server
    /// returns it only in this response.
    pub token: Option<String>,
}

impl std::fmt::Debug for NodeChangeOutcome {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("NodeChangeOutcome").field("outcome", &self.outcome).finish_non_exhaustive()
    }
}

/// An invitation that an operator creates to let a limited number of devices register with the
/// cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Invitation {
    /// The id that identifies the invitation to operators. It is not secret, because a device
    /// cannot register with it.
    pub id: String,
    /// Maximum number of devices that may use this invitation to register.
    pub devices: u32,
    /// Number of devices that have registered with the invitation.
    pub registered: u32,
    /// The time at which the invitation expires, in Unix seconds.
    pub expires: u64,
    /// A note from the operator that says who the invitation is for.
    pub note: String,
    /// The public URL at which invited devices reach the cluster, if the node's configuration sets
    /// one.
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

/// A request from a phone with a new key to get a device id that is already registered with another
/// key. An operator must approve the request.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct TakeoverRequest {
    /// The code that the phone displays. The operator enters it to approve the transfer of the
    /// device id.
    pub code: String,
    /// The device id that the phone wants to take over.
    pub device: String,
    /// The time at which the phone asked to take over the device id, in Unix seconds.
    pub since: u64,
}

/// Information about a registered device.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AdminDeviceInfo {
    /// The device id. It is present only if the admin API request asked to include device ids.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub device: Option<String>,
    /// A name for the device that always stays the same, but does not reveal the device id.
    pub pseudonym: String,
    /// The time at which the device registered, in Unix seconds.
    pub registered: u64,
    /// Number of API keys that the device has.
    pub api_keys: u32,
    /// `true` if the device has registered, but has never authenticated with an API key.
    pub unused: bool,
    /// Whether the device is banned.
    pub banned: bool,
    /// Whether the device has an open connection.
    pub connected: bool,
    /// Number of messages in the device's mailbox.
    pub waiting_messages: u32,
    /// Total size of the messages in the device's mailbox, in bytes.
    pub waiting_bytes: u64,
    /// Number of messages from this device that the cluster still stores for their recipients.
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
    /// The quotas that an operator has set for this device in place of the cluster's defaults.
    #[serde(default)]
    pub quota: Quota,
}

/// One page of the list of registered devices, as returned by the admin API.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct DeviceList {
    /// The registered devices on this page of the list.
    pub devices: Vec<AdminDeviceInfo>,
    /// The cursor with which to request the next page of devices, or `None` if this is the last
    /// page.
    pub next: Option<String>,
}

/// The numbers of messages and files that the cluster deleted when an operator banned their sender.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[non_exhaustive]
pub struct BanOutcome {
    /// Number of messages from the banned device that the cluster deleted.
    #[serde(rename = "dropped")]
    pub messages: u64,
    /// Number of files from the banned device that the cluster deleted.
    #[serde(rename = "dropped_files", default)]
    pub files: u64,
}

/// The result of importing device ids and public keys that were exported from another server.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct ImportOutcome {
    /// Number of devices that this import added to the cluster.
    pub imported: u64,
    /// Number of devices that the import skipped because they were already registered.
    #[serde(rename = "known")]
    pub existing: u64,
    /// The devices that the cluster refused to import, each with the reason.
    #[serde(rename = "refused")]
    pub rejected: Vec<RejectedImport>,
}

/// A device that the cluster refused to import, with the reason.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[non_exhaustive]
pub struct RejectedImport {
    /// The position of the rejected device in the import request, starting at 0.
    pub index: usize,
    /// The error code that says why the device was not imported: `device_taken`, `device_banned` or
    /// `validation_failed`.
    pub code: String,
    /// A human-readable explanation of why the device was not imported.
    pub detail: String,
}

#[derive(Deserialize)]
struct TakeoverRequestList {
    #[serde(rename = "waiting")]
    takeover_requests: Vec<TakeoverRequest>,
}

/// An operator's request to add, replace or remove a node, or to take it out of service or return
/// it to service.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum NodeChange {
    /// Permits a new node to join the cluster. The response contains the token that the node needs
    /// to join.
    Invite {
        /// The address at which other nodes reach the new node, as `host:port`.
        address: String,
        /// The availability zone in which the new node runs. May be empty.
        zone: String,
    },
    /// Allows a node that lost its disk to rejoin the cluster with an empty disk.
    Replace,
    /// Transfers the node's Raft leaderships to other nodes. The node keeps its replicas.
    Drain {
        /// When the drained node returns to service: after its next restart, or only when an
        /// operator requests it.
        until: DrainUntil,
    },
    /// Ends a drain, so that the node serves clients and can be a Raft leader again.
    Undrain,
    /// Moves the node's replicas to other nodes. When all replicas have moved, send this request
    /// again to remove the node from the cluster.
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

    /// Returns the status of the cluster's nodes, its Raft groups, and the replicas that are moving
    /// between nodes.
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

    /// Reads one chunk of a Raft snapshot for a backup, starting at byte `offset`. Returns an empty
    /// chunk at the end of the snapshot.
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

    /// Reads an encrypted chunk of a blob (a large message or a file) for a backup. Returns an
    /// empty chunk if the blob no longer exists.
    ///
    /// # Errors
    /// Returns a [`ClientError`] if the request fails or is rejected. The server responds with
    /// `unavailable` if none of the replicas that store the blob responds.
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

    /// Creates an invitation that lets up to `devices` devices register until `ttl` has passed.
    /// Returns the invitation's secret token, which cannot be fetched again later.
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

    /// Lists the invitations that let devices register with the cluster.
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

    /// Transfers the id `device` to the phone that asked for this id and now displays `code`. The
    /// id is currently registered with another key.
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

    /// Lists one page of registered devices, starting at the cursor `after`. Each device is
    /// identified by a pseudonym. The real device ids are included only if `include_ids` is set.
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

    /// Imports devices from another server. Each device is a pair of its id and its public key
    /// (Base64, hex or PEM). One request can hold at most 200 devices and 12 KiB.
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

    /// Starts distributing replicas and Raft leaders evenly over the nodes. The cluster status
    /// shows the progress.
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

    /// Applies `change` to a node: lets it join or rejoin, takes it out of service, returns it to
    /// service, or removes it from the cluster.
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
