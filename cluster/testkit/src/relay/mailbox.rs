//! One mailbox of the fake relay.

use std::collections::{HashMap, HashSet};

use bytes::Bytes;
use heliograph_cluster_api::{
    AcceptPolicy, Accepted, AckItem, ContactChange, ContactState, FetchOptions, NewMessage,
    model::{DeviceId, Message, MessageId, PRIORITY_COUNT, Priority},
};

/// A message's priority and sequence number.
pub(super) type Position = (Priority, u64);

/// The record of an accepted message, which outlives the message.
pub(super) struct Sent {
    /// The content without its metadata.
    pub(super) content: Bytes,
    pub(super) accepted: Accepted,
    pub(super) position: Position,
}

#[derive(Default)]
pub(super) struct Mailbox {
    last_seqs: [u64; PRIORITY_COUNT],
    pub(super) pending: Vec<Message>,
    /// Every accepted message, by its id and sender.
    pub(super) sent: HashMap<MessageId, HashMap<DeviceId, Sent>>,
    /// The pending messages that a client confirmed only with a WebSocket Pong.
    pub(super) retained: HashSet<Position>,
    /// The messages that [`heliograph_cluster_api::Messaging::receive`] has returned.
    pub(super) fetched: HashSet<Position>,
    /// The notices that the device has asked for, which a ban of their sender does not delete.
    pub(super) subscribed: HashSet<Position>,
    pub(super) cancelled: Vec<Position>,
    /// The delivery receipt to send when a message is acknowledged.
    pub(super) receipts: HashMap<Position, NewMessage>,
    pub(super) accept_policy: AcceptPolicy,
    pub(super) contacts: HashMap<DeviceId, ContactState>,
    pub(super) is_push_enabled: bool,
    /// Whether the device was woken and has not connected or read its mailbox since.
    pub(super) is_woken: bool,
    /// The held call offers and the signals that followed them, each with its sender.
    pub(super) held_signals: Vec<(DeviceId, Bytes)>,
}

impl Mailbox {
    pub(super) fn next_seq(&mut self, priority: Priority) -> u64 {
        let last = &mut self.last_seqs[usize::from(priority.level())];
        *last += 1;
        *last
    }

    /// Returns the pending messages that are not retained.
    pub(super) fn queued(&self) -> impl Iterator<Item = &Message> {
        self.pending.iter().filter(|message| !self.retained.contains(&message.position()))
    }

    pub(super) fn read(&self, options: FetchOptions) -> Vec<Message> {
        let order = |(priority, seq): Position| (std::cmp::Reverse(priority), seq);
        let mut found = self.pending.clone();
        found.retain(|message| Some(order(message.position())) > options.after.map(order));
        found.sort_by_key(|message| order(message.position()));
        found.truncate(options.limit);
        found
    }

    /// Removes the messages that match `items`. Returns their number and their senders' receipts.
    pub(super) fn acknowledge(
        &mut self,
        owner: &DeviceId,
        items: &[AckItem],
    ) -> (u32, Vec<NewMessage>) {
        let is_acknowledged = |message: &mut Message| {
            items.iter().any(|item| match item {
                AckItem::Id(id) => *id == message.message_id,
                AckItem::Seq(priority, seq) => (*priority, *seq) == message.position(),
            })
        };
        let (mut count, mut receipts) = (0, Vec::new());
        for message in self.pending.extract_if(.., is_acknowledged) {
            count += 1;
            self.retained.remove(&message.position());
            receipts.extend(self.receipts.remove(&message.position()));
        }
        receipts.retain(|receipt| self.accepts(owner, &receipt.recipient));
        (count, receipts)
    }

    pub(super) fn accepts(&self, owner: &DeviceId, sender: &DeviceId) -> bool {
        match self.contacts.get(sender) {
            Some(state) => *state == ContactState::Approved,
            None => self.accept_policy == AcceptPolicy::Everyone || owner == sender,
        }
    }

    pub(super) fn update_contacts(&mut self, change: ContactChange) {
        match change {
            ContactChange::SetPolicy(policy) => self.accept_policy = policy,
            ContactChange::SetPushEnabled(is_enabled) => self.is_push_enabled = is_enabled,
            ContactChange::Set(contact, Some(state)) => _ = self.contacts.insert(contact, state),
            ContactChange::Set(contact, None) => _ = self.contacts.remove(&contact),
            ContactChange::AutoApprove(_) if self.accept_policy == AcceptPolicy::Everyone => {}
            ContactChange::AutoApprove(contact) => {
                self.contacts.entry(contact).or_insert(ContactState::Approved);
            }
        }
    }

    /// Resets the accept policy, contacts and push setting of the device's previous owner.
    pub(super) fn reset_preferences(&mut self) {
        (self.accept_policy, self.contacts, self.is_push_enabled) = Default::default();
    }
}
