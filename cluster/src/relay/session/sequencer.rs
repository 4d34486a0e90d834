//! Orders the messages that one connection sends. This module does no I/O.
//!
//! Messages with the same mailbox and priority are accepted in the order in which they were
//! submitted. They are pipelined: each message references its predecessor, and the shard accepts it
//! only after that predecessor (see [`crate::machine::SendOrder`]).
//!
//! A message that is rejected as out of order is resent after its predecessor. A message with an
//! unknown outcome is resolved before any later message is sent.

use std::collections::VecDeque;

use crate::{
    machine::Enqueue,
    model::{MailboxKey, Priority},
};

/// Maximum total size of abandoned messages per connection, including overhead. 1 MiB matches the
/// amount that is pushed ahead to a connection.
const MAX_ABANDONED_BYTES: usize = 1024 * 1024;
/// Approximate memory used by a message in addition to its content.
const MESSAGE_OVERHEAD_BYTES: usize = 512;

/// The scope of ordering: messages with the same mailbox and priority keep their order.
type OrderKey = (MailboxKey, Priority);

#[derive(Debug)]
enum Stage {
    /// The message is sent or ready to send. `after` identifies its predecessor.
    InFlight { after: Option<(u128, u16)> },
    /// The message waits for earlier messages before it can be sent.
    Waiting,
    /// The caller gave up, and the shard may or may not have stored the message. Holds `None` while
    /// another send is resolving the message.
    Abandoned(Option<Box<Enqueue>>),
}

#[derive(Debug)]
struct PendingSend {
    /// Send id, which increases in submission order.
    id: u64,
    key: OrderKey,
    fingerprint: u128,
    /// Logical time of the message's last send, or 0 if it was never sent.
    sent_at: u64,
    stage: Stage,
}

impl PendingSend {
    /// Returns the token by which a later message references this message as its predecessor.
    fn token(&self) -> (u128, u16) {
        (self.fingerprint, sequence_number(self.id))
    }
}

/// The next action for the task that sends a message.
#[derive(Debug, PartialEq)]
pub(crate) enum SendStep {
    /// Send the message, referencing this predecessor if there is one.
    Send(Option<(u128, u16)>),
    /// First resend this earlier, abandoned message to determine its outcome.
    Resolve(u64, Box<Enqueue>),
    /// Wait until earlier messages have made progress.
    Wait,
}

/// Tracks one connection's messages that have no outcome yet, in submission order.
#[derive(Debug)]
pub(crate) struct SendSequencer {
    items: VecDeque<PendingSend>,
    /// Logical clock that provides send ids and `sent_at` values.
    counter: u64,
    abandoned_bytes: usize,
}

impl SendSequencer {
    /// Creates a sequencer. `seed` must be random, so that different connections use different
    /// sequence numbers.
    pub(crate) fn new(seed: u64) -> Self {
        Self { items: VecDeque::new(), counter: seed >> 1, abandoned_bytes: 0 }
    }

    /// Adds a message and returns its send id.
    pub(crate) fn push(&mut self, enqueue: &Enqueue) -> u64 {
        let key = (enqueue.mailbox, enqueue.priority);
        let previous = self.items.iter().rev().find(|item| item.key == key);
        let stage = match previous {
            None => Stage::InFlight { after: None },
            Some(previous) if matches!(previous.stage, Stage::InFlight { .. }) => {
                Stage::InFlight { after: Some(previous.token()) }
            }
            Some(_) => Stage::Waiting,
        };
        let id = self.tick();
        let sent_at = if matches!(stage, Stage::Waiting) { 0 } else { id };
        self.items.push_back(PendingSend {
            id,
            key,
            fingerprint: enqueue.fingerprint,
            sent_at,
            stage,
        });
        id
    }

    /// Returns the next action for send `id`.
    pub(crate) fn next_step(&mut self, id: u64) -> SendStep {
        let index = self.index_of(id);
        if let Stage::InFlight { after } = self.items[index].stage {
            return SendStep::Send(after);
        }
        let key = self.items[index].key;
        let mut previous = self.items.range_mut(..index).filter(|item| item.key == key);
        let Some(first) = previous.next() else { return SendStep::Wait };
        let (first_id, Stage::Abandoned(abandoned)) = (first.id, &mut first.stage) else {
            return SendStep::Wait;
        };
        // Only the first waiting send resolves an abandoned message. Later sends keep waiting.
        if !previous.all(|item| matches!(item.stage, Stage::Abandoned(_))) {
            return SendStep::Wait;
        }
        let Some(enqueue) = abandoned.take() else { return SendStep::Wait };
        self.abandoned_bytes -= MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        SendStep::Resolve(first_id, enqueue)
    }

