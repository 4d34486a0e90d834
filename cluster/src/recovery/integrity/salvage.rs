//! Recovers messages from the saved copies of diverged replicas by storing them in the cluster
//! again. Also serves those copies for a backup, and deletes them when an operator requests it.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_cluster_api::{
    RegistrationId, RelayError,
    admin::{
        AdminError, DivergedPart, NodeNumber, PlanError, SalvageAction, SalvageReport, check_plan,
        plan_id,
    },
};
use heliograph_storage::{BlobId, BlobKey, GroupId};
use heliograph_transport::{Lane, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::{Instant, sleep};

use super::{
    checker::{IntegrityChecker, write_record},
    forgotten::has_checked_all_replicas,
    monitor::update_alarms,
    quarantine::{self, BoxError, CopyHeader, Page},
};
use crate::{
    machine::{
        DeviceRow, JUMP_THRESHOLD_MS,
        entities::{RowType, row_type},
        queries::{self, StoredMessage},
    },
    messaging::{
        devices::admin::GetDevice,
        entities::requests::start_epoch,
        messages::{large_content::LargeContent, replay},
        routing::ShardRouter,
    },
    metadata::group_ids::shard_of,
    model::{Blob, MailboxKey},
    replication::{membership::Membership, replicas::Replicas},
    rpc::{self, Call, Request},
    runtime::spawn_blocking,
};

/// Time for which a salvage waits until the node has compared all its replicas with the cluster.
/// This is enough for an election and the new leader's first heartbeat.
const COMPARISON_TIMEOUT: Duration = Duration::from_secs(5);
/// Interval at which a salvage checks that condition, which needs no I/O.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

const STILL_COPYING: &str = "a diverged replica is still being copied. Retry in a moment";

/// The mailbox and the public key of each device in the saved copies.
type SavedDevices = BTreeSet<(MailboxKey, [u8; 32])>;

/// Makes a node recover the messages in its saved copies of diverged replicas, or delete the
/// copies.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Salvage {
    pub(crate) action: SalvageAction,
    pub(crate) confirm_plan: Option<String>,
}

/// The reason why a node did not process all its saved copies of diverged replicas.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum SalvageError {
    /// The operator has not confirmed the loss of the copies.
    Plan(PlanError),
    /// Any other failure, as a message for the operator.
    Failed(String),
}

impl Request for Salvage {
    const NAME: &str = "Salvage";
    type Handler = Salvager;
    type Response = Result<SalvageReport, SalvageError>;

    async fn handle(self, salvager: &Salvager, call: Call) -> Option<Self::Response> {
        Some(salvager.salvage_local(self.action, self.confirm_plan, call.deadline).await)
    }
}

/// Reads a part of a node's saved copies of diverged replicas.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct ReadDiverged(pub(crate) DivergedPart);

impl Request for ReadDiverged {
    const NAME: &str = "ReadDiverged";
    type Handler = Salvager;
    type Response = Result<Bytes, SalvageError>;

    async fn handle(self, salvager: &Salvager, _: Call) -> Option<Self::Response> {
        Some(salvager.read_local(self.0).await.map_err(|it| SalvageError::Failed(it.to_string())))
    }
}

component! {
    /// Recovers the messages of diverged replicas for an operator.
    pub(crate) struct Salvager {
        membership: Arc<Membership>,
        replicas: Arc<Replicas>,
        checker: Arc<IntegrityChecker>,
        router: Arc<ShardRouter>,
        large_content: Arc<LargeContent>,
    }
}

impl Salvager {
    /// Sends a request about its saved copies to `node`, which may be this node.
    pub(crate) async fn call<T>(
        &self,
        node: NodeNumber,
        lane: Lane,
        request: impl Request<Handler = Self, Response = Result<T, SalvageError>>,
        deadline: Instant,
    ) -> Result<T, AdminError> {
        let topology = self.membership.topology().ok_or(AdminError::NotBootstrapped)?;
        let target = topology.member(NodeId(node)).ok_or(AdminError::UnknownNode(node))?.id;
        let network = &*self.membership.network;
        let result = rpc::call(network, self, (target, lane), request, deadline).await;
        let result = result.unwrap_or_else(|_| {
            let reason = "the node did not respond. Check that it is running, then retry";
            Err(SalvageError::Failed(reason.to_owned()))
        });
        result.map_err(|error| match error {
            SalvageError::Plan(error) => error.into(),
            SalvageError::Failed(reason) => {
                AdminError::SalvageFailed { node, reason: reason.into() }
            }
        })
    }

