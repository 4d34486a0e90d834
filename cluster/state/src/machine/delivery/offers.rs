//! Tracks the messages offered to a device, so that acknowledgements by message id can be resolved.

use std::{
    collections::{BTreeMap, HashMap},
    sync::OnceLock,
};

use crate::model::{Message, MessageId, Priority};

/// Pending messages that were offered to the device, indexed by position and by id. Offers beyond
/// `capacity` are not tracked.
#[derive(Debug)]
pub(super) struct OfferedMessages {
    capacity: usize,
    by_position: BTreeMap<(Priority, u64), Offer>,
    /// Index by message id. It is built on first use because only REST acknowledgements need it.
    by_id: OnceLock<HashMap<MessageId, (Priority, u64)>>,
}

#[derive(Debug)]
struct Offer {
    id: MessageId,
    /// Whether the message was returned over REST.
    is_read: bool,
}

impl OfferedMessages {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, by_position: BTreeMap::new(), by_id: OnceLock::new() }
    }

    /// Records that a message was offered, unless the capacity has been reached.
    pub(super) fn insert(&mut self, message: &Message) {
        let position = message.position();
        if self.by_position.len() < self.capacity || self.contains(position) {
            let id = message.message_id.clone();
            // A sender can reuse a message id after the deduplication window. The older message is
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

    /// Marks a tracked message as returned over REST.
    pub(super) fn mark_read(&mut self, position: (Priority, u64)) {
        if let Some(offer) = self.by_position.get_mut(&position) {
            offer.is_read = true;
        }
    }

    pub(super) fn is_read(&self, position: (Priority, u64)) -> bool {
        self.by_position.get(&position).is_some_and(|offer| offer.is_read)
    }

    pub(super) fn by_id(&self, id: &MessageId) -> Option<(Priority, u64)> {
        // Iterate in reverse so that the oldest message wins when several have the same id.
        let all =
            || self.by_position.iter().rev().map(|(position, offer)| (offer.id.clone(), *position));
        self.by_id.get_or_init(|| all().collect()).get(id).copied()
    }

    pub(super) fn contains(&self, position: (Priority, u64)) -> bool {
        self.by_position.contains_key(&position)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_position.is_empty()
    }
}
