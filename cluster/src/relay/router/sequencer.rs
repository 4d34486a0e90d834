//! In which order the messages of one connection go out: pure.
//!
//! Those to one mailbox in one priority, a *lane*, are accepted in the order in which they came, and all
//! are under way at once: each names the one before it, and the shard takes it only after that one
//! ([`crate::machine::Turn`]). What was refused so goes out again behind the one it waits for. A message
//! that nobody knows the outcome of is brought to its end before anything behind it goes out.

use std::collections::VecDeque;

use crate::{
    machine::Enqueue,
    model::{MailboxKey, Priority},
};

/// Bytes of messages whose senders gave up without an outcome, with what each takes. 1 MiB: as much as a
/// connection is pushed ahead.
const MAX_ABANDONED_BYTES: usize = 1024 * 1024;
/// What a message takes beside its content, roughly.
const MESSAGE_OVERHEAD_BYTES: usize = 512;

/// What keeps its order.
type OrderKey = (MailboxKey, Priority);

#[derive(Debug)]
enum Stage {
    /// It goes, or went, out behind `after`.
    InFlight { after: Option<(u128, u16)> },
    /// It waits for those before it.
    Waiting,
    /// Its sender gave up, and the shard may have it or not; `None` while another one's sender asks.
    Abandoned(Option<Box<Enqueue>>),
}

#[derive(Debug)]
struct PendingSend {
    /// Ascending.
    id: u64,
    key: OrderKey,
    fingerprint: u128,
    /// When it last went out; 0 before.
    sent_at: u64,
    stage: Stage,
}

impl PendingSend {
    /// How those behind it name it.
    fn token(&self) -> (u128, u16) {
        (self.fingerprint, sequence_number(self.id))
    }
}

/// What the sender of a message has to do.
#[derive(Debug, PartialEq)]
pub(crate) enum SendStep {
    /// Send it behind this one.
    Send(Option<(u128, u16)>),
    /// First find out what became of this one, which its sender left behind.
    Resolve(u64, Box<Enqueue>),
    /// Wait until its turn has come.
    Wait,
}

/// See the module. Messages that have no outcome yet, in the order in which they came.
#[derive(Debug)]
pub(crate) struct SendSequencer {
    items: VecDeque<PendingSend>,
    /// Numbers messages and moments.
    counter: u64,
    abandoned_bytes: usize,
}

impl SendSequencer {
    /// `start` is random: numbers of different connections differ.
    pub(crate) fn new(seed: u64) -> Self {
        Self { items: VecDeque::new(), counter: seed >> 1, abandoned_bytes: 0 }
    }

    /// Takes a message in; answers by which id it goes here.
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

    /// What the sender of `id` has to do.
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
        // Those alive have to wait for it as well: the first of them asks.
        if !previous.all(|item| matches!(item.stage, Stage::Abandoned(_))) {
            return SendStep::Wait;
        }
        let Some(enqueue) = abandoned.take() else { return SendStep::Wait };
        self.abandoned_bytes -= MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        SendStep::Resolve(first_id, enqueue)
    }

    /// The shard refused a message: it was not its turn. Answers whose turn has come.
    pub(crate) fn on_out_of_order(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        self.items[index].stage = Stage::Waiting;
        self.release_ready(self.items[index].key)
    }

    /// A message has its outcome. Answers whose turn has come.
    pub(crate) fn on_completed(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        let item = self.items.remove(index).expect("it was found");
        if self.items.is_empty() {
            // An idle connection owns no queue.
            self.items = VecDeque::new();
        }
        self.release_ready(item.key)
    }

    /// The sender of a message gives up. Answers whose turn has come.
    pub(crate) fn on_abandoned(&mut self, id: u64, enqueue: Box<Enqueue>) -> Vec<u64> {
        let index = self.index_of(id);
        if self.items[index].sent_at == 0 {
            return self.on_completed(id);
        }
        self.abandoned_bytes += MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        self.items[index].stage = Stage::Abandoned(Some(enqueue));
        self.release_ready(self.items[index].key)
    }

    /// Whether so much was left behind that the connection has to end: its order ends with it.
    pub(crate) fn is_over_limit(&self) -> bool {
        self.abandoned_bytes > MAX_ABANDONED_BYTES
    }

    /// Lets go, in their order, those of a lane whose predecessor is settled or went out after them.
    /// Answers whose turn has come: they are to be told in this order, so that they go out in it.
    fn release_ready(&mut self, key: OrderKey) -> Vec<u64> {
        let mut previous: Option<(u64, (u128, u16))> = None;
        let mut is_behind_abandoned = false;
        let mut ready = Vec::new();
        for item in self.items.iter_mut().filter(|item| item.key == key) {
            match item.stage {
                // The first that waits behind them asks for those that are left.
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
        self.items.binary_search_by_key(&id, |item| item.id).expect("it has no outcome yet")
    }
}

/// The number that a message goes by in the shard, never 0.
pub(crate) fn sequence_number(id: u64) -> u16 {
    u16::try_from(id % u64::from(u16::MAX)).expect("a remainder is less") + 1
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::test_support::message;

    /// Message `id` to mailbox `to`.
    fn message_to(mailbox: u8, id: &str) -> Enqueue {
        message(mailbox, "sender", id, id)
    }

    /// How those behind it name a message.
    fn token(id: u64, enqueue: &Enqueue) -> Option<(u128, u16)> {
        Some((enqueue.fingerprint, sequence_number(id)))
    }

    /// Takes messages to mailbox 1 in.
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
            "other recipients wait for nobody"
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
        // `a` is still on its way.
        for (id, _) in [&sent[2], &sent[1]] {
            assert!(sequencer.on_out_of_order(*id).is_empty());
            assert_eq!(sequencer.next_step(*id), SendStep::Wait);
        }
        let late = sequencer.push(&message_to(1, "e"));
        assert_eq!(sequencer.next_step(late), SendStep::Send(token(sent[3].0, &sent[3].1)));
        assert_eq!(sequencer.on_completed(sent[0].0), [sent[1].0, sent[2].0], "in their order");
        assert_eq!(sequencer.next_step(sent[1].0), SendStep::Send(None));
        assert_eq!(sequencer.next_step(sent[2].0), SendStep::Send(token(sent[1].0, &sent[1].1)));
        // The refusal of its first attempt comes late: the one before it went out since.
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
        // It gives up: nobody was asked for it, so nothing is left behind.
        assert!(sequencer.on_abandoned(next, Box::new(message_to(1, "c"))).is_empty());
        assert_eq!(sequencer.on_completed(sent[0].0), [sent[1].0]);
        assert!(sequencer.on_completed(sent[1].0).is_empty());
        assert_eq!(sequencer.items.capacity(), 0, "an idle connection owns no queue");
    }

    #[test]
    fn abandoned_message_is_resolved_before_next_send() {
        let mut sequencer = SendSequencer::new(0);
        let sent = push_all(&mut sequencer, &["a", "b"]);
        for (id, enqueue) in sent.clone() {
            sequencer.on_abandoned(id, Box::new(enqueue));
        }
        let next = push_all(&mut sequencer, &["c", "d"]);
        assert_eq!(sequencer.next_step(next[1].0), SendStep::Wait, "the first one asks");
        assert_eq!(
            sequencer.next_step(next[0].0),
            SendStep::Resolve(sent[0].0, Box::new(sent[0].1.clone()))
        );
        assert_eq!(sequencer.next_step(next[0].0), SendStep::Wait, "it is asked for already");
        // It gives up as well, and the next one takes over.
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
