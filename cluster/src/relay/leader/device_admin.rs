//! Leader side of device administration: listing devices and purging a sender's messages.

use std::{cmp::Reverse, sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_cluster_api::DeviceInfo;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    granted_leases::GrantedLeases,
    led_shards::{LedShards, storage_error},
};
use crate::{
    ShardHandle,
    machine::{Account, Command, CommandOutcome, DeviceRow, OwnershipProof, queries},
    model::{DeviceId, MailboxKey, SLOT_COUNT, ShardId, Slot},
    relay::wire::{LeaderError, RelayResponse},
};

/// Maximum number of devices in one response.
const MAX_DEVICES_PER_PAGE: usize = 500;

/// Maximum number of networks in a usage report for operators. They fit on one screen.
pub(crate) const MAX_LISTED_NETWORKS: usize = 20;

/// Time limit for one purge request. The caller sends another request to continue.
const PURGE_TIME_BUDGET: Duration = Duration::from_secs(1);

/// Maximum number of messages that are read and purged in one batch.
const PURGE_BATCH_SIZE: usize = 500;

const PURGE_BATCH_BYTES: usize = 1024 * 1024;

/// Handles an operator's requests about the devices of a shard.
pub(super) struct DeviceAdminHandler {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
}

impl DeviceAdminHandler {
    pub(super) fn new(shards: &Arc<LedShards>, leases: &Arc<Mutex<GrantedLeases>>) -> Self {
        Self { shards: Arc::clone(shards), leases: Arc::clone(leases) }
    }

    /// Returns the hash slots that belong to the shard, starting at slot `from`.
    fn slots(&self, shard: ShardId, from: Slot) -> Result<Vec<Slot>, LeaderError> {
        let topology = self.shards.topology().ok_or(LeaderError::NotReady)?;
        let slots = (from.0..SLOT_COUNT).map(Slot);
        Ok(slots.filter(|slot| topology.shard_of(*slot) == shard).collect())
    }

    pub(super) fn devices(
        &self,
        from: MailboxKey,
        is_single: bool,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, fence) = self.shards.require_slot_leader(from.slot())?;
        let mut devices = Vec::new();
        if is_single {
            let row = shard.read(|rows| queries::device(rows, &from)).map_err(storage_error)?;
            let device_info = row.map(|row| self.device_info(&shard, &from, row)).transpose()?;
            return Ok(RelayResponse::Devices {
                devices: device_info.into_iter().collect(),
                next: None,
            });
        }
        for slot in self.slots(fence.shard, from.slot())? {
            let first = if slot == from.slot() { from } else { slot.first_mailbox() };
            let limit = MAX_DEVICES_PER_PAGE - devices.len() + 1;
            let found = shard.read(|rows| queries::list_devices(rows, &first, limit));
            for (mailbox, row) in found.map_err(storage_error)? {
                if devices.len() == MAX_DEVICES_PER_PAGE {
                    return Ok(RelayResponse::Devices { devices, next: Some(mailbox) });
                }
                devices.push(self.device_info(&shard, &mailbox, row)?);
            }
        }
        Ok(RelayResponse::Devices { devices, next: None })
    }

    pub(super) fn heavy_networks(&self, shard: ShardId) -> Result<RelayResponse, LeaderError> {
        let mut heavy = self.shards.require_leader(shard)?.0.heavy_accounts();
        heavy.retain(|(account, _)| account.is_network);
        heavy.sort_by_key(|(_, usage)| Reverse(usage.disk_bytes));
        let networks = heavy.into_iter().take(MAX_LISTED_NETWORKS).map(|(account, _)| account);
        Ok(RelayResponse::Accounts(networks.collect()))
    }

    pub(super) fn usage(
        &self,
        shard: ShardId,
        accounts: &[Account],
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.shards.require_leader(shard)?;
        Ok(RelayResponse::SenderUsage(shard.usage(accounts).map_err(storage_error)?))
    }

    fn device_info(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
        row: DeviceRow,
    ) -> Result<DeviceInfo, LeaderError> {
        let counts = shard.read(|rows| queries::mailbox_counts(rows, mailbox));
        let counts = counts.map_err(storage_error)?;
        let is_push_enabled =
            shard.read(|rows| queries::is_push_enabled(rows, mailbox)).map_err(storage_error)?;
        let owner =
            shard.read(|rows| queries::device_owner(rows, mailbox)).map_err(storage_error)?;
        Ok(DeviceInfo {
            network: owner.map(|owner| owner.network),
            device: row.device,
            // Use 6 bytes of the mailbox key as the device's pseudonym. Skip the first 2 bytes,
            // which encode the hash slot.
            pseudonym: hex::encode(&mailbox.0[2..8]),
            registered_ms: shard.calendar().to_date_ms(row.registered_ms),
            api_keys: u32::try_from(row.key_ids.len()).unwrap_or(u32::MAX),
            is_unused: row.ownership.is_unused(),
            is_banned: row.ownership == OwnershipProof::Banned,
            is_connected: !self.leases.lock().subscribed_nodes(mailbox).is_empty(),
            messages: counts.queues.iter().map(|queue| queue.count).sum(),
            bytes: counts.bytes,
            is_push_enabled,
        })
    }

    /// Deletes a sender's pending messages from a shard, starting at the hash slot `from`. Returns
    /// the number of deleted messages, and the slot at which the next call must continue.
    pub(super) async fn purge_sender(
        &self,
        shard: ShardId,
        (sender, from): (&DeviceId, Slot),
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, _) = self.shards.require_leader(shard)?;
        let (budget_end, mut purged) = (Instant::now() + PURGE_TIME_BUDGET, 0);
        for slot in self.slots(shard, from)? {
            if Instant::now() >= budget_end {
                return Ok(RelayResponse::Purged(purged, Some(slot)));
            }
            let found = handle.read(|rows| queries::mailboxes_with_sender(rows, slot, sender));
            for mailbox in found.map_err(storage_error)? {
                purged += purge_from_mailbox(&handle, mailbox, sender, deadline).await?;
            }
            // A shard has hundreds of hash slots to search, so yield after each slot to let other
            // tasks run.
            tokio::task::yield_now().await;
        }
        Ok(RelayResponse::Purged(purged, None))
    }
}

/// Deletes a sender's pending messages from one mailbox and returns their number.
async fn purge_from_mailbox(
    shard: &ShardHandle,
    mailbox: MailboxKey,
    sender: &DeviceId,
    deadline: Instant,
) -> Result<u32, LeaderError> {
    let (mut after, mut purged) = (None, 0);
    loop {
        let page = shard.read(|rows| {
            queries::pending_messages(rows, &mailbox, after, PURGE_BATCH_SIZE, PURGE_BATCH_BYTES, 0)
        });
        let page = page.map_err(storage_error)?;
        let Some(last) = page.last() else { return Ok(purged) };
        after = Some(last.position());
        let from_sender = page.iter().filter(|message| message.sender == *sender);
        let cancels = from_sender.map(|message| {
            let (sender, message_id) = (sender.clone(), message.message_id.clone());
            let cancel =
                Command::Cancel { mailbox, position: message.position(), sender, message_id };
            shard.propose(cancel, deadline)
        });
        for outcome in join_all(cancels).await {
            match outcome {
                Ok(CommandOutcome::Cancelled(is_removed)) => purged += u32::from(is_removed),
                _ => return Err(LeaderError::Unknown),
            }
        }
    }
}
