//! Preserves the order of the messages that one connection sends. This module does no I/O.
//!
//! Messages with the same mailbox and priority are accepted in the order in which they were
//! submitted. A message is sent without waiting for the response to the previous message. Instead,
//! each message names its predecessor, and the shard accepts it only after that predecessor (see
//! [`crate::machine::SendOrder`]).
//!
//! If the shard rejects a message as out of order, the message is sent again after its predecessor.
//! If a caller stops waiting before the shard responds, its message is *abandoned*. An abandoned
//! message is sent again to learn its outcome, before any later message is sent.

use std::collections::VecDeque;

use crate::{
    machine::Enqueue,
    model::{MailboxKey, Priority},
};

/// Maximum memory per connection for abandoned messages. A message is abandoned if its caller
/// stopped waiting before the shard responded, and is kept so that it can be sent again. 1 MiB
/// equals the amount of data that may wait to be written to a connection.
const MAX_ABANDONED_BYTES: usize = 1024 * 1024;
/// Approximate memory used by a message in addition to its content.
const MESSAGE_OVERHEAD_BYTES: usize = 512;

/// A mailbox and a priority. Messages keep their send order only relative to other messages with
/// the same mailbox and priority.
type OrderKey = (MailboxKey, Priority);

#[derive(Debug)]
enum Stage {
    /// The message has been sent to the shard or is ready to be sent. `after` identifies the
    /// previous message, which the shard must accept first.
    InFlight { after: Option<(u128, u16)> },
    /// The message cannot be sent to the shard yet, because earlier messages of the connection must
    /// be sent or completed first.
    Waiting,
    /// The caller stopped waiting for a response, so it is unknown whether the shard stored the
    /// message. A later `send` call sends the message again to find out. The value is the message,
    /// or `None` while it is being sent again.
    Abandoned(Option<Box<Enqueue>>),
}

#[derive(Debug)]
struct PendingSend {
    /// Identifies the `send` call. Ids increase in the order in which the messages were submitted.
    id: u64,
    key: OrderKey,
    fingerprint: u128,
    /// The value of the sequencer's counter when the message was last sent to the shard, or 0 if it
    /// was never sent.
    sent_at: u64,
    stage: Stage,
}

impl PendingSend {
    /// Returns the hash and sequence number by which a later message names this message as its
    /// predecessor.
    fn token(&self) -> (u128, u16) {
        (self.fingerprint, sequence_number(self.id))
    }
}

/// The next action for a task that is sending a message to a shard in order.
#[derive(Debug, PartialEq)]
pub(crate) enum SendStep {
    /// Send the message to the shard now. If the value is `Some`, it identifies the previous
    /// message, which the shard must accept first.
    Send(Option<(u128, u16)>),
    /// First send this earlier message again, to learn whether the shard stored it. Its original
    /// caller stopped waiting before the shard responded.
    Resolve(u64, Box<Enqueue>),
    /// Do not send the message yet. Wait until earlier messages have been sent or completed.
    Wait,
}

/// Tracks one connection's messages that have no outcome yet, in submission order.
#[derive(Debug)]
pub(crate) struct SendSequencer {
    items: VecDeque<PendingSend>,
    /// A counter that provides the ids of `send` calls. It also records the order in which messages
    /// are sent, in `sent_at`.
    counter: u64,
    abandoned_bytes: usize,
}

impl SendSequencer {
    /// Creates the sequencer that orders one connection's outgoing messages. `seed` must be random,
    /// so that different connections use different sequence numbers.
    pub(crate) fn new(seed: u64) -> Self {
        Self { items: VecDeque::new(), counter: seed >> 1, abandoned_bytes: 0 }
    }

    /// Adds a message to the end of the connection's send order. Returns the id by which the other
    /// methods refer to this message.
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