    /// Recovers the messages in this node's saved copies of diverged replicas, or deletes the
    /// copies, as `action` specifies.
    async fn salvage_local(
        &self,
        action: SalvageAction,
        confirm_plan: Option<String>,
        deadline: Instant,
    ) -> Result<SalvageReport, SalvageError> {
        let may_miss_copies = action == SalvageAction::Replay && !self.wait_for_all_copies().await;
        let _exclusive = self.checker.quarantine_lock.lock().await;
        if !self.checker.copying.lock().is_empty() {
            return Err(SalvageError::Failed(STILL_COPYING.to_owned()));
        }
        let copies = quarantine::list(self.replicas.stores.log.as_ref());
        let devices = match action {
            SalvageAction::Replay => self.read_devices(&copies, deadline).await,
            SalvageAction::Discard => {
                self.check_discard(&copies, confirm_plan.as_deref()).await?;
                SavedDevices::new()
            }
        };
        let mut report = SalvageReport { copies: copies.len() as u64, ..SalvageReport::default() };
        for (id, mut copy) in copies {
            self.start_epoch(id, &mut copy, deadline).await.map_err(|error| {
                SalvageError::Failed(format!(
                    "cannot start a new epoch: {error}. It is safe to run the command again"
                ))
            })?;
            let result = match action {
                SalvageAction::Replay if !is_pending(&copy) => Ok(()),
                SalvageAction::Replay => {
                    self.replay((id, copy), &devices, &mut report, deadline).await
                }
                SalvageAction::Discard => {
                    self.replicas.drop_group(id).await.map_err(BoxError::from)
                }
            };
            result.map_err(|error| {
                SalvageError::Failed(format!("{error}. It is safe to run the command again"))
            })?;
        }
        update_alarms(&self.checker);
        if may_miss_copies {
            return Err(SalvageError::Failed(format!(
                "{} messages were salvaged, but the node may hold more, because it has not \
                 compared all its replicas with their leaders yet. Run the command again when \
                 every shard has a leader",
                report.salvaged
            )));
        }
        Ok(report)
    }

    async fn read_local(&self, part: DivergedPart) -> Result<Bytes, BoxError> {
        let stores = &self.replicas.stores;
        // A copy's id comes from the caller, who must not be able to read a running group.
        let find = |id| {
            let mut ids = quarantine::list(stores.log.as_ref()).into_iter().map(|(id, _)| id);
            ids.find(|it| it.0 == id).ok_or("the copy does not exist, or has been discarded")
        };
        Ok(match part {
            DivergedPart::List => {
                if !self.wait_for_all_copies().await || !self.checker.copying.lock().is_empty() {
                    return Err(STILL_COPYING.into());
                }
                rmp_serde::to_vec(&quarantine::list(stores.log.as_ref()))?.into()
            }
            DivergedPart::Page { copy, page } => {
                let rows = quarantine::read_page(stores.log.as_ref(), find(copy)?, page).await?;
                rmp_serde::to_vec(&rows)?.into()
            }
            DivergedPart::Blob { copy, blob, chunk } => {
                let (copy, blobs) = (find(copy)?, Arc::clone(&stores.blobs));
                let blob = BlobId(hex::FromHex::from_hex(blob)?);
                spawn_blocking(move || blobs.get(copy, blob, chunk)).await.unwrap_or_default()
            }
        })
    }

    /// Checks that the operator has confirmed the loss of exactly these copies. A salvage recovers
    /// only messages, so any copy may hold the last version of other rows.
    async fn check_discard(
        &self,
        copies: &[(GroupId, CopyHeader)],
        confirm_plan: Option<&str>,
    ) -> Result<(), SalvageError> {
        if copies.is_empty() && confirm_plan.is_none() {
            return Ok(());
        }
        let node = self.membership.local_id();
        let mut warning = String::new();
        if confirm_plan.is_none() {
            // A copy that cannot be read must still be deletable.
            let rows = self.count_rows(copies).await.unwrap_or_else(|it| format!("unknown ({it})"));
            warning = format!(
                "this permanently deletes the saved copies on node {node}. Their rows: {rows}. The \
                 cluster may lack any of these rows, because a salvage recovers only the messages \
                 in mailboxes. To keep all of them, first run `heliograph backup` with \
                 `--diverged-node {node}`"
            );
            let pending = copies.iter().filter(|(_, copy)| is_pending(copy));
            if let messages @ 1.. = pending.map(|(_, copy)| copy.messages).sum::<u64>() {
                warning += &format!(
                    ". Up to {messages} messages were not salvaged: run `heliograph cluster \
                     salvage {node}` to recover them"
                );
            }
        }
        check_plan(plan_id(&(node, copies)), confirm_plan, warning).map_err(SalvageError::Plan)
    }

