//! Per-connection delivery progress and flow control.

use std::collections::BTreeMap;

use heliograph_cluster_api::DeliveryWindow;

use super::SubscriptionResume;
use crate::model::{PRIORITY_COUNT, Priority};

/// The state of a message that was pushed to a connection but not yet acknowledged.
#[derive(Clone, Copy, Debug)]
enum UnackedState {
    /// The message is not yet written to the socket. The field is its size in bytes.
    InFlight(u32),
    /// The message was written to the socket.
    Delivered,
}

/// One connection's subscription to a mailbox. It tracks the connection's flow control window and
/// its unacknowledged messages.
#[derive(Debug)]
pub(super) struct Subscription {
    /// Time at which the connection opened, in milliseconds since the Unix epoch.
    pub(super) connected_ms: u64,
    /// The next sequence number to deliver, indexed by priority level.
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
        let delivered = resume.delivered.into_iter();
        let mut unacked: BTreeMap<_, _> =
            delivered.map(|position| (position, UnackedState::Delivered)).collect();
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

    /// Returns `true` if the message was written to the connection's socket.
    pub(super) fn has_written(&self, position: (Priority, u64)) -> bool {
        matches!(self.unacked.get(&position), Some(UnackedState::Delivered))
    }

    /// Returns `true` if no more messages may be pushed to this connection, because too many are
    /// unacknowledged or too many are not yet written to the socket.
    pub(super) fn is_full(&self, max_unacknowledged: usize) -> bool {
        self.unacked.len() >= max_unacknowledged || self.in_flight >= self.window.messages
    }

    /// Returns `true` if a message of size `bytes` fits in the connection's flow control window. A
    /// message that is larger than the whole window is allowed if no other message is waiting to be
    /// written.
    pub(super) fn fits_window(&self, bytes: usize) -> bool {
        let after = self.in_flight_bytes + bytes as u64;
        self.in_flight == 0 || after <= u64::from(self.window.bytes)
    }

    /// Returns the number of messages and bytes that still fit in the flow control window.
    pub(super) fn free_window(&self) -> (usize, usize) {
        let bytes = u64::from(self.window.bytes).saturating_sub(self.in_flight_bytes);
        (self.window.messages.saturating_sub(self.in_flight) as usize, bytes as usize)
    }

    pub(super) fn on_pushed(&mut self, position: (Priority, u64), bytes: usize) {
        let bytes = u32::try_from(bytes).unwrap_or(u32::MAX);
        let previous = self.unacked.insert(position, UnackedState::InFlight(bytes));
        assert!(previous.is_none(), "a message must be pushed to a subscription only once");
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

    /// Handles an acknowledgement from the device. The acknowledged messages are marked as written
    /// to the socket, because the device has received them.
    ///
    /// Returns those `items` that were pushed to this connection and are still pending.
    pub(super) fn on_acked(&mut self, items: &[(Priority, u64)]) -> Vec<(Priority, u64)> {
        self.on_written(items);
        items.iter().filter(|position| self.unacked.contains_key(*position)).copied().collect()
    }

    pub(super) fn on_removed(&mut self, position: (Priority, u64)) {
        if let Some(state) = self.unacked.remove(&position) {
            self.release_window(state);
        }
    }

    /// Returns `true` if the subscription has no unacknowledged messages.
    pub(super) fn is_idle(&self) -> bool {
        self.unacked.is_empty()
    }

    /// Returns the number of unacknowledged messages, and how many of those are not yet written to
    /// the socket.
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
