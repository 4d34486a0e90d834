//! Per-mailbox sender controls: the accept policy, contacts, and each sender's share of the quota.

use heliograph_cluster_api::{AcceptPolicy, ContactState};
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use super::cache::MailboxCache;
use crate::{
    machine::{
        ContactsChange, MessageOrigin, Outcome, SenderShares, UpdateContacts, devices,
        rows::{self, layout},
    },
    model::MailboxKey,
};

/// Maximum number of approved or blocked senders per mailbox. 10,000 is more contacts than a user
/// needs.
const MAX_CONTACTS: u32 = 10_000;
/// Maximum number of senders with pending messages in one mailbox. Each sender takes up to 25 bytes
/// in the mailbox's row, which is limited to 64 KiB.
const MAX_SENDERS: usize = 2_000;
/// Number of additional sender entries reserved for approved senders.
const APPROVED_SENDER_RESERVE: usize = 100;

/// The part of a mailbox's row that holds contact settings and per-sender usage.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SendersRow {
    pub(crate) accept_policy: AcceptPolicy,
    /// The fingerprint of the mailbox's own device, or 0 until the device sets an accept policy.
    own_fingerprint: u64,
    /// Number of contact rows that belong to the mailbox.
    contact_count: u32,
    /// Usage of each sender with pending messages, sorted by the sender's [`hash`].
    usage: Vec<SenderUsageRow>,
    /// Whether the device has enabled push notifications for pending messages.
    pub(crate) push_enabled: bool,
    /// Number of pending messages whose senders requested a receipt.
    pub(crate) pending_receipts: u32,
    /// Whether the device may have links. This is only a hint, and the device's row is
    /// authoritative.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(crate) has_links: bool,
}

/// The number and size of one sender's pending messages in a mailbox.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct SenderUsageRow {
    sender: u64,
    messages: u32,
    bytes: u64,
    /// Whether the sender was a new device when any of its pending messages arrived.
    is_new_device: bool,
}

/// The usage that one message adds to its sender's quota.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct SenderCharge {
    pub(crate) sender: u64,
    pub(crate) bytes: u64,
    pub(crate) is_new_device: bool,
}

/// Returns the key under which a sender's usage is tracked: the first 8 bytes of the BLAKE3 hash of
/// its device id.
///
/// The key can be recomputed from a message row, which stores the device id.
pub fn hash(sender: &str) -> u64 {
    let mut prefix = [0; 8];
    prefix.copy_from_slice(&blake3::hash(sender.as_bytes()).as_bytes()[..8]);
    u64::from_le_bytes(prefix)
}

impl SendersRow {
    /// Returns `true` if all fields have their default values.
    pub(crate) fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Returns `true` if another message of size `bytes` fits in its sender's share of the mailbox.
    ///
    /// A message from a new device must also fit in the combined share for new devices. An unused
    /// share always fits one message, unless the mailbox has too many senders.
    pub(crate) fn has_capacity(
        &self,
        (sender, origin, bytes): (u64, MessageOrigin, u64),
        is_approved: bool,
        (max_messages, max_bytes): (u32, u64),
        shares: SenderShares,
    ) -> bool {
        let fits = |(messages, used_bytes): (u32, u64), percent: u8| {
            percent >= 100
                || messages == 0
                || u64::from(messages) < u64::from(max_messages) * u64::from(percent) / 100
                    && used_bytes + bytes <= max_bytes / 100 * u64::from(percent)
        };
        let is_new_device = origin == MessageOrigin::NewDevice;
        let reserved = if is_approved { APPROVED_SENDER_RESERVE } else { 0 };
        let usage = match self.find(sender) {
            Ok(index) => (self.usage[index].messages, self.usage[index].bytes),
            Err(_) if self.usage.len() >= MAX_SENDERS + reserved => return false,
            Err(_) if is_new_device && self.new_devices().count() >= MAX_SENDERS / 2 => {
                return false;
            }
            Err(_) => (0, 0),
        };
        fits(usage, shares.sender_percent)
            && (!is_new_device || fits(self.new_device_usage(), shares.new_devices_percent))
    }

    fn new_devices(&self) -> impl Iterator<Item = &SenderUsageRow> {
        self.usage.iter().filter(|usage| usage.is_new_device)
    }

    /// Returns `true` if the mailbox has pending messages from the sender.
    pub(crate) fn has_messages_from(&self, sender: u64) -> bool {
        self.find(sender).is_ok()
    }

    fn new_device_usage(&self) -> (u32, u64) {
        self.new_devices().fold((0, 0), |(messages, bytes), usage| {
            (messages + usage.messages, bytes + usage.bytes)
        })
    }