    /// Lists the number of rows of each type in `copies`. Every row counts toward some type.
    async fn count_rows(&self, copies: &[(GroupId, CopyHeader)]) -> Result<String, BoxError> {
        let handlers = &self.checker.process.config.entity_handlers;
        let mut counts = BTreeMap::<&str, u64>::new();
        for (id, copy) in copies {
            for page in 1..=copy.pages {
                for (key, _) in quarantine::read_page(&*self.replicas.stores.log, *id, page).await?
                {
                    let name = match shard_of(copy.group).map(|_| row_type(&key)) {
                        None => "cluster settings and members",
                        Some(RowType::Builtin(name)) => name,
                        Some(RowType::Entity(kind)) => {
                            handlers.get(kind).map_or("other", |it| it.name)
                        }
                    };
                    *counts.entry(name).or_default() += 1;
                }
            }
        }
        Ok(Vec::from_iter(counts.iter().map(|(name, count)| format!("{name}: {count}"))).join(", "))
    }

    /// Lists the devices in `copies`, and in the copies of other nodes, which may hold a sender's
    /// shard. Skips what it cannot read, because `replay` then reports the affected messages.
    async fn read_devices(
        &self,
        copies: &[(GroupId, CopyHeader)],
        deadline: Instant,
    ) -> SavedDevices {
        let mut devices = SavedDevices::new();
        let mut add = |rows: Option<Page>| {
            for (key, value) in rows.unwrap_or_default() {
                let device = queries::decode_stored_device(&key, &value).unwrap_or_default();
                devices.extend(device.map(|(mailbox, row)| (mailbox, row.public_key)));
            }
        };
        for (id, copy) in copies {
            for page in 1..=copy.pages {
                add(quarantine::read_page(&*self.replicas.stores.log, *id, page).await.ok());
            }
        }
        // Leave half of the time for the messages.
        let deadline = deadline - deadline.saturating_duration_since(Instant::now()) / 2;
        let members = self.membership.topology().map(|it| it.members.clone()).unwrap_or_default();
        let others = members.iter().map(|it| it.id).filter(|id| *id != self.membership.local_id());
        let list_deadline = deadline.min(Instant::now() + COMPARISON_TIMEOUT);
        let list = |node| async move {
            let copies: Option<Vec<_>> =
                self.read_remote(node, DivergedPart::List, list_deadline).await;
            (node, copies.unwrap_or_default())
        };
        for (node, copies) in join_all(others.map(list)).await {
            for (GroupId(copy), CopyHeader { pages, .. }) in copies {
                for page in (1..=pages).take_while(|_| Instant::now() < deadline) {
                    add(self.read_remote(node, DivergedPart::Page { copy, page }, deadline).await);
                }
            }
        }
        devices
    }

    async fn read_remote<T: DeserializeOwned>(
        &self,
        node: NodeId,
        part: DivergedPart,
        deadline: Instant,
    ) -> Option<T> {
        let bytes = self.call(node.0, Lane::Bulk, ReadDiverged(part), deadline).await.ok()?;
        rmp_serde::from_slice(&bytes).ok()
    }

