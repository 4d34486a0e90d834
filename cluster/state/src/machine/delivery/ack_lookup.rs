//! Tracks the messages that were *offered* to a device, which means pushed or returned over REST.
//! This makes it possible to find the message when the device acknowledges it by message id.

use std::{
    collections::{BTreeMap, HashMap},
    sync::OnceLock,
};

use crate::model::{Message, MessageId, Priority};

/// The pending messages that were pushed to the device or returned to it over REST. They can be
/// looked up by priority and sequence number, or by message id. At most `capacity` messages are
/// tracked.
#[derive(Debug)]
pub(super) struct OfferedMessages {
    capacity: usize,
    by_position: BTreeMap<(Priority, u64), Offer>,
    /// Maps a message id to the message's priority and sequence number. The map is built on first
    /// use, because only acknowledgements over REST need it.
    by_id: OnceLock<HashMap<MessageId, (Priority, u64)>>,
}

#[derive(Debug)]
struct Offer {
    id: MessageId,
    /// Whether a REST response has returned the message to the device.
    is_read: bool,
}

impl OfferedMessages {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, by_position: BTreeMap::new(), by_id: OnceLock::new() }
    }

    /// Records that a message was pushed to the device or returned over REST. Does nothing if
    /// `capacity` messages are already tracked.
    pub(super) fn insert(&mut self, message: &Message) {
        let position = message.position();
        if self.by_position.len() < self.capacity || self.contains(position) {
            let id = message.message_id.clone();
            // Two messages can have the same id, because a sender may reuse an id after the
            // deduplication window. Keep the existing map entry, so that the older message is
            // acknowledged first.
            if let Some(by_id) = self.by_id.get_mut() {
                by_id.entry(id.clone()).or_insert(position);
            }
            self.by_position.entry(position).or_insert(Offer { id, is_read: false });
        }
    }

    pub(super) fn remove(&mut self, position: (Priority, u64)) {
        if let Some(offer) = self.by_position.remove(&position)
            && let Some(by_id) = self.by_id.get_mut()
            && by_id.get(&offer.id) == Some(&position)
        {
            by_id.remove(&offer.id);
        }
    }

    /// Records that a REST response has returned the message to the device. Does nothing if the
    /// message is not tracked.
    pub(super) fn mark_read(&mut self, position: (Priority, u64)) {
        if let Some(offer) = self.by_position.get_mut(&position) {
            offer.is_read = true;
        }
    }

    pub(super) fn is_read(&self, position: (Priority, u64)) -> bool {
        self.by_position.get(&position).is_some_and(|offer| offer.is_read)
    }

    pub(super) fn by_id(&self, id: &MessageId) -> Option<(Priority, u64)> {
        // If several messages have the same id, the map keeps only the message that is inserted
        // last. Iterate in reverse order, so that the map keeps the oldest message.
        let all =
            || self.by_position.iter().rev().map(|(position, offer)| (offer.id.clone(), *position));
        self.by_id.get_or_init(|| all().collect()).get(id).copied()
    }

    /// Frees the index by id. If there are more than `limit` messages, also forgets them all and
    /// returns `true`.
    pub(super) fn trim(&mut self, limit: usize) -> bool {
        self.by_id.take();
        let is_over_limit = self.by_position.len() > limit;
        if is_over_limit {
            self.by_position.clear();
        }
        is_over_limit
    }

    pub(super) fn contains(&self, position: (Priority, u64)) -> bool {
        self.by_position.contains_key(&position)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }
}
