//! Who may write to a mailbox, and how much of it each of them may fill.

use heliograph_contracts::{Accepts, ContactState};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::{
    Contacts, ContactsChange, Origin, Outcome, Shares, devices, layout, mailboxes::Mailboxes, rows,
};
use crate::model::MailboxKey;

/// Devices that a mailbox says something of: more than anybody knows.
const CONTACTS_MAX: u32 = 10_000;
/// Senders whose messages may wait at a time: a share takes 25 bytes at most, and all are in the mailbox's row, which
/// has 64 KiB.
const SENDERS_MAX: usize = 2_000;
/// Further ones whom the device approved.
const APPROVED_MAX: usize = 100;

/// What a mailbox's row says of those who write to it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct SendersRow {
    pub(super) accepts: Accepts,
    /// The fingerprint of the mailbox's own device; 0 until it says from whom it takes messages.
    own: u64,
    /// How many rows of contacts there are.
    contacts: u32,
    /// Whose messages wait, by [`hash`].
    shares: Vec<ShareRow>,
    /// Whether the mailbox's device wants to be woken when something waits.
    pub(super) wakes: bool,
    /// Messages that wait whose senders want to know what becomes of them.
    pub(super) receipts: u32,
    /// Whether the device may have linked ones, which get copies: its own row says so.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) has_links: bool,
}

/// What waits of one sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct ShareRow {
    sender: u64,
    messages: u32,
    bytes: u64,
    /// Whether it was a newcomer when one of them came.
    is_newcomer: bool,
}

/// What a message was of its sender's share.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Share {
    pub(super) sender: u64,
    pub(super) bytes: u64,
    pub(super) is_newcomer: bool,
}

/// What a sender's share is found by: the first bytes of the BLAKE3 of its id. Rows of messages hold the id itself.
pub fn hash(sender: &str) -> u64 {
    let mut first = [0; 8];
    first.copy_from_slice(&blake3::hash(sender.as_bytes()).as_bytes()[..8]);
    u64::from_le_bytes(first)
}

impl SendersRow {
    /// Whether it says nothing.
    pub(super) fn is_silent(&self) -> bool {
        *self == Self::default()
    }

    /// Whether a further message of so many bytes is within its sender's share of what the mailbox holds, and within
    /// that of all newcomers where it is one. Where none waits one always is, unless too many others have some.
    pub(super) fn has_room(
        &self,
        (sender, origin, bytes): (u64, Origin, u64),
        is_approved: bool,
        (messages_max, bytes_max): (u32, u64),
        shares: Shares,
    ) -> bool {
        let fits = |(messages, waiting): (u32, u64), share: u8| {
            share >= 100
                || messages == 0
                || u64::from(messages) < u64::from(messages_max) * u64::from(share) / 100
                    && waiting + bytes <= bytes_max / 100 * u64::from(share)
        };
        let is_newcomer = origin == Origin::Newcomer;
        let reserved = if is_approved { APPROVED_MAX } else { 0 };
        let own = match self.find(sender) {
            Ok(at) => (self.shares[at].messages, self.shares[at].bytes),
            Err(_) if self.shares.len() >= SENDERS_MAX + reserved => return false,
            Err(_) if is_newcomer && self.newcomers().count() >= SENDERS_MAX / 2 => return false,
            Err(_) => (0, 0),
        };
        fits(own, shares.sender) && (!is_newcomer || fits(self.of_newcomers(), shares.newcomers))
    }

    fn newcomers(&self) -> impl Iterator<Item = &ShareRow> {
        self.shares.iter().filter(|share| share.is_newcomer)
    }

    /// Whether messages of a sender wait.
    pub(super) fn has_messages_of(&self, sender: u64) -> bool {
        self.find(sender).is_ok()
    }

    fn of_newcomers(&self) -> (u32, u64) {
        self.newcomers().fold((0, 0), |(messages, bytes), share| {
            (messages + share.messages, bytes + share.bytes)
        })
    }

    /// A message came. Answers whether its sender passes for a newcomer.
    pub(super) fn add(&mut self, sender: u64, origin: Origin, bytes: u64) -> bool {
        let is_newcomer = origin == Origin::Newcomer;
        let at = self.find(sender).unwrap_or_else(|at| {
            let none = ShareRow { sender, messages: 0, bytes: 0, is_newcomer };
            self.shares.insert(at, none);
            at
        });
        let share = &mut self.shares[at];
        share.messages += 1;
        share.bytes += bytes;
        share.is_newcomer |= is_newcomer;
        share.is_newcomer
    }

    /// A message left. One that was not counted takes from those that were, and no more than there is. Answers what it
    /// took, if anything.
    pub(super) fn remove(&mut self, sender: u64, bytes: u64) -> Option<Share> {
        let at = self.find(sender).ok()?;
        let share = &mut self.shares[at];
        let (before, is_newcomer) = (share.bytes, share.is_newcomer);
        share.messages -= 1;
        share.bytes = share.bytes.saturating_sub(bytes);
        if share.messages == 0 {
            self.shares.remove(at);
            return Some(Share { sender, bytes: before, is_newcomer });
        }
        Some(Share { sender, bytes: before - share.bytes, is_newcomer })
    }

