//! What one connection has of its mailbox.

use std::collections::BTreeMap;

use heliograph_cluster_api::DeliveryWindow;

use super::{QueuePage, SubscriptionResume};
use crate::model::{PRIORITY_COUNT, Priority};

/// A message the connection has and did not acknowledge.
#[derive(Clone, Copy, Debug)]
enum UnackedState {
    /// Pushed, not written; so many bytes.
    InFlight(u32),
    /// Written.
    Delivered,
}

/// See the module.
#[derive(Debug)]
pub(super) struct Subscription {
    /// When the connection came.
    pub(super) connected_ms: u64,
    /// By priority level: the first number not passed yet.
    pub(super) next_seq: [u64; PRIORITY_COUNT],
    pub(super) window: DeliveryWindow,
    unacked: BTreeMap<(Priority, u64), UnackedState>,
    in_flight: u32,
    in_flight_bytes: u64,
}

impl Subscription {
    pub(super) fn new(
        connected_ms: u64,
        window: DeliveryWindow,
        resume: SubscriptionResume,
    ) -> Self {
        let mut unacked = BTreeMap::new();
        let delivered = resume.delivered.into_iter().chain(resume.unconfirmed);
        unacked.extend(delivered.map(|position| (position, UnackedState::Delivered)));
        for (priority, seq, bytes) in resume.in_flight {
            unacked.entry((priority, seq)).or_insert(UnackedState::InFlight(bytes));
        }
        let bytes = unacked.values().filter_map(|unacked| match unacked {
            UnackedState::InFlight(bytes) => Some(*bytes),
            UnackedState::Delivered => None,
        });
        let (in_flight, in_flight_bytes) =
            bytes.fold((0, 0), |(count, total), bytes| (count + 1, total + u64::from(bytes)));
        Self {
            connected_ms,
            next_seq: [1; PRIORITY_COUNT],
            window,
            unacked,
            in_flight,
            in_flight_bytes,
        }
    }

    pub(super) fn contains(&self, position: (Priority, u64)) -> bool {
        self.unacked.contains_key(&position)
    }

    /// Whether the message was written to the connection's socket.
    pub(super) fn has_written(&self, position: (Priority, u64)) -> bool {
        matches!(self.unacked.get(&position), Some(UnackedState::Delivered))
    }

    /// Whether nothing more may be pushed, whatever its size.
    pub(super) fn is_full(&self, max_unacknowledged: usize) -> bool {
        self.unacked.len() >= max_unacknowledged || self.in_flight >= self.window.messages
    }

    /// Whether a message of `bytes` fits the window. One that exceeds the whole window goes alone.
    pub(super) fn fits_window(&self, bytes: usize) -> bool {
        let after = self.in_flight_bytes + bytes as u64;
        self.in_flight == 0 || after <= u64::from(self.window.bytes)
    }

    pub(super) fn on_pushed(&mut self, position: (Priority, u64), bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let previous = self.unacked.insert(position, UnackedState::InFlight(bytes));
        assert!(previous.is_none(), "a number is pushed to a subscription once");
        self.in_flight += 1;
        self.in_flight_bytes += u64::from(bytes);
    }

    pub(super) fn on_written(&mut self, items: &[(Priority, u64)]) {
        for position in items {
            if let Some(state) = self.unacked.get_mut(position) {
                let previous = std::mem::replace(state, UnackedState::Delivered);
                self.release_window(previous);
            }
        }
    }

    /// What of `items` was offered to the connection; having it implies that it was written.
    pub(super) fn on_acked(&mut self, items: &[(Priority, u64)]) -> Vec<(Priority, u64)> {
        self.on_written(items);
        items.iter().filter(|position| self.unacked.contains_key(*position)).copied().collect()
    }

    pub(super) fn on_removed(&mut self, position: (Priority, u64)) {
        if let Some(state) = self.unacked.remove(&position) {
            self.release_window(state);
        }
    }

    /// Forgets what it presented when it came but is no longer pending.
    pub(super) fn retain_pending(&mut self, priority: Priority, page: &QueuePage) {
        let range = (priority, page.from)..(priority, page.end);
        let stale: Vec<_> = self
            .unacked
            .range(range)
            .map(|(position, _)| *position)
            .filter(|(_, seq)| page.items.binary_search_by_key(seq, |item| item.seq).is_err())
            .collect();
        for position in stale {
            self.on_removed(position);
        }
    }

    /// Whether it has acknowledged all it got.
    pub(super) fn is_idle(&self) -> bool {
        self.unacked.is_empty()
    }

    /// (unacknowledged, of them not written)
    pub(super) fn outstanding(&self) -> (usize, usize) {
        (self.unacked.len(), self.in_flight as usize)
    }

    fn release_window(&mut self, state: UnackedState) {
        if let UnackedState::InFlight(bytes) = state {
            self.in_flight -= 1;
            self.in_flight_bytes -= u64::from(bytes);
        }
    }
}
