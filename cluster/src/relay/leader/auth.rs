//! Leader side of API keys: authentication, revocation, bans and recovery codes.

use std::sync::Arc;

use futures_util::future::try_join_all;
use heliograph_cluster_api::AcceptPolicy;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::{
    granted_leases::GrantedLeases,
    key_invalidation::{KeyEvent, KeyHolders},
    lease_grantor::{LeaseGrantor, wait_for_previous_leases},
    led_shards::{LedShards, propose_to, storage_error},
};
use crate::{
    ShardHandle,
    machine::{ApiKeyRow, Ban, Command, CommandOutcome, RecoveryCommand, queries},
    model::{MailboxKey, Slot},
    relay::wire::{KeyRecord, LeaderError, RelayResponse, SenderRecord},
};

/// Handles requests that look up an API key for another node to cache, and requests that revoke API
/// keys.
pub(super) struct AuthHandler {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    grantor: Arc<LeaseGrantor>,
    key_holders: Arc<KeyHolders>,
}

impl AuthHandler {
    pub(super) fn new(
        shards: &Arc<LedShards>,
        leases: &Arc<Mutex<GrantedLeases>>,
        grantor: &Arc<LeaseGrantor>,
        key_holders: &Arc<KeyHolders>,
    ) -> Self {
        Self {
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            grantor: Arc::clone(grantor),
            key_holders: Arc::clone(key_holders),
        }
    }

    pub(super) async fn authenticate(
        &self,
        from: NodeId,
        boot_id: u64,
        (slot, key_id): (Slot, u64),
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, fence) = self.shards.require_slot_leader(slot)?;
        self.grantor.enter_term(fence);
        let Some(key) = read_key(&shard, slot, key_id)? else {
            return Ok(RelayResponse::Key { lease: None, term: fence.term, key: None });
        };
        if use_revokes_other_keys(&shard, &key.mailbox, key_id)? {
            let command = Command::UseKey { mailbox: key.mailbox, key_id };
            propose_to(&shard, command, deadline).await?;
        }
        self.grantor.grant_lease(from, boot_id);
        let lease = self.leases.lock().add_key(from, slot, key_id, key.mailbox);
        // Read the API key again, now that it is in the requesting node's lease. That node gets no
        // notification of a revocation that happened between the first read and this point.
        let key = match read_key(&shard, slot, key_id)? {
            Some(ApiKeyRow { device, mailbox, hash, .. }) => {
                let sender = Self::sender_record(&shard, &mailbox)?;
                Some(KeyRecord { device, mailbox, hash, sender })
            }
            None => None,
        };
        Ok(RelayResponse::Key { lease, term: fence.term, key })
    }

    /// Proposes a command that revokes a device's API key, or all of its keys if `key_id` is
    /// `None`. Returns once no node accepts the revoked keys.
    pub(super) async fn revoke(
        &self,
        mailbox: MailboxKey,
        key_id: Option<u64>,
        command: Command,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, fence) = self.shards.require_slot_leader(mailbox.slot())?;
        let leader_since = self.grantor.enter_term(fence);
        let outcome = propose_to(&shard, command, deadline).await?;
        let CommandOutcome::KeysRevoked { key_ids } = outcome else {
            return Ok(RelayResponse::Done(outcome));
        };
        // Revoking one API key also revokes the delegation tokens that the key issued.
        let tokens = key_ids.into_iter().filter(|id| key_id.is_some_and(|key_id| key_id != *id));
        let notifications = tokens.map(Some).chain([key_id]).map(|key_id| {
            self.key_holders.notify_key_holders(mailbox, KeyEvent::Revoked(key_id), deadline)
        });
        try_join_all(notifications).await?;
        wait_for_previous_leases(leader_since, deadline).await?;
        Ok(RelayResponse::Revoked)
    }

    pub(super) async fn ban(
        &self,
        ban: Box<Ban>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.revoke(ban.mailbox, None, Command::Ban(ban), deadline).await
    }

    pub(super) async fn handle_recovery(
        &self,
        command: Box<RecoveryCommand>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let mailbox = command.mailbox();
        let (shard, fence) = self.shards.require_slot_leader(mailbox.slot())?;
        let leader_since = self.grantor.enter_term(fence);
        let outcome = propose_to(&shard, Command::Recovery(command), deadline).await?;
        if let CommandOutcome::Recovered { key_ids } = &outcome {
            // Notify the nodes of each revoked API key by its id, instead of revoking all of the
            // device's keys. A delayed notification for all keys could close connections that use
            // the device's new key.
            let notifications = key_ids.iter().map(|key_id| {
                self.key_holders.notify_key_holders(
                    mailbox,
                    KeyEvent::Revoked(Some(*key_id)),
                    deadline,
                )
            });
            try_join_all(notifications).await?;
            wait_for_previous_leases(leader_since, deadline).await?;
        }
        Ok(RelayResponse::Done(outcome))
    }

    /// Returns the device's attributes that affect the messages it sends.
    fn sender_record(
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<SenderRecord, LeaderError> {
        let result = shard.read(|rows| {
            Ok((queries::device(rows, mailbox)?, queries::accept_policy(rows, mailbox)?))
        });
        let (device, accepts) = result.map_err(storage_error)?;
        let registered_ms =
            device.map_or(0, |device| shard.calendar().to_date_ms(device.registered_ms));
        let owner =
            shard.read(|rows| queries::device_owner(rows, mailbox)).map_err(storage_error)?;
        Ok(SenderRecord {
            network: owner.map(|owner| owner.network).unwrap_or_default(),
            registered_ms,
            auto_approves_contacts: accepts == AcceptPolicy::Contacted,
        })
    }
}

/// Reads an API key's record from the shard.
pub(super) fn read_key(
    shard: &ShardHandle,
    slot: Slot,
    key_id: u64,
) -> Result<Option<ApiKeyRow>, LeaderError> {
    shard.read(|rows| queries::api_key(rows, slot, key_id)).map_err(storage_error)
}

/// Returns `true` if using this API key revokes other keys. This applies to the first key that
/// a device uses and to a key that replaces another.
fn use_revokes_other_keys(
    shard: &ShardHandle,
    mailbox: &MailboxKey,
    key_id: u64,
) -> Result<bool, LeaderError> {
    let result: Result<_, heliograph_storage::Error> = shard.read(|rows| {
        let key = queries::api_key(rows, mailbox.slot(), key_id)?;
        Ok((queries::device(rows, mailbox)?, key.and_then(|key| key.replaces)))
    });
    let (device, replaces) = result.map_err(storage_error)?;
    Ok(replaces.is_some() || device.is_some_and(|device| device.ownership.is_unused()))
}
