//! Leader side of contact lists and device links.

use std::sync::Arc;

use tokio::time::Instant;

use super::{
    key_invalidation::{KeyEvent, KeyHolders},
    lease_grantor::{LeaseGrantor, wait_for_previous_leases},
    led_shards::{LedShards, propose_to, storage_error},
    mailboxes::Mailboxes,
};
use crate::{
    machine::{Command, CommandOutcome, ContactsChange, LinkCommand, UpdateContacts, queries},
    model::MailboxKey,
    relay::wire::{LeaderError, RelayResponse},
};

/// Handles the requests that read or change a device's contacts and links.
pub(super) struct ContactHandler {
    shards: Arc<LedShards>,
    grantor: Arc<LeaseGrantor>,
    mailboxes: Arc<Mailboxes>,
    key_holders: Arc<KeyHolders>,
}

impl ContactHandler {
    pub(super) fn new(
        shards: &Arc<LedShards>,
        grantor: &Arc<LeaseGrantor>,
        mailboxes: &Arc<Mailboxes>,
        key_holders: &Arc<KeyHolders>,
    ) -> Self {
        Self {
            shards: Arc::clone(shards),
            grantor: Arc::clone(grantor),
            mailboxes: Arc::clone(mailboxes),
            key_holders: Arc::clone(key_holders),
        }
    }

    pub(super) async fn change_contacts(
        &self,
        contacts: UpdateContacts,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let UpdateContacts { mailbox, change, .. } = contacts;
        let (shard, fence) = self.shards.require_slot_leader(mailbox.slot())?;
        let leader_since = self.grantor.enter_term(fence);
        let outcome =
            propose_to(&shard, Command::UpdateContacts(Box::new(contacts)), deadline).await?;
        let is_policy_change = matches!(change, ContactsChange::SetPolicy(..));
        if outcome != CommandOutcome::ContactsChanged
            || !is_policy_change && !matches!(change, ContactsChange::Set(_, None))
        {
            return Ok(RelayResponse::Done(outcome));
        }
        if is_policy_change && let Some(handle) = self.mailboxes.registry.get(&mailbox) {
            // The device's accept policy has changed, so make the device's connections resubscribe.
            // The subscribe response tells each connection whether to record message recipients as
            // contacts.
            self.mailboxes.stop_mailbox(&handle);
        }
        self.key_holders.notify_key_holders(mailbox, KeyEvent::Changed, deadline).await?;
        wait_for_previous_leases(leader_since, deadline).await?;
        Ok(RelayResponse::Done(outcome))
    }

    pub(super) fn contact(
        &self,
        mailbox: &MailboxKey,
        contact: u64,
    ) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.shards.require_slot_leader(mailbox.slot())?;
        let (accepts, state) =
            shard.read(|rows| queries::contact(rows, mailbox, contact)).map_err(storage_error)?;
        Ok(RelayResponse::Contact(accepts, state))
    }

    pub(super) async fn propose_link_command(
        &self,
        command: Box<LinkCommand>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.shards.propose(command.mailbox().slot(), Command::Link(command), deadline).await
    }

    pub(super) fn read_links(&self, mailbox: &MailboxKey) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.shards.require_slot_leader(mailbox.slot())?;
        let links = shard.read(|rows| queries::links(rows, mailbox)).map_err(storage_error)?;
        Ok(RelayResponse::Links(links))
    }
}
