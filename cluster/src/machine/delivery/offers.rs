//! Which message an id in an acknowledgement means: what was offered to the device.

use std::{
    collections::{BTreeMap, HashMap},
    sync::OnceLock,
};

use crate::model::{Message, MessageId, Priority};

/// Offered, pending messages by place and by id. Bounded: past `max` nothing more is noted.
#[derive(Debug)]
pub(super) struct OfferedMessages {
    capacity: usize,
    by_position: BTreeMap<(Priority, u64), Offer>,
    /// Made when it is first asked: only acknowledgements over REST do.
    by_id: OnceLock<HashMap<MessageId, (Priority, u64)>>,
}

#[derive(Debug)]
struct Offer {
    id: MessageId,
    /// Whether it was read over REST.
    is_read: bool,
}

impl OfferedMessages {
    pub(super) fn new(capacity: usize) -> Self {
        Self { capacity, by_position: BTreeMap::new(), by_id: OnceLock::new() }
    }

    /// Notes an offer, unless there is no room.
    pub(super) fn insert(&mut self, message: &Message) {
        let position = message.position();
        if self.by_position.len() < self.capacity || self.contains(position) {
            let id = message.message_id.clone();
            // Its sender may have sent it again when nobody remembered it: then the first one goes first.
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

    /// What was noted was read over REST.
    pub(super) fn mark_read(&mut self, position: (Priority, u64)) {
        if let Some(offer) = self.by_position.get_mut(&position) {
            offer.is_read = true;
        }
    }

    pub(super) fn is_read(&self, position: (Priority, u64)) -> bool {
        self.by_position.get(&position).is_some_and(|offer| offer.is_read)
    }

    pub(super) fn by_id(&self, id: &MessageId) -> Option<(Priority, u64)> {
        // Backwards, so that the first of several stays.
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
