//! What the node of a connection knows of it: what it got, wrote, acknowledged. Pure.
//!
//! Promises: nothing is pushed twice to a living connection, whatever its leader repeats; nothing
//! is forgotten until the shard has confirmed the acknowledgement; a lost delivery is noticed.

use std::collections::{BTreeMap, HashMap};

use heliograph_contracts::{AckItem, Push};

use super::wire::{Deliver, Parcel, Place, SubscribeEntry, UpdateEntry, UpdateResult};
use crate::model::{MessageId, PRIORITIES, Priority};

/// Unacknowledged messages remembered. Twice what a leader has under way for a connection
/// (`DeliveryLimits::unacknowledged_max`): past it the oldest were settled elsewhere.
pub(crate) const REMEMBERED_MAX: usize = 4096;

/// What became of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// Pushed, not written; so many bytes.
    InFlight(u32),
    /// Written.
    Delivered,
    /// Acknowledged by the device, not confirmed by the shard.
    Acknowledged,
    /// Confirmed by an early Pong, but not yet retained by the shard.
    Retaining,
    /// Retained by the shard. The session remembers it because the device may still acknowledge it.
    Retained,
}

#[derive(Debug)]
struct Item {
    /// `None` for what the device named by its number alone.
    message_id: Option<MessageId>,
    stage: Stage,
}

/// What a delivery comes to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Receipt {
    /// It is the next one; perhaps there is something to push.
    Next,
    /// It belongs to an older subscription, or came twice: drop it.
    Stale,
    /// One before it was lost: subscribe again.
    Gap,
}

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct SessionCore {
    generation: u32,
    is_attached: bool,
    /// The connection had no room for a push: nothing comes until the next subscription, which brings it again.
    is_paused: bool,
    /// The term of the last delivery.
    term: u64,
    /// The last delivery's number, in `term`.
    received: u64,
    items: BTreeMap<Place, Item>,
    by_id: HashMap<MessageId, Place>,
    /// The last number seen, by priority level.
    positions: [u64; PRIORITIES],
    /// To be told to the leader.
    written: Vec<Place>,
    acked: Vec<Place>,
    to_retain: Vec<Place>,
    /// Whether any item may be in [`Stage::Retained`].
    has_retained: bool,
}

impl SessionCore {
    /// For a connection whose device got `received` over an earlier one and did not see it
    /// acknowledged.
    pub(crate) fn with(received: &[Place]) -> Self {
        let mut core = Self::default();
        for place in received.iter().take(REMEMBERED_MAX) {
            core.items.insert(*place, Item { message_id: None, stage: Stage::Delivered });
        }
        core
    }

    /// Begins a new subscription: fills in what the connection already has.
    pub(crate) fn subscribe(&mut self, entry: &mut SubscribeEntry) {
        self.generation += 1;
        self.is_attached = false;
        self.is_paused = false;
        self.received = 0;
        self.term = 0;
        self.written.clear();
        self.acked.clear();
        self.to_retain.clear();
        entry.generation = self.generation;
        for (place, item) in &self.items {
            match item.stage {
                Stage::InFlight(bytes) => entry.in_flight.push((place.0, place.1, bytes)),
                Stage::Delivered | Stage::Retaining => entry.delivered.push(*place),
                Stage::Retained => {}
                Stage::Acknowledged => entry.unconfirmed.push(*place),
            }
        }
    }

    /// The leader has taken the subscription. Answers whether there is something to tell it.
    pub(crate) fn subscribed(&mut self, generation: u32) -> bool {
        if self.generation != generation {
            return false;
        }
        self.is_attached = true;
        // The subscription presented them; they are confirmed by an update.
        self.acked = self.unconfirmed();
        self.retry_retaining()
    }

    /// Queues all messages again that the shard has yet to retain. Returns whether there is an
    /// update to send.
    pub(crate) fn retry_retaining(&mut self) -> bool {
        self.to_retain = self.retaining();
        self.has_news()
    }

    /// Returns the messages that an early Pong confirmed and that the shard has yet to retain.
    pub(crate) fn retaining(&self) -> Vec<Place> {
        let retaining = self.items.iter().filter(|(_, item)| item.stage == Stage::Retaining);
        retaining.map(|(place, _)| *place).collect()
    }

