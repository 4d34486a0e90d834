//! The client with which operator commands call the admin API. If one node fails, the client tries
//! the next node.

use std::{fs, future::Future, path::Path, time::Duration};

use anyhow::Context as _;
use bytes::Bytes;
use heliograph_client::{
    AdminClient, AdminDeviceInfo, AuditEntry, AuditQuery, BackupReport, BanOutcome, Caller,
    ChangeResponse, ClientConfig, ClientError, CreatedInvitation, CreatedToken, DeviceList,
    ImportOutcome, Invitation, NetworkBanOutcome, NetworkBanRequest, NetworkList, NodeChange,
    ReplaceSecretsRequest, SecretList, TakeoverRequest, TokenInfo, TokenRequest,
};
use heliograph_cluster_api::{
    Quota, SettingValues,
    admin::{
        ApplyReport, BackupSnapshot, BlobChunkRef, ClockAction, ClusterStatus, DeadLetterAction,
        DeadLetterId, DesiredState, DivergedPart, NodeNumber, PendingIssues, PendingSnapshot,
        SalvageAction, SalvageReport,
    },
};

use super::{args::AdminArgs, endpoints::Endpoints};
use crate::exit::{ExitError, ExitReason, OrExit as _};

/// Delay before retrying an admin API request that was rejected by a rate limit. Used only if the
/// response has no `Retry-After` value.
const DEFAULT_RETRY_AFTER: Duration = Duration::from_millis(200);
/// Maximum number of times that one request is repeated because of a rate limit. The server usually
/// asks for a delay of 1 s.
const MAX_RATE_LIMIT_RETRIES: u32 = 120;
/// Maximum number of times that one step of a long operation is repeated while the cluster is
/// unavailable. Together, the attempts take longer than a node needs to restart.
const MAX_UNAVAILABLE_RETRIES: u32 = 30;
const UNAVAILABLE_RETRY_DELAY: Duration = Duration::from_secs(1);

/// A client for a cluster's admin API. If a request fails on one node, the client tries the next
/// configured node. If a rate limit rejects a request, the client waits and sends it again.
pub(crate) struct ClusterClient {
    clients: Vec<AdminClient>,
}

impl ClusterClient {
    /// Creates a client from the command-line options and the context.
    pub(crate) fn from_args(args: &AdminArgs) -> Result<Self, ExitError> {
        let Endpoints { urls, token_file, ca_file } =
            Endpoints::from_args(args).or_exit(ExitReason::Configuration)?;
        let read = |option: &str, path: &Path| {
            fs::read(path)
                .with_context(|| format!("{option}: cannot read {}", path.display()))
                .or_exit(ExitReason::Configuration)
        };
        let token = read("--token-file", &token_file)?;
        let token = String::from_utf8_lossy(&token).into_owned();
        let mut config = ClientConfig::default();
        if let Some(path) = &ca_file {
            config.roots_pem = read("--ca-file", path)?;
        }
        let client = |url: &String| {
            AdminClient::new(url, &token, &config)
                .with_context(|| format!("--url {url}"))
                .or_exit(ExitReason::Configuration)
        };
        Ok(Self { clients: urls.iter().map(client).collect::<Result<_, _>>()? })
    }

    /// Makes the client try the URL with this index first. The index wraps around.
    pub(super) fn starting_at(mut self, index: usize) -> Self {
        let first = index.checked_rem(self.clients.len()).unwrap_or(0);
        self.clients.rotate_left(first);
        self
    }

    /// Returns the cluster status.
    pub(crate) async fn status(&self) -> Result<ClusterStatus, ExitError> {
        self.try_status().await.map_err(|error| self.remote_error(error))
    }

    /// Returns the cluster status, or an error from which the caller can decide whether to retry.
    pub(super) async fn try_status(&self) -> Result<ClusterStatus, ClientError> {
        self.try_call(can_retry_idempotent, async |client| client.status().await).await
    }

    /// Applies a desired state, or with `dry_run` only lists its changes.
    pub(super) async fn apply(
        &self,
        desired: &DesiredState,
        dry_run: bool,
    ) -> Result<ApplyReport, ClientError> {
        self.try_call(can_retry_idempotent, async |client| client.apply(desired, dry_run).await)
            .await
    }

    /// Makes later requests try the current first URL last.
    pub(super) fn prefer_next_url(&mut self) {
        self.clients.rotate_left(1);
    }