    /// Returns the next action for the task that is sending the message `id`.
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
        // An earlier message has an unknown outcome and must be sent again. Only the task of the
        // first waiting message does that. The tasks of later messages keep waiting.
        if !previous.all(|item| matches!(item.stage, Stage::Abandoned(_))) {
            return SendStep::Wait;
        }
        let Some(enqueue) = abandoned.take() else { return SendStep::Wait };
        self.abandoned_bytes -= MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        SendStep::Resolve(first_id, enqueue)
    }

    /// Records that the shard rejected a message because its predecessor had not arrived. Returns
    /// the ids of the waiting messages whose tasks can now continue.
    pub(crate) fn on_out_of_order(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        self.items[index].stage = Stage::Waiting;
        self.release_ready(self.items[index].key)
    }

    /// Removes a message that is now known to be stored or rejected. Returns the ids of the waiting
    /// messages whose tasks can now continue.
    pub(crate) fn on_completed(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        let item = self.items.remove(index).expect("index_of returns a valid index");
        if self.items.is_empty() {
            // No messages are being sent. Replace the empty queue to free its buffer, so that idle
            // connections use less memory.
            self.items = VecDeque::new();
        }
        self.release_ready(item.key)
    }

    /// Records that the caller stopped waiting for the shard's response to a message. Returns the
    /// ids of the waiting messages whose tasks can now continue.
    pub(crate) fn on_abandoned(&mut self, id: u64, enqueue: Box<Enqueue>) -> Vec<u64> {
        let index = self.index_of(id);
        if self.items[index].sent_at == 0 {
            return self.on_completed(id);
        }
        self.abandoned_bytes += MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        self.items[index].stage = Stage::Abandoned(Some(enqueue));
        self.release_ready(self.items[index].key)
    }

    /// Returns `true` if this connection keeps more than `MAX_ABANDONED_BYTES` of messages whose
    /// outcome is unknown. The connection must then close, which ends the ordering guarantee that
    /// requires keeping those messages.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.abandoned_bytes > MAX_ABANDONED_BYTES
    }

    /// Marks waiting messages with the mailbox and priority `key` as ready to send. A message is
    /// ready if its predecessor has completed, or if its predecessor was sent more recently than
    /// the message itself.
    ///
    /// Returns the ids of the ready messages. The caller must wake their tasks in that order to
    /// preserve the message order.
    fn release_ready(&mut self, key: OrderKey) -> Vec<u64> {
        let mut previous: Option<(u64, (u128, u16))> = None;
        let mut is_behind_abandoned = false;
        let mut ready = Vec::new();
        for item in self.items.iter_mut().filter(|item| item.key == key) {
            match item.stage {
                // The oldest messages have an unknown outcome and must be sent again first. Skip
                // them, and wake the task of the first waiting message so that it sends them.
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

/// Converts the id of an outgoing message to the nonzero 16-bit sequence number that is sent to the
/// shard.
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

    /// Returns the hash and sequence number by which a later message names this message as its
    /// predecessor.
    fn token(id: u64, enqueue: &Enqueue) -> Option<(u128, u16)> {
        Some((enqueue.fingerprint, sequence_number(id)))
    }

    /// Adds one message for each id in `ids` to the sequencer. All messages are for the same
    /// mailbox.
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
        // The shard rejects `c` and `b` as out of order. Both must wait, because message `a` has
        // not completed yet.
        for (id, _) in [&sent[2], &sent[1]] {
            assert!(sequencer.on_out_of_order(*id).is_empty());
            assert_eq!(sequencer.next_step(*id), SendStep::Wait);
        }
        let late = sequencer.push(&message_to(1, "e"));
        assert_eq!(sequencer.next_step(late), SendStep::Send(token(sent[3].0, &sent[3].1)));
        assert_eq!(
            sequencer.on_completed(sent[0].0),
            [sent[1].0, sent[2].0],
            "the waiting messages should become ready to send in their original order"
        );
        assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(None));
        assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
        // The shard rejects message `d` as out of order. Its predecessor `c` has already been sent
        // again, so `d` can be sent again immediately.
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
        // The caller of message `c` stops waiting. `c` was never sent, so the shard cannot have
        // stored it, and it need not be sent later.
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
            "only the first waiting send should resend the earlier messages whose outcome is \
             unknown"
        );
        assert_eq!(
            sequencer.next_step(next[0].0),
            SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
        );
        assert_eq!(
            sequencer.next_step(next[0].0),
            SendStep::Wait,
            "a message with an unknown outcome should not be resent while it is already being \
             resent"
        );
        // The task that was resending message `a` also stops waiting. The task of the next message
        // must then resend `a`.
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
