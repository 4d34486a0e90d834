//! Leader side of sender controls: contacts, accept policies, quota checks and message status.

use heliograph_cluster_api::{AcceptPolicy, Feature, MessageStatus};
use tokio::{sync::oneshot, time::Instant};

use super::{
    grants::{KeyEvent, wait_for_previous_leases},
    service::{ShardService, storage_error},
};
use crate::{
    ShardHandle,
    machine::{
        Command, ContactsChange, Outcome, QuotaQuery, RemovalReason, UpdateContacts, queries,
    },
    mailbox::handle::MailboxEvent,
    model::MailboxKey,
    relay::wire::{
        LeaderError, MessagePosition, MessageStatusRequest, RelayResponse, SenderRecord,
        SubscribeResult,
    },
};

impl ShardService {
    /// Returns `true` if the `SenderControls` feature is enabled.
    fn has_senders_feature(&self) -> bool {
        let topology = self.deps.topology.borrow();
        topology.as_ref().is_some_and(|topology| topology.has_feature(Feature::SenderControls))
    }

    /// Returns the device attributes that apply when the device sends, or `None` if
    /// `SenderControls` is not enabled.
    pub(crate) fn sender_record(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<Option<SenderRecord>, LeaderError> {
        if !self.has_senders_feature() {
            return Ok(None);
        }
        let result = shard.read(|rows| {
            Ok((queries::device(rows, mailbox)?, queries::accept_policy(rows, mailbox)?))
        });
        let (device, accepts) = result.map_err(storage_error)?;
        let registered_ms =
            device.map_or(0, |device| shard.calendar().to_date_ms(device.registered_ms));
        Ok(Some(SenderRecord {
            registered_ms,
            auto_approves_contacts: accepts == AcceptPolicy::Contacted,
        }))
    }

    /// Returns the result for a successful subscription, which includes whether the device
    /// auto-approves contacts.
    pub(crate) fn subscribe_result(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<SubscribeResult, LeaderError> {
        // Older nodes never get the newer result variant: the policy is `Everybody` until all nodes
        // support sender controls.
        let accepts =
            shard.read(|rows| queries::accept_policy(rows, mailbox)).map_err(storage_error)?;
        Ok(match accepts {
            AcceptPolicy::Contacted => SubscribeResult::SubscribedAutoApproving,
            _ => SubscribeResult::Subscribed,
        })
    }

    pub(crate) async fn change_contacts(
        &self,
        contacts: UpdateContacts,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let UpdateContacts { mailbox, change, .. } = contacts;
        let (shard, fence) = self.require_slot_leader(mailbox.slot())?;
        let leader_since = self.enter_term(fence);
        let outcome =
            self.propose_to(&shard, Command::UpdateContacts(Box::new(contacts)), deadline).await?;
        let is_policy_change = matches!(change, ContactsChange::SetPolicy(..));
        if outcome != Outcome::ContactsChanged
            || !is_policy_change && !matches!(change, ContactsChange::Set(_, None))
        {
            return Ok(RelayResponse::Done(outcome));
        }
        if is_policy_change && let Some(handle) = self.mailboxes.get(&mailbox) {
            // Force the connections to resubscribe, so that they learn whether to record recipients
            // as contacts.
            self.stop_mailbox(&handle);
        }
        self.notify_key_holders(mailbox, KeyEvent::Changed, deadline).await?;
        wait_for_previous_leases(leader_since, deadline).await?;
        Ok(RelayResponse::Done(outcome))
    }

    pub(crate) fn contact(
        &self,
        mailbox: &MailboxKey,
        contact: u64,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.require_slot_leader(mailbox.slot())?;
        let (accepts, state) =
            shard.read(|rows| queries::contact(rows, mailbox, contact)).map_err(storage_error)?;
        Ok(RelayResponse::Contact(accepts, state))
    }

    pub(crate) fn check_quota(&self, check: &QuotaQuery) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.require_slot_leader(check.mailbox.slot())?;
        let topology = self.deps.topology.borrow().clone().ok_or(LeaderError::NotReady)?;
        let limits = &topology.settings.shard_config;
        let has_shares = topology.has_feature(Feature::UnregisteredShares);
        let result =
            shard.read(|rows| check.evaluate(rows, limits, has_shares)).map_err(storage_error)?;
        Ok(result.map_or_else(RelayResponse::Done, RelayResponse::QuotaAvailable))
    }

    pub(crate) fn locate_for(
        &self,
        mailbox: &MailboxKey,
        sender: u64,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.require_slot_leader(mailbox.slot())?;
        let access = shard.read(|rows| queries::sender_access(rows, mailbox, sender));
        let access = access.map_err(storage_error)?;
        let nodes = match access.is_accepted {
            true => self.leases.lock().subscribed_nodes(mailbox).into_iter().collect(),
            false => Vec::new(),
        };
        Ok(RelayResponse::Located { nodes, is_presence_visible: access.is_approved })
    }

    pub(crate) async fn message_status(
        &self,
        MessageStatusRequest { mailbox, sender, sender_fingerprint, fingerprint, cancel }: MessageStatusRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.require_slot_leader(mailbox.slot())?;
        let result = shard.read(|rows| {
            let access = queries::sender_access(rows, &mailbox, sender_fingerprint)?;
            Ok((queries::find_by_id(rows, &mailbox, fingerprint)?, access.is_accepted))
        });
        let (found, is_accepted) = result.map_err(storage_error)?;
        let pending = found.into_iter().find(|found| found.sender == sender);
        if !is_accepted {
            // A blocked sender sees its earlier messages as queued, and learns nothing more about
            // their delivery.
            let is_known = pending.is_some()
                || shard.removal_reason(fingerprint, sender_fingerprint).is_some();
            return Ok(RelayResponse::MessageStatus(is_known.then_some(MessageStatus::Queued)));
        }
        if let Some(pending) = pending {
            let position = (pending.priority, pending.seq);
            if pending.is_retained || self.is_delivered(&mailbox, position, deadline).await {
                return Ok(RelayResponse::MessageStatus(Some(MessageStatus::Delivered)));
            }
            if !cancel {
                return Ok(RelayResponse::MessageStatus(Some(MessageStatus::Queued)));
            }
            let command = Command::Cancel { mailbox, position };
            if self.propose_to(&shard, command, deadline).await? == Outcome::Cancelled(true) {
                return Ok(RelayResponse::MessageStatus(Some(MessageStatus::Cancelled)));
            }
        }
        Ok(RelayResponse::MessageStatus(shard.removal_reason(fingerprint, sender_fingerprint).map(
            |reason| match reason {
                RemovalReason::Acknowledged => MessageStatus::Acknowledged,
                RemovalReason::Expired => MessageStatus::Expired,
                RemovalReason::Cancelled => MessageStatus::Cancelled,
            },
        )))
    }

    /// Returns `true` if the message was delivered to a client but not yet acknowledged.
    async fn is_delivered(
        &self,
        mailbox: &MailboxKey,
        position: MessagePosition,
        deadline: Instant,
    ) -> bool {
        // A mailbox that is not in the registry has no readers.
        let Some(handle) = self.mailboxes.get(mailbox) else { return false };
        let (reply, reply_rx) = oneshot::channel();
        if handle.try_send(MailboxEvent::IsDelivered { position, reply }).is_err() {
            return false;
        }
        matches!(tokio::time::timeout_at(deadline, reply_rx).await, Ok(Ok(true)))
    }
}
