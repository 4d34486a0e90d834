//! Which nodes to ask, with which token.

use std::{
    fs,
    future::Future,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::Context as _;
use bytes::Bytes;
use heliograph_client::{
    AdminClient, AuditEntry, Changed, ClientConfig, ClientError, DeviceInfo, DeviceList, Dropped,
    GatewayAccess, GatewayInfo, HiddenInfo, Imported, Invitation, MeshMessage, Moderation,
    MosaicSelector, MosaicUsagePage, MosaicUsers, NodeChange, OrderInfo, Unapproved, WaitingPhone,
    WebhookInfo,
};
use heliograph_contracts::{
    Quota, Setting,
    admin::{
        BlobPiece, ClockAction, ClusterStatus, GroupCopy, GroupCut, MessageNumber, NodeNumber,
        Resolution, SalvageAction, SalvageReport, Stuck,
    },
};

use super::args::AdminArgs;
use crate::{
    dev,
    exit::{Failure, OrExit as _, Reason},
};

/// How long to leave a node alone that was asked too often and does not say for how long.
const RATE_PAUSE: Duration = Duration::from_millis(200);

/// Where the node of a machine with the package answers operators, and by which token: as `init-tls` configures it.
const PACKAGE_URL: &str = "http://127.0.0.1:7401";
const PACKAGE_TOKEN: &str = "/etc/heliograph/admin-token";

/// A command line that names no cluster.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum TargetError {
    /// `dev` does not run there.
    #[error("no `heliograph dev` runs on {0}: start it, or name the cluster with --url")]
    NoDev(PathBuf),
    /// `dev` of an earlier release runs there.
    #[error("the `heliograph dev` on {0} has no admin port: restart it with this release")]
    OldDev(PathBuf),
    /// Nor is there one on this machine that this user may speak to.
    #[error(
        "name the cluster: --url and --token-file, or the --data-dir of `heliograph dev`; with the package ask as root"
    )]
    Nothing,
}

/// One client a node that may answer.
pub(crate) struct Target {
    clients: Vec<AdminClient>,
}

impl Target {
    /// Reads what the command line names.
    pub(crate) fn find(args: &AdminArgs) -> Result<Self, Failure> {
        let (urls, token_file) = match &args.data_dir {
            Some(dir) => running(dir)?,
            None => here(args).or_exit(Reason::Configuration)?,
        };
        let read = |option: &str, path: &Path| {
            fs::read(path)
                .with_context(|| format!("{option}: cannot read {}", path.display()))
                .or_exit(Reason::Configuration)
        };
        let token = read("--token-file", &token_file)?;
        let token = String::from_utf8_lossy(&token).into_owned();
        let mut config = ClientConfig::default();
        if let Some(path) = &args.ca_file {
            config.roots_pem = read("--ca-file", path)?;
        }
        let client = |url: &String| {
            AdminClient::new(url, &token, &config)
                .with_context(|| format!("--url {url}"))
                .or_exit(Reason::Configuration)
        };
        Ok(Self { clients: urls.iter().map(client).collect::<Result<_, _>>()? })
    }

    /// Asks for the status.
    pub(crate) async fn status(&self) -> Result<ClusterStatus, Failure> {
        self.ask(is_unanswered, async |client| client.status().await).await
    }

    /// Changes what becomes of a node.
    pub(super) async fn change(
        &self,
        node: NodeNumber,
        change: &NodeChange,
    ) -> Result<Changed, Failure> {
        self.ask(is_undone, async |client| client.change(node, change).await).await
    }