    fn find(&self, sender: u64) -> Result<usize, usize> {
        self.shares.binary_search_by_key(&sender, |share| share.sender)
    }
}

/// What a mailbox says of a sender, by its fingerprint.
pub(super) fn said(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<Option<ContactState>, storage::Error> {
    source.get(&layout::contact(mailbox, sender))?.map(|value| rows::decode(&value)).transpose()
}

/// Whether a mailbox's device has blocked a sender, by its fingerprint.
pub(super) fn blocks(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<bool, storage::Error> {
    Ok(said(source, mailbox, sender)? == Some(ContactState::Blocked))
}

/// How a mailbox receives a sender.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Welcome {
    /// Whether its messages and calls come through.
    pub is_accepted: bool,
    /// Whether it was approved.
    pub is_approved: bool,
}

/// See [`Welcome`]; `sender` is its fingerprint.
pub(super) fn welcome(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    senders: Option<&SendersRow>,
    sender: u64,
) -> Result<Welcome, storage::Error> {
    let Some(senders) = senders else {
        return Ok(Welcome { is_accepted: true, is_approved: false });
    };
    let said = match senders.contacts {
        _ if sender == senders.own => Some(ContactState::Approved),
        0 => None,
        _ => said(source, mailbox, sender)?,
    };
    let is_accepted = match said {
        Some(state) => state == ContactState::Approved,
        None => senders.accepts == Accepts::Everybody,
    };
    Ok(Welcome { is_accepted, is_approved: said == Some(ContactState::Approved) })
}

/// See `Command::Contacts`.
pub(super) fn change(
    target: &mut (impl RowsWrite + ?Sized),
    mailboxes: &mut Mailboxes,
    Contacts { mailbox, change, key_id }: &Contacts,
) -> Result<Outcome, storage::Error> {
    if let Some(key_id) = key_id
        && !devices::read(target, mailbox)?.is_some_and(|device| device.key_ids.contains(key_id))
    {
        return Ok(Outcome::DeviceTaken);
    }
    let senders = mailboxes.get(target, mailbox)?.row.senders.get_or_insert_default();
    let (sender, state) = match *change {
        ContactsChange::Accept(accepts, own) => {
            (senders.accepts, senders.own) = (accepts, own);
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::Wake(wakes) => {
            senders.wakes = wakes;
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::Set(sender, state) => (sender, state),
        ContactsChange::Note(_) if senders.accepts == Accepts::Everybody => {
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::Note(sender) => (sender, Some(ContactState::Approved)),
    };
    let before = said(target, mailbox, sender)?;
    if before == state || before.is_some() && matches!(change, ContactsChange::Note(_)) {
        return Ok(Outcome::ContactsChanged);
    }
    let key = layout::contact(mailbox, sender);
    let Some(state) = state else {
        senders.contacts -= 1;
        target.delete(&key);
        return Ok(Outcome::ContactsChanged);
    };
    if before.is_none() {
        if senders.contacts >= CONTACTS_MAX {
            return Ok(Outcome::ContactsFull);
        }
        senders.contacts += 1;
    }
    target.put(&key, rows::encode(&state, 16));
    Ok(Outcome::ContactsChanged)
}

/// Forgets whom a mailbox takes messages from, and that its device is woken: somebody else has the id now, who may not know
/// that such things can be said, and would get nothing but what the one before allowed.
pub(super) fn clear(
    target: &mut (impl RowsWrite + ?Sized),
    mailboxes: &mut Mailboxes,
    mailbox: &MailboxKey,
) -> Result<(), storage::Error> {
    let Some(senders) = &mut mailboxes.get(target, mailbox)?.row.senders else { return Ok(()) };
    (senders.accepts, senders.own) = (Accepts::default(), 0);
    senders.wakes = false;
    let contacts = std::mem::take(&mut senders.contacts);
    let end = [&layout::contact(mailbox, u64::MAX)[..], &[0]].concat();
    for (key, _) in target.scan(&layout::contact(mailbox, 0), &end, contacts as usize)? {
        target.delete(&key);
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use heliograph_storage::MemoryRows;

    use super::*;

    const MAILBOX: MailboxKey = MailboxKey([7; 16]);

    struct Box {
        rows: MemoryRows,
        mailboxes: Mailboxes,
    }

    impl Box {
        fn change(&mut self, change: ContactsChange) -> Outcome {
            let contacts = Contacts { mailbox: MAILBOX, change, key_id: None };
            super::change(&mut self.rows, &mut self.mailboxes, &contacts).unwrap()
        }

        /// Whether messages of this sender come through.
        fn takes(&mut self, sender: u64) -> bool {
            let senders = self.mailboxes.get(&self.rows, &MAILBOX).unwrap().row.senders.clone();
            welcome(&self.rows, &MAILBOX, senders.as_deref(), sender).unwrap().is_accepted
        }
    }

    #[test]
    fn a_mailbox_takes_messages_from_whom_its_device_says() {
        let mut mailbox = Box { rows: MemoryRows::default(), mailboxes: Mailboxes::default() };
        assert!(mailbox.takes(1));
        mailbox.change(ContactsChange::Set(1, Some(ContactState::Blocked)));
        assert!(!mailbox.takes(1) && mailbox.takes(2));
        mailbox.change(ContactsChange::Accept(Accepts::Known, 9));
        assert!(!mailbox.takes(2) && mailbox.takes(9), "it may write to itself");
        mailbox.change(ContactsChange::Note(2));
        mailbox.change(ContactsChange::Note(1));
        assert!(mailbox.takes(2) && !mailbox.takes(1), "who is blocked stays so");
        mailbox.change(ContactsChange::Set(2, None));
        mailbox.change(ContactsChange::Set(3, None));
        assert!(!mailbox.takes(2));
        mailbox.change(ContactsChange::Accept(Accepts::Everybody, 9));
        assert!(mailbox.takes(2) && !mailbox.takes(1));
        mailbox.change(ContactsChange::Set(1, None));
        assert!(mailbox.takes(1) && mailbox.rows.is_empty());
    }

    #[test]
    fn contacts_are_bounded() {
        let mut mailbox = Box { rows: MemoryRows::default(), mailboxes: Mailboxes::default() };
        assert_eq!(mailbox.change(ContactsChange::Note(1)), Outcome::ContactsChanged);
        assert!(mailbox.rows.is_empty(), "who takes messages from everybody needs no list");
        mailbox.change(ContactsChange::Accept(Accepts::Known, 9));
        for sender in 0..u64::from(CONTACTS_MAX) {
            assert_eq!(mailbox.change(ContactsChange::Note(sender)), Outcome::ContactsChanged);
        }
        assert_eq!(mailbox.change(ContactsChange::Note(1 << 40)), Outcome::ContactsFull);
        assert_eq!(mailbox.change(ContactsChange::Note(7)), Outcome::ContactsChanged);
        let blocked = ContactsChange::Set(7, Some(ContactState::Blocked));
        assert_eq!(mailbox.change(blocked), Outcome::ContactsChanged, "it has its row");
    }

    #[test]
    fn senders_and_newcomers_have_their_shares() {
        let (mut row, max) = (SendersRow::default(), (100, 10_000));
        let has_room = |row: &SendersRow, sender, origin, bytes| {
            row.has_room((sender, origin, bytes), false, max, Shares::default())
        };
        for _ in 0..25 {
            assert!(has_room(&row, 1, Origin::Settled, 10));
            row.add(1, Origin::Settled, 10);
        }
        assert!(!has_room(&row, 1, Origin::Settled, 10), "a quarter of the messages");
        assert!(has_room(&row, 2, Origin::Settled, 9_000), "a first one always fits");
        row.add(2, Origin::Settled, 2_400);
        assert!(!has_room(&row, 2, Origin::Settled, 101), "a quarter of the bytes");
        for sender in 10..60 {
            assert!(has_room(&row, sender, Origin::Newcomer, 1));
            row.add(sender, Origin::Newcomer, 1);
        }
        assert!(!has_room(&row, 99, Origin::Newcomer, 1), "half for all newcomers");
        assert!(has_room(&row, 99, Origin::Settled, 1));
        row.remove(10, 1);
        assert!(has_room(&row, 99, Origin::Newcomer, 1));
        for (sender, messages, bytes) in [(1, 25, 10), (2, 1, 2_400)] {
            (0..messages).for_each(|_| assert!(row.remove(sender, bytes).is_some()));
        }
        (11..60)
            .for_each(|sender| assert_eq!(row.remove(sender, 1).map(|share| share.bytes), Some(1)));
        assert!(row.is_silent());
        assert_eq!(row.remove(3, 1), None);
    }

    #[test]
    fn a_crowd_of_strangers_fits_into_a_row_and_leaves_room_for_others() {
        let (mut row, max) = (SendersRow::default(), (u32::MAX, u64::MAX));
        let mut crowd = |origin, from: u64| {
            let came = (from..).take_while(|sender| {
                let has_room =
                    row.has_room((u64::MAX - sender, origin, 1), false, max, Shares::ALL);
                if has_room {
                    row.add(u64::MAX - sender, origin, u64::MAX / 10_000);
                }
                has_room
            });
            came.count()
        };
        assert_eq!(crowd(Origin::Newcomer, 0), SENDERS_MAX / 2);
        assert_eq!(crowd(Origin::Settled, 1 << 20), SENDERS_MAX / 2);
        assert!(
            row.has_room((u64::MAX, Origin::Newcomer, 1), false, max, Shares::ALL),
            "it is one of them"
        );
        for friend in 1..=APPROVED_MAX as u64 {
            assert!(!row.has_room((friend, Origin::Settled, 1), false, max, Shares::ALL));
            assert!(row.has_room((friend, Origin::Settled, 1), true, max, Shares::ALL));
            row.add(friend, Origin::Settled, u64::MAX / 10_000);
        }
        row.shares.iter_mut().for_each(|share| share.messages = u32::MAX);
        let row = rows::encode(&row, 0);
        assert!(row.len() + 1024 < heliograph_storage::VALUE_BYTES_MAX, "{}", row.len());
    }
}