    /// Applies `change` to a node: lets it join or rejoin, takes it out of service, returns it to
    /// service, or removes it from the cluster.
    pub(super) async fn change_node(
        &self,
        node: NodeNumber,
        change: &NodeChange,
    ) -> Result<ChangeResponse, ExitError> {
        self.call(was_not_executed, async |client| client.change_node(node, change).await).await
    }

    /// Starts to create the cluster, unless it exists.
    pub(super) async fn init(&self, initial: &DesiredState) -> Result<ChangeResponse, ClientError> {
        self.try_call(can_retry_idempotent, async |client| client.init(initial).await).await
    }

    /// Changes a cluster setting.
    pub(super) async fn update_setting(&self, setting: &SettingValues) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.update_setting(setting).await).await
    }

    /// Creates an invitation that allows devices to register. Returns its token and details.
    pub(crate) async fn create_invitation(
        &self,
        devices: u32,
        ttl: Duration,
        note: &str,
    ) -> Result<CreatedInvitation, ExitError> {
        self.call(was_not_executed, async |client| {
            client.create_invitation(devices, ttl, note).await
        })
        .await
    }

    /// Lists invitations.
    pub(crate) async fn invitations(&self) -> Result<Vec<Invitation>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.invitations().await).await
    }

    /// Revokes an invitation, so that no more devices can register with it.
    pub(crate) async fn revoke_invitation(&self, id: &str) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.revoke_invitation(id).await).await
    }

    /// Approves a request to take over a device id.
    pub(crate) async fn approve_takeover(&self, code: &str, device: &str) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.approve_takeover(code, device).await)
            .await
    }

    /// Returns one page of the list of devices that are registered with the cluster.
    pub(crate) async fn devices(
        &self,
        include_names: bool,
        after: Option<&str>,
    ) -> Result<DeviceList, ExitError> {
        let request = async |client: AdminClient| client.devices(include_names, after).await;
        match after {
            None => self.call(can_retry_idempotent, request).await,
            Some(_) => self.call_until_available(request).await,
        }
    }

    /// Returns the status, storage usage and quotas of a registered device.
    pub(crate) async fn device(&self, device: &str) -> Result<AdminDeviceInfo, ExitError> {
        self.call(can_retry_idempotent, async |client| client.device(device).await).await
    }

    /// Bans a device from using the cluster, or lifts the ban if `is_banned` is `false`.
    pub(crate) async fn set_banned(
        &self,
        device: &str,
        is_banned: bool,
    ) -> Result<BanOutcome, ExitError> {
        self.call(was_not_executed, async |client| client.set_banned(device, is_banned).await).await
    }

    /// Deletes a group with its roster and its log.
    pub(crate) async fn delete_group(&self, group: &str) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.delete_group(group).await).await
    }

    /// Lists the networks that use the most storage.
    pub(crate) async fn networks(&self) -> Result<NetworkList, ExitError> {
        self.call(can_retry_idempotent, async |client| client.networks().await).await
    }

    /// Bans one page of the devices that registered from a network.
    pub(crate) async fn ban_network(
        &self,
        request: &NetworkBanRequest,
    ) -> Result<NetworkBanOutcome, ExitError> {
        self.call_until_available(async |client| client.ban_network(request).await).await
    }

    /// Deletes a device and frees its id.
    pub(crate) async fn delete_device(&self, device: &str) -> Result<BanOutcome, ExitError> {
        self.call(was_not_executed, async |client| client.delete_device(device).await).await
    }

    /// Overrides the default quota for a device.
    pub(crate) async fn set_quota(&self, device: &str, quota: Quota) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.set_quota(device, quota).await).await
    }

    /// Imports pairs of device id and public key. Each id is then reserved for the owner of its
    /// key.
    pub(crate) async fn import_devices(
        &self,
        devices: &[(String, String)],
    ) -> Result<ImportOutcome, ExitError> {
        self.call_until_available(async |client| client.import_devices(devices).await).await
    }

    /// Lists the requests to transfer a device id to a new key that are waiting for an operator's
    /// approval.
    pub(crate) async fn takeover_requests(&self) -> Result<Vec<TakeoverRequest>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.takeover_requests().await).await
    }

    /// Returns the problems that an operator must resolve, such as low disk space and internal
    /// messages that keep failing (dead letters).
    pub(super) async fn pending_issues(&self) -> Result<PendingIssues, ExitError> {
        self.call(can_retry_idempotent, async |client| client.pending_issues().await).await
    }

    /// Retries or drops one dead letter (an internal message that keeps failing), or all dead
    /// letters if `message` is `None`. Returns how many were retried or dropped.
    pub(super) async fn resolve_dead_letters(
        &self,
        message: Option<DeadLetterId>,
        action: DeadLetterAction,
    ) -> Result<u64, ExitError> {
        self.call(was_not_executed, async |client| {
            client.resolve_dead_letters(message, action).await
        })
        .await
    }

    /// Recovers the messages from the copies that `node` saved when its replicas diverged from the
    /// majority, or deletes those copies.
    pub(super) async fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
        confirm_plan: Option<&str>,
    ) -> Result<SalvageReport, ExitError> {
        self.call(was_not_executed, async |client| client.salvage(node, action, confirm_plan).await)
            .await
    }

    /// Stores the CA in the cluster, so that nodes renew their certificates automatically.
    pub(super) async fn store_ca(&self, certificate: &str, key: &str) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.store_ca(certificate, key).await)
            .await
    }

    /// Deletes the CA that is stored in the cluster. Nodes then stop renewing their certificates
    /// automatically.
    pub(super) async fn delete_ca(&self) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.delete_ca().await).await
    }

    /// Returns `true` if the cluster stores a CA for automatic certificate renewal.
    pub(super) async fn has_ca(&self) -> Result<bool, ExitError> {
        self.call(can_retry_idempotent, async |client| client.has_ca().await).await
    }

    /// Tells the cluster about a completed backup, or about the content of the backup location.
    pub(crate) async fn record_backup(&self, report: &BackupReport) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.record_backup(report).await).await
    }

    /// Returns one page of the audit log.
    pub(super) async fn audit_log(&self, query: AuditQuery) -> Result<Vec<AuditEntry>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.audit_log(query).await).await
    }

    /// Returns the name and the role of the client's token.
    pub(super) async fn whoami(&self) -> Result<Caller, ExitError> {
        self.call(can_retry_idempotent, async |client| client.whoami().await).await
    }

    /// Creates a named token.
    pub(super) async fn create_token(&self, new: &TokenRequest) -> Result<CreatedToken, ExitError> {
        self.call(was_not_executed, async |client| client.create_token(new).await).await
    }

    /// Lists the named tokens.
    pub(super) async fn tokens(&self) -> Result<Vec<TokenInfo>, ExitError> {
        self.call(can_retry_idempotent, async |client| client.tokens().await).await
    }

    /// Revokes a named token.
    pub(super) async fn revoke_token(&self, name: &str) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.revoke_token(name).await).await
    }

    /// Revokes all named tokens, and returns their number.
    pub(super) async fn revoke_all_tokens(&self) -> Result<u64, ExitError> {
        self.call(can_retry_idempotent, async |client| client.revoke_all_tokens().await).await
    }

    /// Lists the versions of the cluster's secrets.
    pub(super) async fn secrets(&self) -> Result<SecretList, ExitError> {
        self.call(can_retry_idempotent, async |client| client.secrets().await).await
    }

    /// Replaces cluster secrets.
    pub(super) async fn replace_secrets(
        &self,
        request: &ReplaceSecretsRequest,
    ) -> Result<ChangeResponse, ExitError> {
        self.call(can_retry_idempotent, async |client| client.replace_secrets(request).await).await
    }

    /// Ends all console sessions, and returns their number.
    pub(super) async fn end_sessions(&self) -> Result<u64, ExitError> {
        self.call(can_retry_idempotent, async |client| client.end_sessions().await).await
    }

    /// Marks the blobs (large messages and files) that no replica has as permanently lost, and
    /// returns their number.
    pub(super) async fn accept_blob_loss(
        &self,
        confirm_plan: Option<&str>,
    ) -> Result<u64, ExitError> {
        self.call(was_not_executed, async |client| client.accept_blob_loss(confirm_plan).await)
            .await
    }

    /// Starts distributing replicas and Raft leaders evenly over the nodes.
    pub(super) async fn rebalance(&self) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.rebalance().await).await
    }

    /// Starts to move half of a shard's data to a new shard.
    pub(super) async fn split_shard(&self, shard: u16) -> Result<(), ExitError> {
        self.call(was_not_executed, async |client| client.split_shard(shard).await).await
    }

    /// Sets the date that each shard uses for expiring data to the wall clock time, after the wall
    /// clock has jumped. Returns the number of shards whose date changed.
    pub(super) async fn adjust_clock(&self, action: ClockAction) -> Result<u64, ExitError> {
        self.call(can_retry_idempotent, async |client| client.adjust_clock(action).await).await
    }

    /// Finishes an upgrade of the cluster to a new release, which enables the features of that
    /// release.
    pub(super) async fn finish_upgrade(&self) -> Result<(), ExitError> {
        self.call(can_retry_idempotent, async |client| client.finish_upgrade().await).await
    }

    /// Starts a backup by asking the leader of every Raft group to write a snapshot.
    pub(crate) async fn start_backup(&self) -> Result<Vec<PendingSnapshot>, ExitError> {
        let request = async |client: AdminClient| client.start_backup().await;
        self.try_call_idempotent(request).await.map_err(|error| self.remote_error(error))
    }

    /// Waits until a Raft leader has written its snapshot for a backup. Returns `None` if the node
    /// has deleted the snapshot or is unreachable.
    pub(crate) async fn wait_for_snapshot(
        &self,
        pending: &PendingSnapshot,
    ) -> Result<Option<BackupSnapshot>, ExitError> {
        let request = async |client: AdminClient| client.wait_for_snapshot(pending).await;
        self.none_if_snapshot_lost(self.try_call_idempotent(request).await)
    }

    /// Reads one chunk of a Raft snapshot for a backup. Returns `None` if the node has deleted the
    /// snapshot or is unreachable.
    pub(crate) async fn read_snapshot_chunk(
        &self,
        snapshot: &BackupSnapshot,
        offset: u64,
    ) -> Result<Option<Bytes>, ExitError> {
        let request =
            async |client: AdminClient| client.read_snapshot_chunk(snapshot, offset).await;
        self.none_if_snapshot_lost(self.try_call_idempotent(request).await)
    }

    /// Converts the result of a request for a backup snapshot. Returns `Ok(None)` instead of an
    /// error if the node has deleted the snapshot or is unreachable.
    fn none_if_snapshot_lost<T>(
        &self,
        result: Result<T, ClientError>,
    ) -> Result<Option<T>, ExitError> {
        match result {
            Ok(result) => Ok(Some(result)),
            Err(ClientError::Rejected(rejection)) if rejection.code == "conflict" => Ok(None),
            Err(error) if can_retry_idempotent(&error) => Ok(None),
            Err(error) => Err(self.remote_error(error)),
        }
    }

    /// Reads one chunk of a blob (a large message or a file) for a backup. Returns an empty chunk
    /// if the blob has been deleted.
    pub(crate) async fn read_blob_chunk(&self, chunk: &BlobChunkRef) -> Result<Bytes, ExitError> {
        self.call_until_available(async |client| client.read_blob_chunk(chunk).await).await
    }

    /// Reads a part of the saved copies of diverged replicas on `node`.
    pub(crate) async fn read_diverged(
        &self,
        node: u16,
        part: &DivergedPart,
    ) -> Result<Bytes, ExitError> {
        self.call_until_available(async |client| client.read_diverged(node, part.clone()).await)
            .await
    }

    /// Sends an idempotent request that is one step of a long operation. Repeats the request while
    /// the cluster is unavailable, so that an election or a restart does not end the operation.
    pub(crate) async fn call_until_available<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ExitError> {
        for _ in 0..MAX_UNAVAILABLE_RETRIES {
            match self.try_call_idempotent(&request).await {
                Err(ClientError::Rejected(rejection)) if rejection.code == "unavailable" => {
                    let delay = rejection.retry_after.unwrap_or(UNAVAILABLE_RETRY_DELAY);
                    tokio::time::sleep(delay).await;
                }
                result => return result.map_err(|error| self.remote_error(error)),
            }
        }
        self.call(can_retry_idempotent, request).await
    }

    /// Sends an idempotent admin API request, and returns an error that the caller can examine.
    pub(crate) async fn try_call_idempotent<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        self.try_call(can_retry_idempotent, request).await
    }

    /// Sends an admin API request to one node after another. Stops when a node succeeds, or when
    /// `should_retry` returns `false` for the error.
    pub(crate) async fn call<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        should_retry: impl Fn(&ClientError) -> bool,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ExitError> {
        self.try_call(should_retry, request).await.map_err(|error| self.remote_error(error))
    }

    /// A request that a rate limit rejects was not executed, so any request may be sent again.
    async fn try_call<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        should_retry: impl Fn(&ClientError) -> bool,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        for _ in 0..MAX_RATE_LIMIT_RETRIES {
            match self.try_each_node(&should_retry, &request).await {
                Err(ClientError::Rejected(rejection)) if rejection.code == "rate_limited" => {
                    tokio::time::sleep(rejection.retry_after.unwrap_or(DEFAULT_RETRY_AFTER)).await;
                }
                result => return result,
            }
        }
        self.try_each_node(should_retry, request).await
    }

    async fn try_each_node<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        should_retry: impl Fn(&ClientError) -> bool,
        request: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        let mut failure = None;
        for client in &self.clients {
            match request(client.clone()).await {
                Ok(response) => return Ok(response),
                Err(error) if should_retry(&error) => failure = Some(error.or_earlier(failure)),
                Err(error) => return Err(error),
            }
        }
        Err(failure.unwrap_or(ClientError::Timeout))
    }

    /// Converts the error of a request into an error that names the URLs.
    pub(crate) fn remote_error(&self, error: ClientError) -> ExitError {
        let urls: Vec<_> =
            self.clients.iter().map(|client| client.endpoint().to_string()).collect();
        let context = format!("request to {} failed", urls.join(", "));
        ExitError::new(ExitReason::Remote, anyhow::Error::new(error).context(context))
    }
}