    /// Changes what clients may do.
    pub(super) async fn set(&self, setting: Setting) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.set(setting.clone()).await).await
    }

    /// Lets devices register; answers the invitation's token.
    pub(crate) async fn invite(
        &self,
        devices: u32,
        time: Duration,
        note: &str,
    ) -> Result<(String, Invitation), Failure> {
        self.ask(is_undone, async |client| client.invite(devices, time, note).await).await
    }

    /// Lists invitations.
    pub(crate) async fn invitations(&self) -> Result<Vec<Invitation>, Failure> {
        self.ask(is_unanswered, async |client| client.invitations().await).await
    }

    /// Withdraws an invitation.
    pub(crate) async fn withdraw(&self, id: &str) -> Result<(), Failure> {
        self.ask(is_undone, async |client| client.withdraw(id).await).await
    }

    /// Lets a radio in as a gateway.
    pub(crate) async fn add_gateway(&self, node: &str) -> Result<GatewayAccess, Failure> {
        self.ask(is_unanswered, async |client| client.add_gateway(node).await).await
    }

    /// Gives a web user a plan.
    pub(crate) async fn grant(
        &self,
        account: &str,
        plan: &str,
        months: u32,
    ) -> Result<u64, Failure> {
        self.ask(is_undone, async |client| client.grant(account, plan, months).await).await
    }

    /// Lists orders that are not settled.
    pub(crate) async fn orders(&self) -> Result<Vec<OrderInfo>, Failure> {
        self.ask(is_unanswered, async |client| client.orders().await).await
    }

    /// Lists webhooks that fail.
    pub(crate) async fn failing_webhooks(&self) -> Result<Vec<WebhookInfo>, Failure> {
        self.ask(is_unanswered, async |client| client.failing_webhooks().await).await
    }

    /// Lists gateways.
    pub(crate) async fn gateways(&self) -> Result<Vec<GatewayInfo>, Failure> {
        self.ask(is_unanswered, async |client| client.gateways().await).await
    }

    /// Has a gateway transmit nothing, or go on.
    pub(crate) async fn pause_gateway(&self, node: &str, is_paused: bool) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.pause_gateway(node, is_paused).await).await
    }

    /// Gives a web user messages back.
    pub(crate) async fn refund(&self, account: &str, messages: u32) -> Result<(), Failure> {
        self.ask(is_undone, async |client| client.refund(account, messages).await).await
    }

    /// Tells where a web user's message is.
    pub(crate) async fn mesh_message(&self, name: &str, id: &str) -> Result<MeshMessage, Failure> {
        self.ask(is_unanswered, async |client| client.mesh_message(name, id).await).await
    }

    /// Ends a gateway's password.
    pub(crate) async fn remove_gateway(&self, node: &str) -> Result<(), Failure> {
        self.ask(is_undone, async |client| client.remove_gateway(node).await).await
    }

    /// Has nobody get a user's records of Mosaic, or one of them; with `removes` they are gone for good.
    pub(crate) async fn hide_records(
        &self,
        key: &str,
        reason: &str,
        removes: bool,
    ) -> Result<(), Failure> {
        let hide = async |client: AdminClient| client.hide_records(key, reason, removes).await;
        self.ask(is_unanswered, hide).await
    }

    /// Has them be read again.
    pub(crate) async fn show_records(&self, key: &str) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.show_records(key).await).await
    }

    /// What is hidden.
    pub(crate) async fn hidden_records(&self) -> Result<Vec<HiddenInfo>, Failure> {
        self.ask(is_unanswered, async |client| client.hidden_records().await).await
    }

    /// What moderators did, some at a time.
    pub(crate) async fn moderations(&self, before: u64) -> Result<Vec<Moderation>, Failure> {
        self.ask(is_unanswered, async |client| client.moderations(before).await).await
    }

    /// What waits for them.
    pub(crate) async fn unapproved_records(&self) -> Result<Vec<Unapproved>, Failure> {
        self.ask(is_unanswered, async |client| client.unapproved_records().await).await
    }

    /// Says whether everybody gets one of those.
    pub(crate) async fn moderate_record(&self, id: &str, approves: bool) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.moderate_record(id, approves).await).await
    }

    /// Has the server be somebody's, too.
    pub(crate) async fn add_mosaic_user(
        &self,
        key: &str,
        until: Option<u64>,
    ) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.add_mosaic_user(key, until).await).await
    }

    /// Has it be theirs no more.
    pub(crate) async fn remove_mosaic_user(&self, key: &str) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.remove_mosaic_user(key).await).await
    }

    /// Whose it is, some at a time.
    pub(crate) async fn mosaic_users(&self, after: Option<&str>) -> Result<MosaicUsers, Failure> {
        self.ask(is_unanswered, async |client| client.mosaic_users(after).await).await
    }

    /// Lists one page of stored Mosaic data.
    pub(crate) async fn mosaic_usage(
        &self,
        selector: &MosaicSelector,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, Failure> {
        let list = async |client: AdminClient| client.mosaic_usage(selector, cursor).await;
        self.patiently(list).await.map_err(|error| self.remote(error))
    }

    /// Prunes one page of stored Mosaic data.
    pub(crate) async fn prune_mosaic(
        &self,
        selector: &MosaicSelector,
        dry_run: bool,
        cursor: Option<&str>,
    ) -> Result<MosaicUsagePage, Failure> {
        let prune =
            async |client: AdminClient| client.prune_mosaic(selector, dry_run, cursor).await;
        self.patiently(prune).await.map_err(|error| self.remote(error))
    }

    /// Lets a phone have the id of a device.
    pub(crate) async fn release(&self, code: &str, device: &str) -> Result<(), Failure> {
        self.ask(is_undone, async |client| client.release(code, device).await).await
    }

    /// Lists devices, some at a time.
    pub(crate) async fn devices(
        &self,
        has_names: bool,
        after: Option<&str>,
    ) -> Result<DeviceList, Failure> {
        self.ask(is_unanswered, async |client| client.devices(has_names, after).await).await
    }

    /// Tells of a device.
    pub(crate) async fn device(&self, device: &str) -> Result<DeviceInfo, Failure> {
        self.ask(is_unanswered, async |client| client.device(device).await).await
    }

    /// Bans a device, or no longer.
    pub(crate) async fn ban(&self, device: &str, is_banned: bool) -> Result<Dropped, Failure> {
        self.ask(is_undone, async |client| client.ban(device, is_banned).await).await
    }

    /// Grants a device something else than all have.
    pub(crate) async fn set_quota(&self, device: &str, quota: Quota) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.set_quota(device, quota).await).await
    }

    /// Keeps ids for who has these keys.
    pub(crate) async fn import(&self, devices: &[(String, String)]) -> Result<Imported, Failure> {
        self.ask(is_unanswered, async |client| client.import(devices).await).await
    }

    /// Lists phones that wait for that.
    pub(crate) async fn waiting(&self) -> Result<Vec<WaitingPhone>, Failure> {
        self.ask(is_unanswered, async |client| client.waiting().await).await
    }

    /// Asks what waits for a person.
    pub(super) async fn stuck(&self) -> Result<Stuck, Failure> {
        self.ask(is_unanswered, async |client| client.stuck().await).await
    }

    /// Decides about a message that was set aside, or about all; answers how many those were.
    pub(super) async fn resolve(
        &self,
        message: Option<MessageNumber>,
        how: Resolution,
    ) -> Result<u64, Failure> {
        self.ask(is_undone, async |client| client.resolve(message, how).await).await
    }

    /// Replays or discards the quarantined copies of a node.
    pub(super) async fn salvage(
        &self,
        node: NodeNumber,
        action: SalvageAction,
    ) -> Result<SalvageReport, Failure> {
        self.ask(is_undone, async |client| client.salvage(node, action).await).await
    }

    /// Has nodes renew their certificates by themselves, with this authority.
    pub(super) async fn keep_authority(&self, certificate: &str, key: &str) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.keep_authority(certificate, key).await).await
    }

    /// Has them do so no more.
    pub(super) async fn forget_authority(&self) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.forget_authority().await).await
    }

    /// Whether they do.
    pub(super) async fn keeps_authority(&self) -> Result<bool, Failure> {
        self.ask(is_unanswered, async |client| client.keeps_authority().await).await
    }

    /// Tells the cluster that it was backed up.
    pub(crate) async fn note_backup(&self, begun_ms: u64) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.note_backup(begun_ms).await).await
    }

    /// What operators changed lately.
    pub(super) async fn audit(&self) -> Result<Vec<AuditEntry>, Failure> {
        self.ask(is_unanswered, async |client| client.audit().await).await
    }

    /// Accepts the loss of a batch of blobs and returns their number.
    pub(super) async fn accept_blob_loss(&self) -> Result<u64, Failure> {
        self.ask(is_unanswered, async |client| client.accept_blob_loss().await).await
    }

    /// Has the load evened out.
    pub(super) async fn rebalance(&self) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.rebalance().await).await
    }

    /// Confirms or resets the cluster's date. Returns the number of shards that changed.
    pub(super) async fn adjust_clock(&self, action: ClockAction) -> Result<u64, Failure> {
        self.ask(is_unanswered, async |client| client.adjust_clock(action).await).await
    }

    /// Declares an upgrade finished.
    pub(super) async fn finish_upgrade(&self) -> Result<(), Failure> {
        self.ask(is_unanswered, async |client| client.finish_upgrade().await).await
    }

    /// Has the leaders of all groups begin copies.
    pub(crate) async fn cut(&self) -> Result<Vec<GroupCut>, Failure> {
        let cut = async |client: AdminClient| client.cut().await;
        self.patiently(cut).await.map_err(|error| self.remote(error))
    }

    /// Waits until a copy is written; none where it is lost.
    pub(crate) async fn copy(&self, cut: &GroupCut) -> Result<Option<GroupCopy>, Failure> {
        let copy = async |client: AdminClient| client.copy(cut).await;
        self.unless_lost(self.patiently(copy).await)
    }

    /// Reads a piece of a copy; none where the copy is lost.
    pub(crate) async fn piece(
        &self,
        copy: &GroupCopy,
        offset: u64,
    ) -> Result<Option<Bytes>, Failure> {
        let piece = async |client: AdminClient| client.piece(copy, offset).await;
        self.unless_lost(self.patiently(piece).await)
    }

    /// None for what a node does not keep any more, or cannot be asked for.
    fn unless_lost<T>(&self, answer: Result<T, ClientError>) -> Result<Option<T>, Failure> {
        match answer {
            Ok(answer) => Ok(Some(answer)),
            Err(ClientError::Refused(refusal)) if refusal.code == "conflict" => Ok(None),
            Err(error) if is_unanswered(&error) => Ok(None),
            Err(error) => Err(self.remote(error)),
        }
    }

    /// Reads a piece of a blob; empty where nobody holds that any more.
    pub(crate) async fn blob(&self, piece: &BlobPiece) -> Result<Bytes, Failure> {
        /// How often those who have it may be silent: for a restart of a node.
        const TRIES: u32 = 30;
        const PAUSE: Duration = Duration::from_secs(1);
        for _ in 0..TRIES {
            match self.patiently(async |client: AdminClient| client.blob(piece).await).await {
                Err(ClientError::Refused(refusal)) if refusal.code == "unavailable" => {
                    tokio::time::sleep(PAUSE).await;
                }
                asked => return asked.map_err(|error| self.remote(error)),
            }
        }
        Err(self.remote(ClientError::Deadline))
    }

    /// Sends a request that is safe to repeat. Waits and retries if the node rate-limits it.
    async fn patiently<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        ask: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        loop {
            match self.try_ask(is_unanswered, &ask).await {
                Err(ClientError::Refused(refusal)) if refusal.code == "rate_limited" => {
                    tokio::time::sleep(refusal.retry_after.unwrap_or(RATE_PAUSE)).await;
                }
                asked => return asked,
            }
        }
    }

    /// Asks one node after the other, as long as `may_repeat` allows.
    async fn ask<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        may_repeat: impl Fn(&ClientError) -> bool,
        ask: impl Fn(AdminClient) -> F,
    ) -> Result<T, Failure> {
        self.try_ask(may_repeat, ask).await.map_err(|error| self.remote(error))
    }

    async fn try_ask<T, F: Future<Output = Result<T, ClientError>>>(
        &self,
        may_repeat: impl Fn(&ClientError) -> bool,
        ask: impl Fn(AdminClient) -> F,
    ) -> Result<T, ClientError> {
        let mut last = None;
        for client in &self.clients {
            match ask(client.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) if may_repeat(&error) => last = Some(error),
                Err(error) => return Err(error),
            }
        }
        Err(last.unwrap_or(ClientError::Deadline))
    }

    fn remote(&self, error: ClientError) -> Failure {
        let urls: Vec<_> =
            self.clients.iter().map(|client| client.endpoint().to_string()).collect();
        let context = format!("at {}", urls.join(", "));
        Failure::new(Reason::Remote, anyhow::Error::new(error).context(context))
    }
}

