//! What a leader knows of those who write to its mailboxes: who gets through, and what became of what they sent.

use heliograph_contracts::{Accepts, Fate, Feature};
use tokio::{sync::oneshot, time::Instant};

use super::{
    service::{Service, unreadable},
    service_grants::{News, outlive_former},
    wire::{Failure, FateRequest, Place, RelayAnswer, SenderRecord, SubscribeResult},
};
use crate::{
    ShardHandle,
    actors::mailbox_handle::MailboxEvent,
    machine::{Command, Contacts, ContactsChange, Deposit, Outcome, Removal, queries},
    model::MailboxKey,
};

impl Service {
    /// Whether all nodes know that senders are told apart.
    fn knows_senders(&self) -> bool {
        let topology = self.parts.topology.borrow();
        topology.as_ref().is_some_and(|topology| topology.has(Feature::Senders))
    }

    /// What counts of a device when it sends.
    pub(super) fn sender_record(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<Option<SenderRecord>, Failure> {
        if !self.knows_senders() {
            return Ok(None);
        }
        let read = shard
            .read(|rows| Ok((queries::device(rows, mailbox)?, queries::accepts(rows, mailbox)?)));
        let (device, accepts) = read.map_err(unreadable)?;
        let registered_ms = device.map_or(0, |device| shard.calendar().date(device.registered_ms));
        Ok(Some(SenderRecord { registered_ms, notes_contacts: accepts == Accepts::Known }))
    }

    /// What a connection is told that is subscribed.
    pub(super) fn subscribed(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<SubscribeResult, Failure> {
        // Only where all nodes know it is there anything but `Everybody`.
        let accepts = shard.read(|rows| queries::accepts(rows, mailbox)).map_err(unreadable)?;
        Ok(match accepts {
            Accepts::Known => SubscribeResult::SubscribedNoting,
            _ => SubscribeResult::Subscribed,
        })
    }

    pub(super) async fn change_contacts(
        &self,
        contacts: Contacts,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let Contacts { mailbox, change, .. } = contacts;
        let (shard, fence) = self.acting_for(mailbox.slot())?;
        let since = self.enter(fence);
        let outcome =
            self.propose_in(&shard, Command::Contacts(Box::new(contacts)), deadline).await?;
        let is_policy = matches!(change, ContactsChange::Accept(..));
        if outcome != Outcome::ContactsChanged
            || !is_policy && !matches!(change, ContactsChange::Set(_, None))
        {
            return Ok(RelayAnswer::Done(outcome));
        }
        if is_policy && let Some(handle) = self.mailboxes.find(&mailbox) {
            // Its connections subscribe again, and learn whether they are to note whom they write to.
            self.end_mailbox(&handle);
        }
        self.tell_holders(mailbox, News::Changed, deadline).await?;
        outlive_former(since, deadline).await?;
        Ok(RelayAnswer::Done(outcome))
    }

    pub(super) fn contact(&self, mailbox: &MailboxKey, of: u64) -> Result<RelayAnswer, Failure> {
        let (shard, _) = self.acting_for(mailbox.slot())?;
        let (accepts, said) =
            shard.read(|rows| queries::contact(rows, mailbox, of)).map_err(unreadable)?;
        Ok(RelayAnswer::Contact(accepts, said))
    }

    pub(super) fn deposit(&self, deposit: &Deposit) -> Result<RelayAnswer, Failure> {
        let (shard, _) = self.acting_for(deposit.mailbox.slot())?;
        let topology = self.parts.topology.borrow().clone().ok_or(Failure::NotActing)?;
        let limits = &topology.settings.limits;
        let has_shares = topology.has(Feature::UnregisteredShares);
        let judged =
            shard.read(|rows| deposit.judge(rows, limits, has_shares)).map_err(unreadable)?;
        Ok(judged.map_or_else(RelayAnswer::Done, RelayAnswer::MayKeep))
    }

    pub(super) fn locate_for(
        &self,
        mailbox: &MailboxKey,
        sender: u64,
    ) -> Result<RelayAnswer, Failure> {
        let (shard, _) = self.acting_for(mailbox.slot())?;
        let welcome = shard.read(|rows| queries::welcome(rows, mailbox, sender));
        let welcome = welcome.map_err(unreadable)?;
        let nodes = match welcome.is_accepted {
            true => self.leases.lock().nodes_of(mailbox).into_iter().collect(),
            false => Vec::new(),
        };
        Ok(RelayAnswer::Located { nodes, is_told: welcome.is_approved })
    }

    pub(super) async fn fate(
        &self,
        FateRequest { mailbox, sender, sender_fingerprint, fingerprint, cancels }: FateRequest,
        deadline: Instant,
    ) -> Result<RelayAnswer, Failure> {
        let (shard, _) = self.acting_for(mailbox.slot())?;
        let read = shard.read(|rows| {
            let welcome = queries::welcome(rows, &mailbox, sender_fingerprint)?;
            Ok((queries::find_by_id(rows, &mailbox, fingerprint)?, welcome.is_accepted))
        });
        let (found, is_accepted) = read.map_err(unreadable)?;
        let waiting = found.into_iter().find(|found| found.sender == sender);
        if !is_accepted {
            // Who is blocked learns no more of what it sent before.
            let is_known =
                waiting.is_some() || shard.left(fingerprint, sender_fingerprint).is_some();
            return Ok(RelayAnswer::Fate(is_known.then_some(Fate::Queued)));
        }
        if let Some(waiting) = waiting {
            let place = (waiting.priority, waiting.seq);
            if waiting.is_retained || self.is_delivered(&mailbox, place, deadline).await {
                return Ok(RelayAnswer::Fate(Some(Fate::Delivered)));
            }
            if !cancels {
                return Ok(RelayAnswer::Fate(Some(Fate::Queued)));
            }
            let command = Command::Cancel { mailbox, place };
            if self.propose_in(&shard, command, deadline).await? == Outcome::Cancelled(true) {
                return Ok(RelayAnswer::Fate(Some(Fate::Cancelled)));
            }
        }
        Ok(RelayAnswer::Fate(shard.left(fingerprint, sender_fingerprint).map(
            |reason| match reason {
                Removal::Acknowledged => Fate::Acknowledged,
                Removal::Expired => Fate::Expired,
                Removal::Cancelled => Fate::Cancelled,
            },
        )))
    }

    /// Whether a message was written to somebody who has not acknowledged it.
    async fn is_delivered(&self, mailbox: &MailboxKey, place: Place, deadline: Instant) -> bool {
        // Without an actor nobody reads.
        let Some(handle) = self.mailboxes.find(mailbox) else { return false };
        let (answer, answered) = oneshot::channel();
        if handle.push(MailboxEvent::IsDelivered { place, answer }).is_err() {
            return false;
        }
        matches!(tokio::time::timeout_at(deadline, answered).await, Ok(Ok(true)))
    }
}