/// Returns `true` if an idempotent request may be retried on another node. This includes errors
/// after which the outcome is unknown.
pub(crate) fn can_retry_idempotent(error: &ClientError) -> bool {
    matches!(error, ClientError::ConnectionLost | ClientError::Timeout) || was_not_executed(error)
}

/// Returns `true` if `error` shows that the request was not executed: the node was unreachable, or
/// had no cluster or leader yet. Even a request that is not idempotent may then be retried on
/// another node.
pub(crate) fn was_not_executed(error: &ClientError) -> bool {
    match error {
        ClientError::Connect(_) | ClientError::Certificate(_) => true,
        ClientError::Rejected(rejection) => rejection.code == "not_ready",
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::TcpListener,
    };

    use super::*;

    const RATE_LIMITED: (u16, &str) = (429, r#"{"code": "rate_limited"}"#);
    const UNAVAILABLE: (u16, &str) = (503, r#"{"code": "unavailable"}"#);
    const LAST_PAGE: (u16, &str) = (200, r#"{"devices": [], "next": null}"#);

    /// Sends one of `responses` to each request, and then keeps the port open.
    async fn respond(listener: TcpListener, responses: &[(u16, &str)]) {
        for (status, body) in responses {
            let mut stream = BufReader::new(listener.accept().await.unwrap().0);
            let mut line = String::new();
            while stream.read_line(&mut line).await.unwrap() > "\r\n".len() {
                line.clear();
            }
            let headers = "connection: close\r\nretry-after: 0\r\ncontent-length";
            let response =
                format!("HTTP/1.1 {status} X\r\n{headers}: {}\r\n\r\n{body}", body.len());
            stream.write_all(response.as_bytes()).await.unwrap();
        }
        std::future::pending().await
    }

    /// Returns `true` if the client gets a page of devices from a server with these responses.
    async fn gets_page(after: Option<&str>, responses: &[(u16, &str)]) -> bool {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let admin = AdminClient::new(&url, "token", &ClientConfig::default()).unwrap();
        let client = ClusterClient { clients: vec![admin] };
        tokio::select! {
            biased;
            page = client.devices(false, after) => page.is_ok(),
            () = respond(listener, responses) => unreachable!("the server never ends"),
        }
    }

    #[tokio::test]
    async fn rate_limited_request_is_repeated_a_limited_number_of_times() {
        assert!(gets_page(None, &[RATE_LIMITED, RATE_LIMITED, LAST_PAGE]).await);
        let mut responses = vec![RATE_LIMITED; MAX_RATE_LIMIT_RETRIES as usize + 1];
        responses.push(LAST_PAGE);
        assert!(!gets_page(None, &responses).await);
    }

    #[tokio::test]
    async fn listing_survives_an_election_but_does_not_start_without_a_leader() {
        assert!(gets_page(Some("00"), &[UNAVAILABLE, RATE_LIMITED, LAST_PAGE]).await);
        assert!(!gets_page(None, &[UNAVAILABLE, LAST_PAGE]).await);
    }
}