    /// Waits until the node has saved every copy that it needs to save. Returns `false` after a
    /// timeout.
    async fn wait_for_all_copies(&self) -> bool {
        let wait = async {
            while !has_checked_all_replicas(&self.checker) {
                sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(COMPARISON_TIMEOUT, wait).await.is_ok()
    }

    /// Starts a new epoch in the copy's shard, once per copy. Clients may have seen sequence
    /// numbers that only the diverged replica has, so new and salvaged messages need higher ones.
    async fn start_epoch(
        &self,
        id: GroupId,
        copy: &mut CopyHeader,
        deadline: Instant,
    ) -> Result<(), BoxError> {
        let Some(shard) = shard_of(copy.group).filter(|_| !copy.has_started_epoch) else {
            return Ok(());
        };
        start_epoch(&self.router, shard, self.checker.process.env.clock.wall_ms(), deadline)
            .await?;
        copy.has_started_epoch = true;
        Ok(write_record(self.replicas.stores.log.as_ref(), id, &*copy).await?)
    }

    /// Recovers the messages from a saved copy of a diverged replica, by storing them in the
    /// cluster again. Skips the pages of the copy that were recovered earlier, and records the
    /// progress.
    async fn replay(
        &self,
        (id, mut copy): (GroupId, CopyHeader),
        devices: &SavedDevices,
        report: &mut SalvageReport,
        deadline: Instant,
    ) -> Result<(), BoxError> {
        let log = self.replicas.stores.log.as_ref();
        let omitted_before = report.rejected + report.skipped;
        // A device's row precedes its messages, but may be on a page that was recovered earlier.
        let mut device = None;
        for page in 1..=copy.pages {
            let is_pending = page > copy.salvaged_pages;
            for (key, value) in quarantine::read_page(log, id, page).await? {
                device = queries::decode_stored_device(&key, &value)?.or(device);
                if is_pending && let Some(message) = queries::decode_stored_message(&key, &value)? {
                    let recipient = device.as_ref().filter(|it| it.0 == message.mailbox);
                    let recipient = recipient.map(|(_, row)| row);
                    self.replay_message(id, message, recipient, devices, report, deadline).await?;
                }
            }
            // Mark this page as recovered only if the cluster has accepted all messages so far. The
            // next salvage then retries the others. That includes skipped messages, because the
            // cluster may have lost an unban or a registration too.
            if is_pending && report.rejected + report.skipped == omitted_before {
                copy.salvaged_pages = page;
                write_record(log, id, &copy).await?;
            }
        }
        Ok(())
    }

    /// Recovers one message. `recipient` is the device that owns the mailbox in the copy.
    async fn replay_message(
        &self,
        copy: GroupId,
        mut message: StoredMessage,
        recipient: Option<&DeviceRow>,
        devices: &SavedDevices,
        report: &mut SalvageReport,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let request = replay::GetShardTime { mailbox: message.mailbox, sent_ms: message.sent_ms };
        let (now_ms, sent_date_ms) = self.router.call(&request, deadline).await?;
        let ttl_ms = message.expires_ms.saturating_sub(now_ms);
        if ttl_ms == 0 {
            report.expired += 1;
            return Ok(());
        }
        if replay::contains_message(&self.router, &message, deadline).await? {
            report.already_present += 1;
            return Ok(());
        }
        let mailbox = self.router.mailbox(&message.sender)?;
        let sender = self.router.call(&GetDevice { mailbox }, deadline).await?;
        let mut is_wanted = match (sender, sent_date_ms) {
            (Some(sender), _) if sender.is_banned => Some(false),
            (None, Some(_)) => None,
            // The two times come from different shards, whose clocks may differ slightly.
            (Some(sender), Some(sent_ms)) if sender.registered_ms > sent_ms + JUMP_THRESHOLD_MS => {
                let saved_key =
                    devices.range((mailbox, [u8::MIN; 32])..=(mailbox, [u8::MAX; 32])).next();
                saved_key.and(sender.proven_key).map(|key| devices.contains(&(mailbox, key)))
            }
            _ => Some(true),
        };
        if is_wanted == Some(true)
            && let Some(recipient) = recipient
        {
            let owner = self.router.call(&GetDevice { mailbox: message.mailbox }, deadline).await?;
            is_wanted = owner.and_then(|owner| {
                let is_unchanged = owner.registration_id == RegistrationId(recipient.registered_ms);
                let has_same_key = owner.proven_key.map(|key| key == recipient.public_key);
                if is_unchanged { Some(true) } else { has_same_key }
            });
        }
        // Without a registration and a proven key, a lost registration looks like a deletion or a
        // new owner. The message then stays in the copy until the device has signed a registration.
        let Some(is_wanted) = is_wanted else {
            report.rejected += 1;
            return Ok(());
        };
        if !is_wanted {
            report.skipped += 1;
            return Ok(());
        }
        if let Some(blob) = message.blob.take() {
            let Some(content) = self.read_blob(copy, blob).await else {
                report.rejected += 1;
                return Ok(());
            };
            message.content = content;
        }
        match replay::replay(&self.router, &self.large_content, message, ttl_ms, deadline).await {
            Ok(accepted) if !accepted.duplicate => report.salvaged += 1,
            Ok(_) | Err(RelayError::MessageConflict) => report.already_present += 1,
            Err(error @ (RelayError::Unavailable | RelayError::Overloaded)) => return Err(error),
            Err(_) => report.rejected += 1,
        }
        Ok(())
    }

    async fn read_blob(&self, copy: GroupId, blob: Blob) -> Option<Bytes> {
        let store = Arc::clone(&self.replicas.stores.blobs);
        spawn_blocking(move || {
            let (key, mut content) = (BlobKey::new(blob.key), Vec::new());
            for index in 0..blob.chunk_count() {
                content.extend(key.decrypt(index, &store.get(copy, BlobId(blob.id), index)?)?);
            }
            Some(content.into())
        })
        .await
    }
}

/// Returns `true` if the copy may hold messages that were not salvaged.
fn is_pending(copy: &CopyHeader) -> bool {
    copy.messages > 0 && copy.salvaged_pages < copy.pages
}