    /// Adds a message to its sender's usage. Returns `true` if the sender counts as a new device.
    pub(crate) fn add(&mut self, sender: u64, origin: MessageOrigin, bytes: u64) -> bool {
        let is_new_device = origin == MessageOrigin::NewDevice;
        let index = self.find(sender).unwrap_or_else(|index| {
            let empty = SenderUsageRow { sender, messages: 0, bytes: 0, is_new_device };
            self.usage.insert(index, empty);
            index
        });
        let usage = &mut self.usage[index];
        usage.messages += 1;
        usage.bytes += bytes;
        usage.is_new_device |= is_new_device;
        usage.is_new_device
    }

    /// Subtracts a removed message from its sender's usage. Returns the amount subtracted, or
    /// `None` if the sender has no tracked usage.
    ///
    /// Messages that were never counted are subtracted too, but usage never drops below 0.
    pub(crate) fn remove(&mut self, sender: u64, bytes: u64) -> Option<SenderCharge> {
        let index = self.find(sender).ok()?;
        let usage = &mut self.usage[index];
        let (previous, is_new_device) = (usage.bytes, usage.is_new_device);
        usage.messages -= 1;
        usage.bytes = usage.bytes.saturating_sub(bytes);
        if usage.messages == 0 {
            self.usage.remove(index);
            return Some(SenderCharge { sender, bytes: previous, is_new_device });
        }
        Some(SenderCharge { sender, bytes: previous - usage.bytes, is_new_device })
    }

    fn find(&self, sender: u64) -> Result<usize, usize> {
        self.usage.binary_search_by_key(&sender, |usage| usage.sender)
    }
}