    /// The subscription is void; whatever still comes of it is dropped.
    pub(crate) fn detach(&mut self) {
        self.is_attached = false;
    }

    pub(crate) fn generation(&self) -> u32 {
        self.generation
    }

    /// The last delivery's number.
    pub(crate) fn received(&self) -> u64 {
        self.received
    }

    /// What the device acknowledged and the shard did not confirm.
    pub(crate) fn unconfirmed(&self) -> Vec<Place> {
        let acknowledged = self.items.iter().filter(|(_, item)| item.stage == Stage::Acknowledged);
        acknowledged.map(|(place, _)| *place).collect()
    }

    /// How many messages are remembered.
    pub(crate) fn remembered(&self) -> usize {
        self.items.len()
    }

    /// Takes a delivery; answers what it comes to and what to push.
    pub(crate) fn deliver(&mut self, deliver: Deliver) -> (Receipt, Option<Push>) {
        if deliver.generation != self.generation || deliver.fence.term < self.term {
            return (Receipt::Stale, None);
        }
        if deliver.fence.term > self.term {
            self.term = deliver.fence.term;
            self.received = 0;
        }
        if deliver.delivery_no <= self.received {
            return (Receipt::Stale, None);
        }
        if deliver.delivery_no != self.received + 1 {
            return (Receipt::Gap, None);
        }
        self.received = deliver.delivery_no;
        let push = if self.is_paused { None } else { self.unpack(deliver.parcel) };
        (Receipt::Next, push)
    }

    /// The connection did not take this.
    pub(crate) fn refused(&mut self, push: &Push) {
        self.is_paused = true;
        let mut not_past = |priority: Priority, seq: u64| {
            let position = &mut self.positions[usize::from(priority.level())];
            *position = (*position).min(seq.saturating_sub(1));
        };
        match push {
            Push::Messages(messages) => {
                messages.iter().for_each(|message| not_past(message.priority, message.seq));
                for message in messages {
                    let place = message.place();
                    if matches!(
                        self.items.get(&place),
                        Some(Item { stage: Stage::InFlight(_), .. })
                    ) {
                        self.forget(&place);
                    }
                }
            }
            Push::Skipped { priority, from, .. } => not_past(*priority, *from),
            _ => {}
        }
    }

    fn unpack(&mut self, parcel: Parcel) -> Option<Push> {
        match parcel {
            Parcel::Messages(mut messages) => {
                messages.retain(|message| {
                    let place = message.place();
                    let level = usize::from(place.0.level());
                    self.positions[level] = self.positions[level].max(place.1);
                    if self.items.contains_key(&place) {
                        return false;
                    }
                    let bytes = u32::try_from(message.content_bytes()).unwrap_or(u32::MAX);
                    let message_id = message.message_id.clone();
                    self.by_id.insert(message_id.clone(), place);
                    let stage = Stage::InFlight(bytes);
                    self.items.insert(place, Item { message_id: Some(message_id), stage });
                    true
                });
                self.shed();
                (!messages.is_empty()).then_some(Push::Messages(messages))
            }
            Parcel::Skipped { priority, from, to, reason } => {
                // Told to this connection before, or known to it as messages.
                let position = &mut self.positions[usize::from(priority.level())];
                let from = from.max(*position + 1);
                if to < from {
                    return None;
                }
                *position = to;
                let reason = reason.reason()?;
                Some(Push::Skipped { priority, from, to, reason })
            }
        }
    }

    /// The connection has written messages. Answers whether there is something to tell the leader.
    pub(crate) fn written(&mut self, items: &[Place]) -> bool {
        for place in items {
            if let Some(item) = self.items.get_mut(place)
                && matches!(item.stage, Stage::InFlight(_))
            {
                item.stage = Stage::Delivered;
                self.written.push(*place);
            }
        }
        self.has_news()
    }

