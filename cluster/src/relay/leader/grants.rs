//! Grants subscriptions and API keys to nodes under their leases, and revokes API keys.

use std::{sync::Arc, time::Duration};

use futures_util::future::join_all;
use heliograph_transport::NodeId;
use tokio::time::Instant;

use super::{
    granted_leases::{LEASE_TTL, SubscribeOutcome},
    service::ShardService,
};
use crate::{
    Fence, ShardHandle,
    machine::{Command, Outcome, SubscriptionId, SubscriptionResume},
    mailbox::handle::MailboxEvent,
    model::{MailboxKey, ShardId, Slot},
    relay::wire::{
        self, KeyRecord, LeaderError, RelayRequest, RelayResponse, SubscribeEntry, SubscribeResult,
    },
};

/// Time that a new leader waits before it confirms a key revocation.
///
/// The previous leader may have leased the key up to 1 s after it last reached a quorum, and that
/// lease lasts another 1 s.
const PREVIOUS_LEASE_GRACE_PERIOD: Duration = Duration::from_millis(2500);
/// Delay between attempts to notify a node of a key revocation.
const NOTIFY_RETRY_DELAY: Duration = Duration::from_millis(100);

impl ShardService {
    pub(crate) async fn authenticate(
        &self,
        from: NodeId,
        boot_id: u64,
        (slot, key_id): (Slot, u64),
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, fence) = self.require_slot_leader(slot)?;
        self.enter_term(fence);
        let Some(key) = KeyRecord::read(&shard, slot, key_id)? else {
            return Ok(RelayResponse::Key { lease: None, term: fence.term, key: None });
        };
        if KeyRecord::use_revokes_other_keys(&shard, &key.mailbox, key_id)? {
            let command = Command::UseKey { mailbox: key.mailbox, key_id };
            self.propose_to(&shard, command, deadline).await?;
        }
        self.grant_lease(from, boot_id);
        let lease = self.leases.lock().add_key(from, slot, key_id, key.mailbox);
        // Read the key again. A revocation between the first read and the lease would not have
        // notified this holder.
        let mut key = KeyRecord::read(&shard, slot, key_id)?;
        if let Some(key) = &mut key {
            key.sender = self.sender_record(&shard, &key.mailbox)?;
        }
        Ok(RelayResponse::Key { lease, term: fence.term, key })
    }

    /// Proposes a command that revokes a device's API key, or all of its keys if `key_id` is
    /// `None`. Returns once no node accepts the revoked keys.
    pub(crate) async fn revoke(
        &self,
        mailbox: MailboxKey,
        key_id: Option<u64>,
        command: Command,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, fence) = self.require_slot_leader(mailbox.slot())?;
        let leader_since = self.enter_term(fence);
        let outcome = self.propose_to(&shard, command, deadline).await?;
        if !matches!(outcome, Outcome::KeysRevoked { .. }) {
            return Ok(RelayResponse::Done(outcome));
        }
        self.notify_key_holders(mailbox, KeyEvent::Revoked(key_id), deadline).await?;
        wait_for_previous_leases(leader_since, deadline).await?;
        Ok(RelayResponse::Revoked)
    }

    /// Notifies every node that may have cached a device's API keys.
    ///
    /// # Errors
    /// Returns [`LeaderError::Unknown`] if a node has not confirmed by the deadline and still holds
    /// its lease.
    pub(crate) async fn notify_key_holders(
        &self,
        mailbox: MailboxKey,
        event: KeyEvent,
        deadline: Instant,
    ) -> Result<(), LeaderError> {
        let holders = self.leases.lock().holders(&mailbox, event.key_id());
        let notifications = holders.into_iter().map(|(node, lease)| async move {
            self.notify_key_holder((node, lease), mailbox, event, deadline).await
        });
        match join_all(notifications).await.contains(&NotifyResult::Unknown) {
            true => Err(LeaderError::Unknown),
            false => Ok(()),
        }
    }

    /// Notifies lease holders of revoked API keys until the future is dropped.
    pub(crate) async fn run_revocation_notifier(self: Arc<Self>) {
        loop {
            let revoked = self.revoked_keys.next_batch().await;
            let deadline = Instant::now() + 2 * LEASE_TTL;
            let notify = revoked.into_iter().flat_map(|(mailbox, key_id)| {
                let holders = self.leases.lock().holders(&mailbox, Some(key_id));
                let service = &self;
                holders.into_iter().map(move |(node, lease)| async move {
                    let event = KeyEvent::Revoked(Some(key_id));
                    let notify = service.notify_key_holder((node, lease), mailbox, event, deadline);
                    if notify.await == NotifyResult::Unknown {
                        service.revoked_keys.push(mailbox, &[key_id]);
                    }
                })
            });
            join_all(notify).await;
        }
    }

    /// Notifies one node of a key event, retrying until the node confirms, its lease expires or the
    /// deadline passes.
    async fn notify_key_holder(
        &self,
        (node, lease): (NodeId, u64),
        mailbox: MailboxKey,
        event: KeyEvent,
        deadline: Instant,
    ) -> NotifyResult {
        let request = match event {
            KeyEvent::Revoked(key_id) => RelayRequest::DropKeys { mailbox, key_id },
            KeyEvent::Changed => RelayRequest::RefreshKeys { mailbox },
        };
        if node == self.deps.local {
            self.notify_local_sessions(&mailbox, event);
            self.on_holder_notified(node, &mailbox, event);
            return NotifyResult::Confirmed;
        }
        let Ok(shard) = self.shard_of(mailbox.slot()) else { return NotifyResult::Unknown };
        let payload = wire::encode_outgoing(&request, 0);
        loop {
            let now = Instant::now();
            if self.leases.lock().expiry(node, lease, now).is_none() {
                return NotifyResult::Confirmed;
            }
            if now >= deadline {
                return NotifyResult::Unknown;
            }
            let attempt_deadline = deadline.min(now + LEASE_TTL);
            let call = self.deps.peers.call(node, shard, payload.clone(), attempt_deadline);
            if let Ok(response) = call.await
                && wire::decode(&response) == Some(RelayResponse::Revoked)
            {
                self.on_holder_notified(node, &mailbox, event);
                return NotifyResult::Confirmed;
            }
            tokio::time::sleep_until(deadline.min(Instant::now() + NOTIFY_RETRY_DELAY)).await;
        }
    }

    /// Applies a key event to this node's own sessions and caches.
    pub(crate) fn notify_local_sessions(
        &self,
        mailbox: &MailboxKey,
        event: KeyEvent,
    ) -> RelayResponse {
        match (self.local_sink(), event) {
            (Some(sink), KeyEvent::Revoked(key_id)) => sink.on_keys_revoked(mailbox, key_id),
            (Some(sink), KeyEvent::Changed) => sink.on_keys_changed(mailbox),
            (None, _) => {}
        }
        RelayResponse::Revoked
    }

    /// Removes revoked keys from a node's lease after the node confirms.
    ///
    /// Changed keys stay leased, because the node may already have fetched them again.
    fn on_holder_notified(&self, node: NodeId, mailbox: &MailboxKey, event: KeyEvent) {
        if let KeyEvent::Revoked(key_id) = event {
            self.leases.lock().remove_keys(node, mailbox, key_id);
        }
    }

    pub(crate) fn subscribe(
        self: &Arc<Self>,
        from: NodeId,
        boot_id: u64,
        shard: ShardId,
        entries: Vec<SubscribeEntry>,
    ) -> Result<RelayResponse, LeaderError> {
        let (handle, fence) = self.require_leader(shard)?;
        self.enter_term(fence);
        let lease = self.grant_lease(from, boot_id);
        let mut results = Vec::with_capacity(entries.len());
        for entry in entries {
            results.push(self.subscribe_one(from, &handle, fence, entry)?);
        }
        Ok(RelayResponse::Subscribed { lease, term: fence.term, results })
    }

    fn subscribe_one(
        &self,
        from: NodeId,
        handle: &ShardHandle,
        fence: Fence,
        entry: SubscribeEntry,
    ) -> Result<SubscribeResult, LeaderError> {
        let id = SubscriptionId { node: from.0, number: entry.session_id };
        if self.shard_of(entry.mailbox.slot())? != fence.shard {
            return Ok(SubscribeResult::Rejected);
        }
        // Add the subscription before reading the key, so that a revocation after the read notifies
        // this holder.
        let outcome =
            self.leases.lock().add_subscription(id, entry.generation, entry.mailbox, fence.shard);
        match outcome {
            SubscribeOutcome::Added => {}
            SubscribeOutcome::Duplicate => return self.subscribe_result(handle, &entry.mailbox),
            SubscribeOutcome::Stale | SubscribeOutcome::Full => {
                return Ok(SubscribeResult::Rejected);
            }
        }
        let key = KeyRecord::read(handle, entry.mailbox.slot(), entry.key_id)?;
        if key.is_none_or(|key| key.mailbox != entry.mailbox) {
            self.on_orphaned(from, entry.session_id);
            return Ok(SubscribeResult::Revoked);
        }
        let event = MailboxEvent::Subscribe {
            id,
            generation: entry.generation,
            connected_ms: entry.connected_ms,
            window: entry.window,
            resume: SubscriptionResume {
                in_flight: entry.in_flight,
                delivered: entry.delivered,
                unconfirmed: entry.unconfirmed,
            },
        };
        let mailbox = entry.mailbox;
        self.push_triggers.on_mailbox_read(&mailbox);
        match self.send_to_mailbox(mailbox, event) {
            Ok(()) => self.subscribe_result(handle, &mailbox),
            Err(failure) => {
                self.leases.lock().remove_subscription(id);
                if failure == LeaderError::Overloaded {
                    return Ok(SubscribeResult::Rejected);
                }
                Err(failure)
            }
        }
    }

    /// Creates or renews a node's lease, and ends any subscriptions left from its previous lease.
    fn grant_lease(&self, node: NodeId, boot_id: u64) -> u64 {
        let new_id = self.deps.env.random_u64();
        let (lease, revoked) = self.leases.lock().grant(node, boot_id, new_id, Instant::now());
        for leased in revoked {
            self.unsubscribe(&leased);
        }
        lease
    }
}

/// Waits until all leases granted by the previous leader have expired. `leader_since` is when this
/// node became leader.
pub(crate) async fn wait_for_previous_leases(
    leader_since: Instant,
    deadline: Instant,
) -> Result<(), LeaderError> {
    let expiry = leader_since + PREVIOUS_LEASE_GRACE_PERIOD;
    tokio::time::sleep_until(expiry.min(deadline)).await;
    if expiry > deadline { Err(LeaderError::Unknown) } else { Ok(()) }
}

/// A notification for the nodes that cache a device's API keys.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum KeyEvent {
    /// The key with this id was revoked. `None` means all of the device's keys.
    Revoked(Option<u64>),
    /// The device's settings changed, so its cached key records are stale.
    Changed,
}

impl KeyEvent {
    fn key_id(self) -> Option<u64> {
        match self {
            Self::Revoked(key_id) => key_id,
            Self::Changed => None,
        }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum NotifyResult {
    Confirmed,
    Unknown,
}