/// Reads whether a mailbox has approved or blocked the sender with the given fingerprint.
pub(crate) fn read_contact(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<Option<ContactState>, storage::Error> {
    source.get(&layout::contact(mailbox, sender))?.map(|value| rows::decode(&value)).transpose()
}

/// Returns `true` if the mailbox has blocked the sender with the given fingerprint.
pub(crate) fn is_blocked(
    source: &(impl RowsRead + ?Sized),
    mailbox: &MailboxKey,
    sender: u64,
) -> Result<bool, storage::Error> {
    Ok(read_contact(source, mailbox, sender)? == Some(ContactState::Blocked))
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
    source: &(impl RowsRead + ?Sized),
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
    target: &mut (impl RowsWrite + ?Sized),
    mailboxes: &mut MailboxCache,
    UpdateContacts { mailbox, change, key_id }: &UpdateContacts,
) -> Result<Outcome, storage::Error> {
    if let Some(key_id) = key_id
        && !devices::read(target, mailbox)?.is_some_and(|device| device.key_ids.contains(key_id))
    {
        return Ok(Outcome::DeviceTaken);
    }
    let senders = mailboxes.get_mut(target, mailbox)?.row.senders.get_or_insert_default();
    let (sender, state) = match *change {
        ContactsChange::SetPolicy(accept_policy, own_fingerprint) => {
            (senders.accept_policy, senders.own_fingerprint) = (accept_policy, own_fingerprint);
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::SetPushEnabled(push_enabled) => {
            senders.push_enabled = push_enabled;
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::Set(sender, state) => (sender, state),
        ContactsChange::AutoApprove(_) if senders.accept_policy == AcceptPolicy::Everyone => {
            return Ok(Outcome::ContactsChanged);
        }
        ContactsChange::AutoApprove(sender) => (sender, Some(ContactState::Approved)),
    };
    let previous = read_contact(target, mailbox, sender)?;
    if previous == state || previous.is_some() && matches!(change, ContactsChange::AutoApprove(_)) {
        return Ok(Outcome::ContactsChanged);
    }
    let key = layout::contact(mailbox, sender);
    let Some(state) = state else {
        senders.contact_count -= 1;
        target.delete(&key);
        return Ok(Outcome::ContactsChanged);
    };
    if previous.is_none() {
        if senders.contact_count >= MAX_CONTACTS {
            return Ok(Outcome::TooManyContacts);
        }
        senders.contact_count += 1;
    }
    target.put(&key, rows::encode(&state, 16));
    Ok(Outcome::ContactsChanged)
}

/// Resets a mailbox's accept policy, contacts and push setting when its device id gets a new owner.
///
/// The new owner's client may not support these settings, and would otherwise receive only what the
/// previous owner allowed.
pub(crate) fn clear_contacts(
    target: &mut (impl RowsWrite + ?Sized),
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
        fn change(&mut self, change: ContactsChange) -> Outcome {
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
        assert_eq!(mailbox.change(ContactsChange::AutoApprove(1)), Outcome::ContactsChanged);
        assert!(
            mailbox.rows.is_empty(),
            "auto-approval should store no contact under the Everyone policy"
        );
        mailbox.change(ContactsChange::SetPolicy(AcceptPolicy::Contacted, 9));
        for sender in 0..u64::from(MAX_CONTACTS) {
            assert_eq!(
                mailbox.change(ContactsChange::AutoApprove(sender)),
                Outcome::ContactsChanged
            );
        }
        assert_eq!(mailbox.change(ContactsChange::AutoApprove(1 << 40)), Outcome::TooManyContacts);
        assert_eq!(mailbox.change(ContactsChange::AutoApprove(7)), Outcome::ContactsChanged);
        let blocked = ContactsChange::Set(7, Some(ContactState::Blocked));
        assert_eq!(
            mailbox.change(blocked),
            Outcome::ContactsChanged,
            "an existing contact should be changeable at the limit"
        );
    }

    #[test]
    fn senders_and_new_devices_are_limited_to_their_shares() {
        let (mut row, limits) = (SendersRow::default(), (100, 10_000));
        let has_capacity = |row: &SendersRow, sender, origin, bytes| {
            row.has_capacity((sender, origin, bytes), false, limits, SenderShares::default())
        };
        for _ in 0..25 {
            assert!(has_capacity(&row, 1, MessageOrigin::EstablishedDevice, 10));
            row.add(1, MessageOrigin::EstablishedDevice, 10);
        }
        assert!(
            !has_capacity(&row, 1, MessageOrigin::EstablishedDevice, 10),
            "a sender should be limited to 25% of the messages"
        );
        assert!(
            has_capacity(&row, 2, MessageOrigin::EstablishedDevice, 9_000),
            "a sender's first message should always fit"
        );
        row.add(2, MessageOrigin::EstablishedDevice, 2_400);
        assert!(
            !has_capacity(&row, 2, MessageOrigin::EstablishedDevice, 101),
            "a sender should be limited to 25% of the bytes"
        );
        for sender in 10..60 {
            assert!(has_capacity(&row, sender, MessageOrigin::NewDevice, 1));
            row.add(sender, MessageOrigin::NewDevice, 1);
        }
        assert!(
            !has_capacity(&row, 99, MessageOrigin::NewDevice, 1),
            "new devices together should be limited to 50%"
        );
        assert!(has_capacity(&row, 99, MessageOrigin::EstablishedDevice, 1));
        row.remove(10, 1);
        assert!(has_capacity(&row, 99, MessageOrigin::NewDevice, 1));
        for (sender, messages, bytes) in [(1, 25, 10), (2, 1, 2_400)] {
            (0..messages).for_each(|_| assert!(row.remove(sender, bytes).is_some()));
        }
        (11..60)
            .for_each(|sender| assert_eq!(row.remove(sender, 1).map(|usage| usage.bytes), Some(1)));
        assert!(row.is_empty());
        assert_eq!(row.remove(3, 1), None);
    }

    #[test]
    fn full_sender_table_fits_row_and_admits_approved_senders() {
        let (mut row, limits) = (SendersRow::default(), (u32::MAX, u64::MAX));
        let mut fill = |origin, from: u64| {
            let admitted = (from..).take_while(|sender| {
                let has_capacity = row.has_capacity(
                    (u64::MAX - sender, origin, 1),
                    false,
                    limits,
                    SenderShares::UNLIMITED,
                );
                if has_capacity {
                    row.add(u64::MAX - sender, origin, u64::MAX / 10_000);
                }
                has_capacity
            });
            admitted.count()
        };
        assert_eq!(fill(MessageOrigin::NewDevice, 0), MAX_SENDERS / 2);
        assert_eq!(fill(MessageOrigin::EstablishedDevice, 1 << 20), MAX_SENDERS / 2);
        assert!(
            row.has_capacity(
                (u64::MAX, MessageOrigin::NewDevice, 1),
                false,
                limits,
                SenderShares::UNLIMITED
            ),
            "a sender that is already tracked should still be accepted"
        );
        for approved in 1..=APPROVED_SENDER_RESERVE as u64 {
            assert!(!row.has_capacity(
                (approved, MessageOrigin::EstablishedDevice, 1),
                false,
                limits,
                SenderShares::UNLIMITED
            ));
            assert!(row.has_capacity(
                (approved, MessageOrigin::EstablishedDevice, 1),
                true,
                limits,
                SenderShares::UNLIMITED
            ));
            row.add(approved, MessageOrigin::EstablishedDevice, u64::MAX / 10_000);
        }
        row.usage.iter_mut().for_each(|usage| usage.messages = u32::MAX);
        let row = rows::encode(&row, 0);
        assert!(row.len() + 1024 < heliograph_storage::MAX_VALUE_BYTES, "{}", row.len());
    }
}
