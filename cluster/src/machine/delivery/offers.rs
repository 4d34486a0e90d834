//! Which message an id in an acknowledgement means: what was offered to the device.

use std::{
    collections::{BTreeMap, HashMap},
    sync::OnceLock,
};

use crate::model::{Message, MessageId, Priority};

/// Offered, pending messages by place and by id. Bounded: past `max` nothing more is noted.
#[derive(Debug)]
pub(super) struct Offers {
    max: usize,
    by_place: BTreeMap<(Priority, u64), Offer>,
    /// Made when it is first asked: only acknowledgements over REST do.
    by_id: OnceLock<HashMap<MessageId, (Priority, u64)>>,
}

#[derive(Debug)]
struct Offer {
    id: MessageId,
    /// Whether it was read over REST.
    is_read: bool,
}

impl Offers {
    pub(super) fn new(max: usize) -> Self {
        Self { max, by_place: BTreeMap::new(), by_id: OnceLock::new() }
    }

    /// Notes an offer, unless there is no room.
    pub(super) fn note(&mut self, message: &Message) {
        let place = message.place();
        if self.by_place.len() < self.max || self.contains(place) {
            let id = message.message_id.clone();
            // Its sender may have sent it again when nobody remembered it: then the first one goes first.
            if let Some(by_id) = self.by_id.get_mut() {
                by_id.entry(id.clone()).or_insert(place);
            }
            self.by_place.entry(place).or_insert(Offer { id, is_read: false });
        }
    }

    pub(super) fn forget(&mut self, place: (Priority, u64)) {
        if let Some(offer) = self.by_place.remove(&place)
            && let Some(by_id) = self.by_id.get_mut()
            && by_id.get(&offer.id) == Some(&place)
        {
            by_id.remove(&offer.id);
        }
    }

    /// What was noted was read over REST.
    pub(super) fn read(&mut self, place: (Priority, u64)) {
        if let Some(offer) = self.by_place.get_mut(&place) {
            offer.is_read = true;
        }
    }

    pub(super) fn is_read(&self, place: (Priority, u64)) -> bool {
        self.by_place.get(&place).is_some_and(|offer| offer.is_read)
    }

    pub(super) fn by_id(&self, id: &MessageId) -> Option<(Priority, u64)> {
        // Backwards, so that the first of several stays.
        let all = || self.by_place.iter().rev().map(|(place, offer)| (offer.id.clone(), *place));
        self.by_id.get_or_init(|| all().collect()).get(id).copied()
    }

    pub(super) fn contains(&self, place: (Priority, u64)) -> bool {
        self.by_place.contains_key(&place)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.by_place.is_empty()
    }
}
