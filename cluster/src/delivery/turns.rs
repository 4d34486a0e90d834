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
pub(super) enum SendStep {
    /// Send it behind this one.
    Send(Option<(u128, u16)>),
    /// First find out what became of this one, which its sender left behind.
    Resolve(u64, Box<Enqueue>),
    /// Wait until its turn has come.
    Wait,
}

/// See the module. Messages that have no outcome yet, in the order in which they came.
#[derive(Debug)]
pub(super) struct SendSequencer {
    items: VecDeque<PendingSend>,
    /// Numbers messages and moments.
    counter: u64,
    abandoned_bytes: usize,
}

impl SendSequencer {
    /// `start` is random: numbers of different connections differ.
    pub(super) fn new(seed: u64) -> Self {
        Self { items: VecDeque::new(), counter: seed >> 1, abandoned_bytes: 0 }
    }

    /// Takes a message in; answers by which id it goes here.
    pub(super) fn push(&mut self, enqueue: &Enqueue) -> u64 {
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
    pub(super) fn next_step(&mut self, id: u64) -> SendStep {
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
    pub(super) fn on_out_of_order(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        self.items[index].stage = Stage::Waiting;
        self.release_ready(self.items[index].key)
    }

    /// A message has its outcome. Answers whose turn has come.
    pub(super) fn on_completed(&mut self, id: u64) -> Vec<u64> {
        let index = self.index_of(id);
        let item = self.items.remove(index).expect("it was found");
        if self.items.is_empty() {
            // An idle connection owns no queue.
            self.items = VecDeque::new();
        }
        self.release_ready(item.key)
    }

    /// The sender of a message gives up. Answers whose turn has come.
    pub(super) fn on_abandoned(&mut self, id: u64, enqueue: Box<Enqueue>) -> Vec<u64> {
        let index = self.index_of(id);
        if self.items[index].sent_at == 0 {
            return self.on_completed(id);
        }
        self.abandoned_bytes += MESSAGE_OVERHEAD_BYTES + enqueue.content.len();
        self.items[index].stage = Stage::Abandoned(Some(enqueue));
        self.release_ready(self.items[index].key)
    }

    /// Whether so much was left behind that the connection has to end: its order ends with it.
    pub(super) fn is_over_limit(&self) -> bool {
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
pub(super) fn sequence_number(id: u64) -> u16 {
    u16::try_from(id % u64::from(u16::MAX)).expect("a remainder is less") + 1
}

#[cfg(test)]
#[path = "turns_test.rs"]
mod tests;