/// Whether the answer is missing. Where nothing is changed, another node may be asked whatever went
/// wrong on the way.
fn is_unanswered(error: &ClientError) -> bool {
    matches!(error, ClientError::Lost | ClientError::Deadline) || is_undone(error)
}

/// Whether nothing was done, and another node may know more: this one does not answer, or knows no
/// cluster or no leader yet.
fn is_undone(error: &ClientError) -> bool {
    match error {
        ClientError::Connect(_) => true,
        ClientError::Refused(refusal) => refusal.code == "not_ready",
        _ => false,
    }
}

/// What the command line names or, where it leaves that out, the node of this machine.
fn here(args: &AdminArgs) -> Result<(Vec<String>, PathBuf), TargetError> {
    let package_token = || Some(PathBuf::from(PACKAGE_TOKEN)).filter(|token| token.exists());
    let token = args.token_file.clone().or_else(package_token).ok_or(TargetError::Nothing)?;
    let urls = if args.url.is_empty() { vec![PACKAGE_URL.to_owned()] } else { args.url.clone() };
    Ok((urls, token))
}

/// What a running `dev` wrote.
fn running(dir: &Path) -> Result<(Vec<String>, PathBuf), Failure> {
    let Some(cluster) = dev::find(dir).or_exit(Reason::Configuration)? else {
        return Err(Failure::new(Reason::Configuration, TargetError::NoDev(dir.to_owned())));
    };
    let urls: Vec<String> = cluster.nodes.into_iter().filter_map(|node| node.admin_url).collect();
    match cluster.admin_token_file {
        Some(token) if !urls.is_empty() => Ok((urls, token)),
        _ => Err(Failure::new(Reason::Configuration, TargetError::OldDev(dir.to_owned()))),
    }
}