    /// Records that the shard rejected a message as out of order. Returns the ids of the sends that
    /// are now ready.
    pub(crate) fn on_out_of_order(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        self.items[index].stage = Stage::Waiting;
        self.release_ready(self.items[index].key)
    }

    /// Removes a message whose outcome is known. Returns the ids of the sends that are now ready.
    pub(crate) fn on_completed(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        let item = self.items.remove(index).expect("index_of returns a valid index");
        if self.items.is_empty() {
            // Free the queue's allocation, so that idle connections use less memory.
            self.items = VecDeque::new();
        }
        self.release_ready(item.key)
    }

    /// Records that a message's caller gave up. Returns the ids of the sends that are now ready.
    pub(crate) fn on_abandoned(&mut self, id: u64, enqueue: Box<Enqueue>) -> Vec<u64> {
        let index = self.index_of(id);
        if self.items[index].sent_at == 0 {
            return self.on_completed(id);
        }
        self.abandoned_bytes += MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        self.items[index].stage = Stage::Abandoned(Some(enqueue));
        self.release_ready(self.items[index].key)
    }

    /// Returns `true` if abandoned messages exceed the size limit. The connection must then close,
    /// which ends its ordering guarantee.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.abandoned_bytes > MAX_ABANDONED_BYTES
    }

    /// Releases the waiting sends for `key` whose predecessor has completed or was sent more
    /// recently.
    ///
    /// Returns their ids. The caller must wake the sends in that order to preserve message order.
    fn release_ready(&mut self, key: OrderKey) -> Vec<u64> {
        let mut previous: Option<(u64, (u128, u16))> = None;
        let mut is_behind_abandoned = false;
        let mut ready = Vec::new();
        for item in self.items.iter_mut().filter(|item| item.key == key) {
            match item.stage {
                // The first waiting send resolves the abandoned messages in front of it.
                Stage::Abandoned(_) if previous.is_none() => {
                    is_behind_abandoned = true;
                    continue;
                }
                Stage::Waiting if is_behind_abandoned => {
                    ready.push(item.id);
                    break;
                }
                Stage::InFlight { .. } if !is_behind_abandoned => {}
                Stage::Waiting if previous.is_none_or(|(sent_at, _)| sent_at > item.sent_at) => {
                    self.counter += 1;
                    item.sent_at = self.counter;
                    item.stage = Stage::InFlight { after: previous.map(|(_, token)| token) };
                    ready.push(item.id);
                }
                _ => break,
            }
            previous = Some((item.sent_at, item.token()));
        }
        ready
    }

    fn tick(&mut self) -> u64 {
        self.counter += 1;
        self.counter
    }

    fn index_of(&self, id: u64) -> usize {
        self.items
            .binary_search_by_key(&id, |item| item.id)
            .expect("a send stays in the queue until its outcome is known")
    }
}

