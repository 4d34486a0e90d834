//! A mailbox's accept policy and contacts, which decide who may send to it.

use heliograph_cluster_api::{AcceptPolicy, ContactState};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};

use super::cache::MailboxCache;
use crate::{
    machine::{
        CommandOutcome, ContactsChange, UpdateContacts,
        rows::{self, layout, senders::SendersRow},
    },
    model::MailboxKey,
};

/// Maximum number of approved or blocked senders per mailbox. 10,000 is more contacts than a user
/// needs.
const MAX_CONTACTS: u32 = 10_000;
/// Number of contacts from which sending no longer approves the recipient. A gateway can send in a
/// phone's name, and must leave room for the phone's own approvals and blocks.
const MAX_AUTOMATIC_CONTACTS: u32 = 9_000;

/// Reads whether a mailbox has approved or blocked the sender with the given fingerprint.
pub(crate) fn read_contact(
    source: &dyn RowsRead,
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<Option<ContactState>, storage::Error> {
    rows::read(source, &layout::contact(mailbox, sender))
}

/// The access that a mailbox's contact settings grant to a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SenderAccess {
    /// Whether the mailbox accepts messages and calls from the sender.
    pub is_accepted: bool,
    /// Whether the mailbox's owner has approved the sender.
    pub is_approved: bool,
}

/// Evaluates a mailbox's contact settings for the sender with the given fingerprint.
pub(crate) fn sender_access(
    source: &dyn RowsRead,
    mailbox: &MailboxKey,
    senders: Option<&SendersRow>,
    sender: u64,
) -> Result<SenderAccess, storage::Error> {
    let Some(senders) = senders else {
        return Ok(SenderAccess { is_accepted: true, is_approved: false });
    };
    let contact = match senders.contact_count {
        _ if sender == senders.own_fingerprint => Some(ContactState::Approved),
        0 => None,
        _ => read_contact(source, mailbox, sender)?,
    };
    let is_accepted = match contact {
        Some(state) => state == ContactState::Approved,
        None => senders.accept_policy == AcceptPolicy::Everyone,
    };
    Ok(SenderAccess { is_accepted, is_approved: contact == Some(ContactState::Approved) })
}

/// Applies a change to a mailbox's contact settings.
pub(crate) fn change(
    target: &mut dyn RowsWrite,
    mailboxes: &mut MailboxCache,
    UpdateContacts { mailbox, change, key_id }: &UpdateContacts,
) -> Result<CommandOutcome, storage::Error> {
    if let Some(key_id) = key_id
        && !rows::read_device(target, mailbox)?
            .is_some_and(|device| device.key_ids.contains(key_id))
    {
        return Ok(CommandOutcome::DeviceTaken);
    }
    let senders = mailboxes.get_mut(target, mailbox)?.row.senders.get_or_insert_default();
    let (sender, state) = match *change {
        ContactsChange::SetPolicy(accept_policy, own_fingerprint) => {
            (senders.accept_policy, senders.own_fingerprint) = (accept_policy, own_fingerprint);
            return Ok(CommandOutcome::ContactsChanged);
        }
        ContactsChange::SetPushEnabled(push_enabled) => {
            senders.push_enabled = push_enabled;
            return Ok(CommandOutcome::ContactsChanged);
        }
        ContactsChange::Set(sender, state) => (sender, state),
        ContactsChange::AutoApprove(_) if senders.accept_policy == AcceptPolicy::Everyone => {
            return Ok(CommandOutcome::ContactsChanged);
        }
        ContactsChange::AutoApprove(sender) => (sender, Some(ContactState::Approved)),
    };
    let is_automatic = matches!(change, ContactsChange::AutoApprove(_));
    let previous = read_contact(target, mailbox, sender)?;
    if previous == state || previous.is_some() && is_automatic {
        return Ok(CommandOutcome::ContactsChanged);
    }
    let key = layout::contact(mailbox, sender);
    let Some(state) = state else {
        senders.contact_count -= 1;
        target.delete(&key);
        return Ok(CommandOutcome::ContactsChanged);
    };
    if previous.is_none() {
        if senders.contact_count >= if is_automatic { MAX_AUTOMATIC_CONTACTS } else { MAX_CONTACTS }
        {
            return Ok(CommandOutcome::TooManyContacts);
        }
        senders.contact_count += 1;
    }
    target.put(&key, rows::encode(&state, 16));
    Ok(CommandOutcome::ContactsChanged)
}

