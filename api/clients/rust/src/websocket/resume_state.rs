//! The state that the client needs to continue receiving messages after it reconnects a WebSocket.
//! This module performs no I/O.
//!
//! The server does not confirm acknowledgments, so the client remembers all recently received
//! messages. After reconnecting, the client lists those messages, so that the server does not
//! deliver them again. It also resends its acknowledgments, which is safe because they are
//! idempotent.

use std::collections::{BTreeMap, VecDeque};

use heliograph_cluster_api::{
    AckItem,
    model::{MessageId, Priority},
};
use heliograph_mosa_wire::messages::MailboxPosition;

use crate::ReceivedMessage;

/// Maximum number of received messages that the client remembers for a reconnect. It equals the
/// maximum number of entries that the gateway accepts in one list. Applications should have fewer
/// unacknowledged messages than this.
const MAX_ENTRIES: usize = 1_000;

type Position = (Priority, u64);

struct Entry {
    message_id: MessageId,
    is_acknowledged: bool,
}

/// The messages that the client recently received over a WebSocket, and whether it acknowledged
/// each. The client needs this information after a reconnect.
#[derive(Default)]
pub(crate) struct ResumeState {
    received: BTreeMap<Position, Entry>,
    order: VecDeque<Position>,
}

impl ResumeState {
    /// Remembers that the client received `message`. Returns `false` if the same message was
    /// already received.
    pub(crate) fn insert(&mut self, message: &ReceivedMessage) -> bool {
        let position = (message.priority, message.seq);
        if self.received.contains_key(&position) {
            return false;
        }
        let entry = Entry { message_id: message.message_id.clone(), is_acknowledged: false };
        self.received.insert(position, entry);
        self.order.push_back(position);
        if self.order.len() > MAX_ENTRIES
            && let Some(oldest) = self.order.pop_front()
        {
            self.received.remove(&oldest);
        }
        true
    }

    /// Marks the received messages that are listed in `items` as acknowledged. If several received
    /// messages have the same id, an item with that id marks only the first unacknowledged message.
    pub(crate) fn mark_acknowledged(&mut self, items: &[AckItem]) {
        for item in items {
            let entry = match item {
                AckItem::Seq(priority, seq) => self.received.get_mut(&(*priority, *seq)),
                AckItem::Id(id) => self
                    .received
                    .values_mut()
                    .find(|entry| entry.message_id == *id && !entry.is_acknowledged),
            };
            if let Some(entry) = entry {
                entry.is_acknowledged = true;
            }
        }
    }

    /// Returns the priority and sequence number of each recently received message. After a
    /// reconnect, the client sends them in its `auth` frame, so that the gateway does not deliver
    /// those messages again.
    pub(crate) fn received_positions(&self) -> Vec<MailboxPosition> {
        self.received.keys().map(|&(priority, seq)| MailboxPosition { priority, seq }).collect()
    }

    /// Returns an acknowledgment for each remembered message that the application has acknowledged.
    /// The client sends them again after reconnecting.
    pub(crate) fn acks_to_resend(&self) -> Vec<AckItem> {
        let acknowledged = self.received.iter().filter(|(_, entry)| entry.is_acknowledged);
        acknowledged.map(|((priority, seq), _)| AckItem::Seq(*priority, *seq)).collect()
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn message(seq: u64, id: &str) -> ReceivedMessage {
        let text = json!({
            "message_id": id, "sender_id": "a", "recipient_id": "b", "content": "",
            "priority": "normal", "timestamp": 1, "seq": seq,
        });
        serde_json::from_value(text).unwrap()
    }

    fn seq(seq: u64) -> AckItem {
        AckItem::Seq(Priority::Normal, seq)
    }

    #[test]
    fn duplicate_position_is_detected() {
        let mut state = ResumeState::default();
        assert!(state.insert(&message(1, "m1")));
        assert!(!state.insert(&message(1, "m1")));
        // A message with the same id but a new sequence number is a different message, so it must
        // not count as a duplicate.
        assert!(state.insert(&message(2, "m1")));
        assert_eq!(state.received_positions().len(), 2);
    }

    #[test]
    fn acknowledged_messages_are_listed_for_resend() {
        let mut state = ResumeState::default();
        for number in 1..=3 {
            assert!(state.insert(&message(number, "same")));
        }
        let id = AckItem::Id(MessageId::new("same").unwrap());
        state.mark_acknowledged(&[id.clone(), seq(3), seq(9)]);
        assert_eq!(state.acks_to_resend(), [seq(1), seq(3)]);
        state.mark_acknowledged(&[id]);
        assert_eq!(state.acks_to_resend(), [seq(1), seq(2), seq(3)]);
    }

    #[test]
    fn oldest_entry_is_evicted_at_capacity() {
        let mut state = ResumeState::default();
        for number in 0..MAX_ENTRIES as u64 + 5 {
            assert!(state.insert(&message(number, "m")));
        }
        assert_eq!(state.received_positions().len(), MAX_ENTRIES);
        assert!(state.insert(&message(0, "m")), "the oldest entry should have been evicted");
    }
}
