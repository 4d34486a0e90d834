//! Leader side of a sender's queries: quota checks, message status and the recipient's location.

use std::sync::Arc;

use heliograph_cluster_api::MessageStatus;
use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::{
    granted_leases::GrantedLeases,
    led_shards::{LedShards, propose_to, storage_error},
    mailboxes::Mailboxes,
};
use crate::{
    machine::{Command, CommandOutcome, QuotaQuery, RemovalReason, queries},
    mailbox::event::MailboxEvent,
    model::MailboxKey,
    relay::wire::{LeaderError, MessagePosition, MessageStatusRequest, RelayResponse},
};

/// Handles the requests that a sender makes about a recipient or a message.
pub(super) struct SenderQueryHandler {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    mailboxes: Arc<Mailboxes>,
}

impl SenderQueryHandler {
    pub(super) fn new(
        shards: &Arc<LedShards>,
        leases: &Arc<Mutex<GrantedLeases>>,
        mailboxes: &Arc<Mailboxes>,
    ) -> Self {
        Self {
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            mailboxes: Arc::clone(mailboxes),
        }
    }

    pub(super) fn check_quota(&self, check: &QuotaQuery) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.shards.require_slot_leader(check.mailbox.slot())?;
        let topology = self.shards.topology().ok_or(LeaderError::NotReady)?;
        let limits = &topology.settings.shard_config;
        let result = shard.read(|rows| check.evaluate(rows, limits)).map_err(storage_error)?;
        Ok(result.map_or_else(RelayResponse::Done, RelayResponse::QuotaAvailable))
    }

    pub(super) fn locate_for(
        &self,
        mailbox: &MailboxKey,
        sender: u64,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.shards.require_slot_leader(mailbox.slot())?;
        let access = shard.read(|rows| queries::sender_access(rows, mailbox, sender));
        let access = access.map_err(storage_error)?;
        let nodes = match access.is_accepted {
            true => self.leases.lock().subscribed_nodes(mailbox).into_iter().collect(),
            false => Vec::new(),
        };
        Ok(RelayResponse::Located { nodes, is_presence_visible: access.is_approved })
    }

    pub(super) async fn message_status(
        &self,
        request: MessageStatusRequest,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let MessageStatusRequest { mailbox, sender, sender_fingerprint, fingerprint, cancel } =
            request;
        let (shard, _) = self.shards.require_slot_leader(mailbox.slot())?;
        let result = shard.read(|rows| {
            let access = queries::sender_access(rows, &mailbox, sender_fingerprint)?;
            Ok((queries::find_by_id(rows, &mailbox, fingerprint)?, access.is_accepted))
        });
        let (found, is_accepted) = result.map_err(storage_error)?;
        let pending = found.into_iter().find(|found| found.sender == sender);
        if !is_accepted {
            // The recipient does not accept messages from this sender, so the sender must learn
            // nothing about delivery. Report the message as queued, whatever its real status is.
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
            let command =
                Command::Cancel { mailbox, position, sender, message_id: pending.message_id };
            if propose_to(&shard, command, deadline).await? == CommandOutcome::Cancelled(true) {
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
        // If the mailbox is not in the actor registry, no client is reading it, so the message does
        // not count as delivered.
        let Some(handle) = self.mailboxes.registry.get(mailbox) else { return false };
        let (reply, reply_rx) = oneshot::channel();
        if handle.try_send(MailboxEvent::IsDelivered { position, reply }).is_err() {
            return false;
        }
        matches!(tokio::time::timeout_at(deadline, reply_rx).await, Ok(Ok(true)))
    }
}
