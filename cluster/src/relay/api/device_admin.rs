//! Operator actions on devices across all shards: listing, usage reports and bans.

use std::{cmp::Reverse, collections::BTreeSet, sync::Arc};

use heliograph_cluster_api::{
    DeviceCursor, DeviceInfo, DevicePage, RelayError, SenderUsage,
    storage::{NetworkId, NetworkUsage, StorageUsage},
};
use tokio::time::Instant;

use crate::{
    machine::{Account, Ban, UsageTotals, sender_hash},
    model::{DeviceId, MailboxKey, SLOT_COUNT, ShardId, Slot},
    relay::{
        leader::device_admin::MAX_LISTED_NETWORKS,
        router::{RequestClass, ShardRouter},
        wire::{RelayRequest, RelayResponse},
    },
};

/// The implementation of [`heliograph_cluster_api::DeviceAdmin`].
pub(crate) struct DeviceAdminApi {
    pub(crate) router: Arc<ShardRouter>,
}

impl DeviceAdminApi {
    /// Returns the next page of registered devices. Devices are listed shard by shard, in the order
    /// of the hash slots that the shards own.
    pub(super) async fn list_devices(
        &self,
        DeviceCursor(from): DeviceCursor,
        deadline: Instant,
    ) -> Result<DevicePage, RelayError> {
        let mut from = MailboxKey(from);
        loop {
            let topology = self.router.topology()?;
            let shard = topology.shard_of(from.slot());
            let request = RelayRequest::Devices { from, is_single: false };
            let routed =
                self.router.call_shard(shard, RequestClass::Normal, &request, deadline).await;
            if self.router.topology()?.has_split_since(shard, topology.shard_count()) {
                // The response may lack the devices that have moved to the new shard.
                continue;
            }
            let RelayResponse::Devices { devices, next } = routed?.response else {
                return Err(RelayError::Unavailable);
            };
            let mut remaining_slots = (from.slot().0..SLOT_COUNT).map(Slot);
            let next_shard = || {
                remaining_slots
                    .find(|slot| topology.shard_of(*slot) != shard)
                    .map(Slot::first_mailbox)
            };
            let next = next.or_else(next_shard);
            match next {
                Some(next) if devices.is_empty() => from = next,
                next => {
                    let next = next.map(|next| DeviceCursor(next.0));
                    return Ok(DevicePage { devices, next });
                }
            }
        }
    }

    pub(super) async fn find_device(
        &self,
        device: DeviceId,
        deadline: Instant,
    ) -> Result<Option<DeviceInfo>, RelayError> {
        let from = self.router.topology()?.key_hasher().mailbox(&device);
        let request = RelayRequest::Devices { from, is_single: true };
        match self.router.call(&from, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Devices { mut devices, .. } => Ok(devices.pop()),
            _ => Err(RelayError::Unavailable),
        }
    }

    /// Returns the cluster-wide usage of each device, in the order of `devices`.
    pub(super) async fn collect_sender_usage(
        &self,
        devices: Vec<DeviceId>,
        deadline: Instant,
    ) -> Result<Vec<SenderUsage>, RelayError> {
        let accounts = devices.iter().map(|device| Account::user(sender_hash(device.as_str())));
        let totals = self.collect_usage(accounts.collect(), deadline).await?;
        let to_usage = |UsageTotals { messages, bytes, file_bytes, disk_bytes, .. }| SenderUsage {
            messages,
            bytes,
            file_bytes,
            disk_bytes,
        };
        Ok(totals.into_iter().map(to_usage).collect())
    }

    pub(super) async fn collect_storage_usage(
        &self,
        allowance_bytes: Option<u64>,
        deadline: Instant,
    ) -> Result<StorageUsage, RelayError> {
        let mut accounts = BTreeSet::new();
        for shard in self.growing_shards() {
            match self.call_shard(shard, &RelayRequest::HeavyNetworks { shard }, deadline).await? {
                RelayResponse::Accounts(heavy) => accounts.extend(heavy),
                _ => return Err(RelayError::Unavailable),
            }
        }
        let totals = self.collect_usage(accounts.iter().copied().collect(), deadline).await?;
        let networks = accounts.iter().zip(totals).map(|(account, total)| NetworkUsage {
            network: NetworkId(account.id),
            disk_bytes: total.disk_bytes,
            devices: total.devices,
        });
        let mut networks: Vec<_> = networks.collect();
        networks.sort_by_key(|usage| Reverse(usage.disk_bytes));
        networks.truncate(MAX_LISTED_NETWORKS);
        Ok(StorageUsage { allowance_bytes, networks })
    }

    /// Adds up each account's usage in all shards.
    async fn collect_usage(
        &self,
        accounts: Vec<Account>,
        deadline: Instant,
    ) -> Result<Vec<UsageTotals>, RelayError> {
        // Without a topology, the list of shards would be empty and the totals wrongly zero.
        self.router.topology()?;
        let mut totals = vec![UsageTotals::default(); accounts.len()];
        for shard in self.growing_shards() {
            let request = RelayRequest::SenderUsage { shard, accounts: accounts.clone() };
            let response = self.call_shard(shard, &request, deadline).await?;
            let RelayResponse::SenderUsage(shard_usage) = response else {
                return Err(RelayError::Unavailable);
            };
            totals
                .iter_mut()
                .zip(shard_usage)
                .for_each(|(total, usage)| *total = total.saturating_add(usage));
        }
        Ok(totals)
    }

    pub(super) async fn delete_banned_device(
        &self,
        device: DeviceId,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let ban = Ban { mailbox, device, is_banned: false, deletes_device: true };
        let request = RelayRequest::Ban(Box::new(ban));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Revoked => Ok(()),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(super) async fn ban_device(
        &self,
        device: DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> Result<u64, RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let ban = Ban { mailbox, device: device.clone(), is_banned, deletes_device: false };
        let request = RelayRequest::Ban(Box::new(ban));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Revoked => {}
            _ => return Err(RelayError::Unavailable),
        }
        let mut dropped = 0;
        for shard in self.growing_shards().filter(|_| is_banned) {
            let mut from = Slot(0);
            loop {
                let request = RelayRequest::PurgeSender { shard, sender: device.clone(), from };
                let response = self.call_shard(shard, &request, deadline).await?;
                let RelayResponse::Purged(count, next) = response else {
                    return Err(RelayError::Unavailable);
                };
                dropped += u64::from(count);
                match next {
                    Some(next) => from = next,
                    None => break,
                }
            }
        }
        Ok(dropped)
    }

    /// Returns the ids of all shards, including those that a split adds during the iteration.
    fn growing_shards(&self) -> impl Iterator<Item = ShardId> {
        let exists = |shard: &ShardId| {
            self.router.topology().is_ok_and(|topology| shard.0 < topology.shard_count())
        };
        (0..u16::MAX).map(ShardId).take_while(exists)
    }

    /// Sends a request to a shard's leader. Sends it again if a split of the shard interrupts it.
    async fn call_shard(
        &self,
        shard: ShardId,
        request: &RelayRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, RelayError> {
        loop {
            let shard_count = self.router.topology()?.shard_count();
            match self.router.call_shard(shard, RequestClass::Normal, request, deadline).await {
                Err(_) if self.router.topology()?.has_split_since(shard, shard_count) => {}
                result => return result.map(|routed| routed.response),
            }
        }
    }
}