/// Converts a send id to the nonzero sequence number that is sent to the shard.
pub(crate) fn sequence_number(id: u64) -> u16 {
    u16::try_from(id % u64::from(u16::MAX)).expect("a remainder modulo u16::MAX fits in u16") + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::test_support::message;

    /// Builds a test message with the given mailbox and id.
    fn message_to(mailbox: u8, id: &str) -> Enqueue {
        message(mailbox, "sender", id, id)
    }

    /// Returns the token by which a later message references this message.
    fn token(id: u64, enqueue: &Enqueue) -> Option<(u128, u16)> {
        Some((enqueue.fingerprint, sequence_number(id)))
    }

    /// Adds messages for mailbox 1 to the sequencer.
    fn push_all(sequencer: &mut SendSequencer, ids: &[&str]) -> Vec<(u64, Enqueue)> {
        ids.iter().map(|id| (sequencer.push(&message_to(1, id)), message_to(1, id))).collect()
    }

    #[test]
    fn messages_are_pipelined_and_reference_their_predecessor() {
        let mut sequencer = SendSequencer::new(7);
        let sent = push_all(&mut sequencer, &["a", "b", "c"]);
        let other_mailbox = sequencer.push(&message_to(2, "d"));
        assert_eq!(
            sequencer.next_step(other_mailbox),
            SendStep::Send(None),
            "a message to another recipient should have no predecessor"
        );
        assert_eq!(sequencer.next_step(sent[0].0), SendStep::Send(None));
        assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(token(sent[0].0, &sent[0].1)));
        assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
        assert!(sequencer.on_completed(sent[1].0).is_empty());
        let next = sequencer.push(&message_to(1, "e"));
        assert_eq!(sequencer.next_step(next), SendStep::Send(token(sent[2].0, &sent[2].1)));
    }

    #[test]
    fn out_of_order_messages_are_resent_after_predecessor_completes() {
        let mut sequencer = SendSequencer::new(0);
        let sent = push_all(&mut sequencer, &["a", "b", "c", "d"]);
        // Message `a` is still in flight.
        for (id, _) in [&sent[2], &sent[1]] {
            assert!(sequencer.on_out_of_order(*id).is_empty());
            assert_eq!(sequencer.next_step(*id), SendStep::Wait);
        }
        let late = sequencer.push(&message_to(1, "e"));
        assert_eq!(sequencer.next_step(late), SendStep::Send(token(sent[3].0, &sent[3].1)));
        assert_eq!(
            sequencer.on_completed(sent[0].0),
            [sent[1].0, sent[2].0],
            "waiting sends should be released in order"
        );
        assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(None));
        assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
        // The rejection of `d` arrives after its predecessor was resent, so `d` is ready
        // immediately.
        assert_eq!(sequencer.on_out_of_order(sent[3].0), [sent[3].0]);
        assert_eq!(sequencer.next_step(sent[3].0), SendStep::Send(token(sent[2].0, &sent[2].1)));
    }

    #[test]
    fn new_messages_queue_behind_waiting_messages() {
        let mut sequencer = SendSequencer::new(0);
        let sent = push_all(&mut sequencer, &["a", "b"]);
        sequencer.on_out_of_order(sent[1].0);
        let next = sequencer.push(&message_to(1, "c"));
        assert_eq!(sequencer.next_step(next), SendStep::Wait);
        // Message `c` was never sent, so abandoning it leaves nothing to resolve.
        assert!(sequencer.on_abandoned(next, Box::new(message_to(1, "c"))).is_empty());
        assert_eq!(sequencer.on_completed(sent[0].0), [sent[1].0]);
        assert!(sequencer.on_completed(sent[1].0).is_empty());
        assert_eq!(sequencer.items.capacity(), 0, "an idle sequencer should free its queue");
    }

    #[test]
    fn abandoned_message_is_resolved_before_next_send() {
        let mut sequencer = SendSequencer::new(0);
        let sent = push_all(&mut sequencer, &["a", "b"]);
        for (id, enqueue) in sent.clone() {
            sequencer.on_abandoned(id, Box::new(enqueue));
        }
        let next = push_all(&mut sequencer, &["c", "d"]);
        assert_eq!(
            sequencer.next_step(next[1].0),
            SendStep::Wait,
            "only the first waiting send should resolve abandoned messages"
        );
        assert_eq!(
            sequencer.next_step(next[0].0),
            SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
        );
        assert_eq!(
            sequencer.next_step(next[0].0),
            SendStep::Wait,
            "an abandoned message should not be resolved twice at once"
        );
        // The resolving send gives up too, and the next send takes over.
        assert_eq!(sequencer.on_abandoned(sent[0].0, Box::new(sent[0].1.clone())), [next[0].0]);
        assert_eq!(sequencer.on_abandoned(next[0].0, Box::new(next[0].1.clone())), [next[1].0]);
        assert_eq!(
            sequencer.next_step(next[1].0),
            SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
        );
        assert_eq!(sequencer.on_completed(sent[0].0), [next[1].0]);
        assert_eq!(
            sequencer.next_step(next[1].0),
            SendStep::Resolve(sent[1].0, Box::new(sent[1].1.clone()))
        );
        assert_eq!(sequencer.on_completed(sent[1].0), [next[1].0]);
        assert_eq!(sequencer.next_step(next[1].0), SendStep::Send(None));
        assert_eq!(sequencer.abandoned_bytes, 0);
    }

    #[test]
    fn abandoned_bytes_are_bounded() {
        let mut sequencer = SendSequencer::new(0);
        let mut number = 0;
        while !sequencer.is_over_limit() {
            number += 1;
            let enqueue = Enqueue { content: vec![0; 10_000].into(), ..message_to(number, "m") };
            let id = sequencer.push(&enqueue);
            sequencer.on_abandoned(id, Box::new(enqueue));
        }
        assert!(usize::from(number) <= 1 + MAX_ABANDONED_BYTES / 10_000);
    }
}