/// Resets a mailbox's accept policy, contacts and push notification setting when its device id gets
/// a new owner.
///
/// The new owner's client may be unable to change these settings. Without the reset, it would
/// receive messages only from the senders that the previous owner allowed.
pub(crate) fn clear_contacts(
    target: &mut dyn RowsWrite,
    mailboxes: &mut MailboxCache,
    mailbox: &MailboxKey,
) -> Result<(), storage::Error> {
    let Some(senders) = &mut mailboxes.get_mut(target, mailbox)?.row.senders else { return Ok(()) };
    (senders.accept_policy, senders.own_fingerprint) = (AcceptPolicy::default(), 0);
    senders.push_enabled = false;
    let contact_count = std::mem::take(&mut senders.contact_count);
    let end = [&layout::contact(mailbox, u64::MAX)[..], &[0]].concat();
    for (key, _) in target.scan(&layout::contact(mailbox, 0), &end, contact_count as usize)? {
        target.delete(&key);
    }
    Ok(())
}

rows::stored_rows!(contact: ContactState);

#[cfg(test)]
mod tests {
    use heliograph_storage::MemoryRows;

    use super::*;

    const MAILBOX: MailboxKey = MailboxKey([7; 16]);

    struct TestMailbox {
        rows: MemoryRows,
        mailboxes: MailboxCache,
    }

    impl TestMailbox {
        fn change(&mut self, change: ContactsChange) -> CommandOutcome {
            let update = UpdateContacts { mailbox: MAILBOX, change, key_id: None };
            super::change(&mut self.rows, &mut self.mailboxes, &update).unwrap()
        }

        /// Returns `true` if the mailbox accepts messages from the sender.
        fn accepts_sender(&mut self, sender: u64) -> bool {
            let senders = self.mailboxes.get_mut(&self.rows, &MAILBOX).unwrap().row.senders.clone();
            sender_access(&self.rows, &MAILBOX, senders.as_deref(), sender).unwrap().is_accepted
        }
    }

    #[test]
    fn accept_policy_and_contacts_decide_sender_access() {
        let mut mailbox =
            TestMailbox { rows: MemoryRows::default(), mailboxes: MailboxCache::default() };
        assert!(mailbox.accepts_sender(1));
        mailbox.change(ContactsChange::Set(1, Some(ContactState::Blocked)));
        assert!(!mailbox.accepts_sender(1) && mailbox.accepts_sender(2));
        mailbox.change(ContactsChange::SetPolicy(AcceptPolicy::Contacted, 9));
        assert!(
            !mailbox.accepts_sender(2) && mailbox.accepts_sender(9),
            "a device should always be able to send to itself"
        );
        mailbox.change(ContactsChange::AutoApprove(2));
        mailbox.change(ContactsChange::AutoApprove(1));
        assert!(
            mailbox.accepts_sender(2) && !mailbox.accepts_sender(1),
            "auto-approval should not unblock a sender"
        );
        mailbox.change(ContactsChange::Set(2, None));
        mailbox.change(ContactsChange::Set(3, None));
        assert!(!mailbox.accepts_sender(2));
        mailbox.change(ContactsChange::SetPolicy(AcceptPolicy::Everyone, 9));
        assert!(mailbox.accepts_sender(2) && !mailbox.accepts_sender(1));
        mailbox.change(ContactsChange::Set(1, None));
        assert!(mailbox.accepts_sender(1) && mailbox.rows.is_empty());
    }

    #[test]
    fn contacts_over_limit_are_rejected() {
        let mut mailbox =
            TestMailbox { rows: MemoryRows::default(), mailboxes: MailboxCache::default() };
        assert_eq!(mailbox.change(ContactsChange::AutoApprove(1)), CommandOutcome::ContactsChanged);
        assert!(
            mailbox.rows.is_empty(),
            "automatic approval should store no contact if the mailbox accepts everyone"
        );
        mailbox.change(ContactsChange::SetPolicy(AcceptPolicy::Contacted, 9));
        for sender in 0..u64::from(MAX_AUTOMATIC_CONTACTS) {
            assert_eq!(
                mailbox.change(ContactsChange::AutoApprove(sender)),
                CommandOutcome::ContactsChanged
            );
        }
        assert_eq!(
            mailbox.change(ContactsChange::AutoApprove(1 << 40)),
            CommandOutcome::TooManyContacts
        );
        let mut block = |sender: u32| {
            mailbox.change(ContactsChange::Set(sender.into(), Some(ContactState::Blocked)))
        };
        for sender in MAX_AUTOMATIC_CONTACTS..MAX_CONTACTS {
            assert_eq!(block(sender), CommandOutcome::ContactsChanged);
        }
        assert_eq!(block(MAX_CONTACTS), CommandOutcome::TooManyContacts);
        assert_eq!(mailbox.change(ContactsChange::AutoApprove(7)), CommandOutcome::ContactsChanged);
        let blocked = ContactsChange::Set(7, Some(ContactState::Blocked));
        assert_eq!(
            mailbox.change(blocked),
            CommandOutcome::ContactsChanged,
            "an existing contact should be changeable even when the contact list is full"
        );
    }
}