    /// The device has messages. Answers how many of them the connection was offered and did not
    /// acknowledge before, and whether there is something to tell the leader.
    pub(crate) fn acknowledge(&mut self, items: &[AckItem]) -> (u32, bool) {
        let mut count = 0;
        for item in items {
            let place = match item {
                AckItem::Id(id) => self.by_id.get(id).copied(),
                AckItem::Seq(priority, seq) => Some((*priority, *seq)),
            };
            let Some(place) = place else { continue };
            let Some(item) = self.items.get_mut(&place) else { continue };
            if item.stage != Stage::Acknowledged {
                item.stage = Stage::Acknowledged;
                self.acked.push(place);
                count += 1;
            }
        }
        (count, self.has_news())
    }

    /// Records an early Pong for these messages. Returns whether there is an update to send.
    pub(crate) fn retain(&mut self, items: &[Place]) -> bool {
        // The Pong may be processed before the connection reports the write.
        self.written(items);
        for place in items {
            if let Some(item) = self.items.get_mut(place)
                && item.stage == Stage::Delivered
            {
                item.stage = Stage::Retaining;
                self.to_retain.push(*place);
            }
        }
        self.has_news()
    }

    /// What is known as these.
    pub(crate) fn names(&self, items: &[AckItem]) -> Vec<MessageId> {
        let names = items.iter().filter_map(|item| match item {
            AckItem::Id(id) => Some(id.clone()),
            AckItem::Seq(priority, seq) => self.items.get(&(*priority, *seq))?.message_id.clone(),
        });
        names.collect()
    }

    /// What the leader is to be told; `None` for nothing.
    pub(crate) fn take_update(&mut self, number: u64) -> Option<UpdateEntry> {
        if !self.has_news() {
            return None;
        }
        // What is acknowledged was written.
        let is_delivered = |place: &Place| {
            let stage = self.items.get(place).map(|item| item.stage);
            matches!(stage, Some(Stage::Delivered | Stage::Retaining))
        };
        let mut written = std::mem::take(&mut self.written);
        written.retain(is_delivered);
        Some(UpdateEntry {
            number,
            generation: self.generation,
            written,
            acked: std::mem::take(&mut self.acked),
            retained: std::mem::take(&mut self.to_retain),
        })
    }

    /// What became of an update. Answers whether the connection has to subscribe again, and
    /// whether there is something to tell the leader once more.
    pub(crate) fn updated(&mut self, update: UpdateEntry, result: UpdateResult) -> (bool, bool) {
        if result == UpdateResult::Confirmed {
            for place in &update.acked {
                self.forget(place);
            }
            for place in &update.retained {
                if let Some(item) = self.items.get_mut(place)
                    && item.stage == Stage::Retaining
                {
                    item.stage = Stage::Retained;
                    self.has_retained = true;
                }
            }
        }
        if update.generation != self.generation || !self.is_attached {
            // A later subscription has presented, or will present, everything.
            return (false, false);
        }
        match result {
            UpdateResult::Confirmed => (false, self.has_news()),
            UpdateResult::Unconfirmed => {
                self.acked.extend(update.acked);
                self.to_retain.extend(update.retained);
                (false, self.has_news())
            }
            UpdateResult::Unknown => (true, false),
        }
    }

    fn has_news(&self) -> bool {
        self.is_attached
            && !(self.written.is_empty() && self.acked.is_empty() && self.to_retain.is_empty())
    }

    fn forget(&mut self, place: &Place) {
        if let Some(message_id) = self.items.remove(place).and_then(|item| item.message_id)
            && self.by_id.get(&message_id) == Some(place)
        {
            self.by_id.remove(&message_id);
        }
    }

    fn shed(&mut self) {
        // Retained messages are forgotten first, because no delivery depends on them.
        if self.items.len() > REMEMBERED_MAX && std::mem::take(&mut self.has_retained) {
            self.items.retain(|_, item| item.stage != Stage::Retained);
            self.by_id.retain(|_, place| self.items.contains_key(place));
        }
        while self.items.len() > REMEMBERED_MAX {
            let is_written =
                |item: &Item| matches!(item.stage, Stage::Delivered | Stage::Retaining);
            let settled = self.items.iter().find(|(_, item)| is_written(item));
            let Some(place) = settled.map(|(place, _)| *place) else { return };
            self.forget(&place);
        }
    }
}

#[cfg(test)]
#[path = "session_core_test.rs"]
mod tests;
