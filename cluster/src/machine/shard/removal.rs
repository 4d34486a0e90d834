//! How messages leave their mailboxes: acknowledged, expired or cancelled.

use std::collections::BTreeMap;

use heliograph_storage::{self as storage, BlobId, RowsWrite};

use super::ShardMachine;
use crate::machine::{
    Effect, Holder, Outcome, Receipt, Removal,
    entities::{self, Parcel},
    layout,
    rows::{self},
    senders::{self},
    target::Target,
};
use crate::model::{MailboxKey, Priority};

impl ShardMachine {
    pub(super) fn acknowledge<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        items: &[(Priority, u64)],
    ) -> Result<Outcome, storage::Error> {
        let mut removed = Vec::with_capacity(items.len());
        for &place in items {
            if self.remove(target, mailbox, place, Removal::Acknowledged)?.is_some() {
                removed.push(place);
            }
            target.mailboxes.forget_gaps(target.rows, mailbox, place)?;
        }
        let count = u32::try_from(removed.len()).unwrap_or(u32::MAX);
        if count > 0 {
            let reason = Removal::Acknowledged;
            target.tell(|| Effect::Removed { mailbox: *mailbox, items: removed, reason });
        }
        Ok(Outcome::Acknowledged { count })
    }

    pub(super) fn expire<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        limit: u32,
    ) -> Result<Outcome, storage::Error> {
        target.mailboxes.write_fresh(target.rows);
        let end = layout::expiry_from(self.time_ms.saturating_add(1));
        let asked = limit as usize + 1;
        let due = target.rows.scan(&layout::expiry_from(0), &end, asked)?;
        let mut expired: BTreeMap<MailboxKey, Vec<(Priority, u64)>> = BTreeMap::new();
        for (key, _) in due.iter().take(limit as usize) {
            let (_, mailbox, priority, seq) =
                layout::expiry_entry(key).ok_or(rows::damage("expiry key"))?;
            let place = (priority, seq);
            let reason = self.remove(target, &mailbox, place, Removal::Expired)?;
            let reason = reason.ok_or(rows::damage("expiry entry without a message"))?;
            if reason == Removal::Acknowledged {
                target.tell(|| Effect::Removed { mailbox, items: vec![place], reason });
                continue;
            }
            let left = (place, Removal::Expired);
            target.mailboxes.add_gap(target.rows, &mailbox, left, self.limits.gaps_max)?;
            expired.entry(mailbox).or_default().push(place);
        }
        let count = u32::try_from(due.len().min(limit as usize)).unwrap_or(u32::MAX);
        let reason = Removal::Expired;
        for (mailbox, items) in expired {
            target.tell(|| Effect::Removed { mailbox, items, reason });
        }
        let rung = entities::ring(target.rows, self.time_ms, limit as usize)?;
        if rung.is_posted {
            target.tell(|| Effect::Posted);
        }
        Ok(Outcome::Expired { count, more: due.len() == asked || rung.more })
    }

    pub(super) fn cancel<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        place: (Priority, u64),
    ) -> Result<Outcome, storage::Error> {
        let reason = Removal::Cancelled;
        if self.remove(target, mailbox, place, reason)?.is_none() {
            return Ok(Outcome::Cancelled(false));
        }
        target.mailboxes.add_gap(target.rows, mailbox, (place, reason), self.limits.gaps_max)?;
        target.tell(|| Effect::Removed { mailbox: *mailbox, items: vec![place], reason });
        Ok(Outcome::Cancelled(true))
    }

    /// Tells the sender of a message that left what became of it, if it wanted to know.
    fn give_receipt<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        place: (Priority, u64),
        reason: Removal,
    ) -> Result<(), storage::Error> {
        let row = &mut target.mailboxes.get(target.rows, mailbox)?.row;
        let Some(senders) = row.senders.as_mut().filter(|senders| senders.receipts > 0) else {
            return Ok(());
        };
        let Some(value) = target.rows.take(&layout::receipt(mailbox, place))? else {
            return Ok(());
        };
        senders.receipts -= 1;
        let (asker, Receipt { to, mut letter, expired }) = rows::decode(&value)?;
        if !senders::welcome(target.rows, mailbox, Some(senders), asker)?.is_accepted {
            // Who is blocked by now learns nothing any more.
            return Ok(());
        }
        match reason {
            Removal::Acknowledged => {}
            Removal::Expired => letter.content = expired,
            Removal::Cancelled => return Ok(()),
        }
        let posted = entities::post(target.rows, to, &Parcel::Mailbox(letter))?;
        self.take_mail(target, &posted.mail)?;
        if posted.is_posted {
            target.tell(|| Effect::Posted);
        }
        Ok(())
    }

    /// Removes a pending or retained message. Returns the reason that was recorded, or `None` if
    /// there is no such message.
    ///
    /// A retained message that expires counts as acknowledged: its Pong has become final.
    pub(super) fn remove<R: RowsWrite + ?Sized>(
        &mut self,
        target: &mut Target<'_, R>,
        mailbox: &MailboxKey,
        place: (Priority, u64),
        reason: Removal,
    ) -> Result<Option<Removal>, storage::Error> {
        let (taken, reason) = match target.mailboxes.take(target.rows, mailbox, place)? {
            Some(taken) => (taken, reason),
            None => match self.take_retained(target, mailbox, place)? {
                Some(taken) if reason == Removal::Expired => (taken, Removal::Acknowledged),
                Some(taken) => (taken, reason),
                None => return Ok(None),
            },
        };
        if let Some(blob) = &taken.blob {
            let released = (BlobId(blob.id), blob.pieces());
            let holder = Holder::Message(*mailbox, place.0, place.1);
            self.blobs.release(target.rows, self.time_ms, released, &holder)?;
        }
        if let Some(share) = taken.share {
            self.tallies.remove(target.rows, share)?;
        }
        self.dedup.settle((taken.fingerprint, taken.location), place, reason.into());
        self.give_receipt(target, mailbox, place, reason)?;
        Ok(Some(reason))
    }
}
