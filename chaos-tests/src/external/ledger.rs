//! Checks the messages of one mailbox while a run continues. This module performs no I/O.
//!
//! The rules are those of the checkers `total_queue`, `duplicates` and `order`. Those checkers need
//! the whole history, whereas a ledger forgets settled messages, so that a run can last for days.
//! A mailbox has one sender, which numbers its messages from 0 and sends one at a time.

use std::{collections::BTreeMap, time::Duration};

use serde::Serialize;

/// The number of undelivered messages at which the sender pauses. It is below the default quotas of
/// a new device.
const MAX_UNDELIVERED: usize = 1_000;
/// The number of delivered messages that are remembered. It is more than a relay delivers without
/// an acknowledgement (2,048), so all older messages are acknowledged.
const MAX_DELIVERED: usize = 4_096;

/// A guarantee that a run checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Guarantee {
    /// Every accepted message arrives, and every registered device stays registered.
    Loss,
    /// No message is stored twice, arrives twice in one read, or returns after its acknowledgement.
    Duplicates,
    /// The messages of one mailbox and priority arrive in the order of their acceptance.
    Order,
    /// Every delivered message was sent, and is unchanged.
    Integrity,
    /// No mailbox stalls for longer than the limit.
    Downtime,
}

/// A violation of a guarantee.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) guarantee: Guarantee,
    /// The affected message, if it is known.
    pub(super) number: Option<u32>,
    pub(super) problem: &'static str,
}

/// A message as the recipient received it.
#[derive(Clone, Copy, Debug)]
pub(super) struct Delivery {
    /// The message's number, or `None` if its id does not belong to this mailbox.
    pub(super) number: Option<u32>,
    pub(super) seq: u64,
    /// Whether the content, sender and priority are unchanged.
    pub(super) is_intact: bool,
}

/// The meaning of a delivery.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Arrival {
    /// The message arrived for the first time. The mailbox had owed a delivery since the given
    /// time, unless the message arrived before the sender got its response.
    First { waiting_since: Option<Duration>, violation: Option<Violation> },
    /// An unacknowledged message arrived again in a new read, which is allowed.
    Redelivery,
    /// The delivery should not have happened.
    Invalid(Violation),
}

/// The result of the last read of a mailbox.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum FinalRead {
    /// The cluster has no more messages for the device.
    Empty,
    /// The cluster no longer knows the device.
    DeviceUnknown,
    /// The mailbox could not be read to its end.
    Failed,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum SendState {
    InFlight,
    AcceptedAt(Duration),
    /// The sender gave up. The message may still arrive, at any time.
    Abandoned,
}

#[derive(Clone, Copy, Debug)]
struct Received {
    priority: u8,
    seq: u64,
    read: u64,
    is_acknowledged: bool,
}

/// The delivered messages of one priority.
#[derive(Clone, Copy, Debug, Default)]
struct Queue {
    highest_seq: u64,
    highest_number: u32,
    /// The number of sequence numbers below `highest_seq` that have not arrived.
    missing_seqs: u64,
}

/// The messages of one mailbox that are not settled, or were settled recently.
#[derive(Debug, Default)]
pub(super) struct Ledger {
    next_number: u32,
    /// The priority and state of each message that was sent but has not arrived.
    undelivered: BTreeMap<u32, (u8, SendState)>,
    delivered: BTreeMap<u32, Received>,
    queues: [Queue; 4],
    read: u64,
    last_arrival: Duration,
}

impl Ledger {
    /// Records the start of a send and returns the message's number. Returns `None` if too many
    /// messages are undelivered.
    pub(super) fn start_send(&mut self, priority_of: impl Fn(u32) -> u8) -> Option<u32> {
        let number = self.next_number;
        if self.undelivered.len() >= MAX_UNDELIVERED {
            return None;
        }
        self.next_number = number.checked_add(1)?;
        self.undelivered.insert(number, (priority_of(number), SendState::InFlight));
        Some(number)
    }

    /// Records the end of a send. `accepted_at` is `None` if the sender gave up.
    pub(super) fn end_send(&mut self, number: u32, accepted_at: Option<Duration>) {
        if let Some((_, state)) = self.undelivered.get_mut(&number) {
            *state = accepted_at.map_or(SendState::Abandoned, SendState::AcceptedAt);
        }
    }

    /// Records the start of a read, which is a WebSocket session or one poll.
    pub(super) fn start_read(&mut self) {
        self.read += 1;
    }

    /// Records that the cluster confirmed the acknowledgement of a message.
    pub(super) fn acknowledge(&mut self, number: u32) {
        if let Some(received) = self.delivered.get_mut(&number) {
            received.is_acknowledged = true;
        }
    }

    /// Records and checks a delivery.
    pub(super) fn deliver(&mut self, delivery: Delivery, at: Duration) -> Arrival {
        let Delivery { number, seq, is_intact } = delivery;
        let violation = |guarantee, problem| Violation { guarantee, number, problem };
        let Some(number) = number.filter(|number| *number < self.next_number) else {
            let problem = "a message arrived that was not sent to this device";
            return Arrival::Invalid(violation(Guarantee::Integrity, problem));
        };
        let changed = violation(Guarantee::Integrity, "has another content, sender or priority");
        let Some((priority, state)) = self.undelivered.remove(&number) else {
            return match self.check_repeat(number, seq) {
                Some(problem) => Arrival::Invalid(violation(Guarantee::Duplicates, problem)),
                None if is_intact => Arrival::Redelivery,
                None => Arrival::Invalid(changed),
            };
        };
        self.delivered
            .insert(number, Received { priority, seq, read: self.read, is_acknowledged: false });
        if self.delivered.len() > MAX_DELIVERED {
            self.delivered.pop_first();
        }
        let problem = self.queues[usize::from(priority)].check_order(number, seq, state);
        let waiting_since = match state {
            SendState::AcceptedAt(accepted_at) => Some(accepted_at.max(self.last_arrival)),
            SendState::InFlight | SendState::Abandoned => None,
        };
        self.last_arrival = at;
        let misordered = problem.map(|problem| violation(Guarantee::Order, problem));
        Arrival::First { waiting_since, violation: (!is_intact).then_some(changed).or(misordered) }
    }

    fn check_repeat(&mut self, number: u32, seq: u64) -> Option<&'static str> {
        const RETURNED: &str = "arrived again after its acknowledgement";
        let Some(received) = self.delivered.get_mut(&number) else { return Some(RETURNED) };
        let previous_read = std::mem::replace(&mut received.read, self.read);
        if received.seq != seq {
            // The copy has used a sequence number, which must not count as a gap.
            let queue = &mut self.queues[usize::from(received.priority)];
            if seq == queue.highest_seq + 1 {
                queue.highest_seq = seq;
            }
            Some("was stored twice, with different sequence numbers")
        } else if previous_read == self.read {
            Some("arrived twice in one read")
        } else {
            received.is_acknowledged.then_some(RETURNED)
        }
    }

    /// Returns the number, priority and acceptance time of each accepted message that has not
    /// arrived.
    fn owed(&self) -> impl Iterator<Item = (u32, u8, Duration)> {
        self.undelivered.iter().filter_map(|(number, (priority, state))| match state {
            SendState::AcceptedAt(at) => Some((*number, *priority, *at)),
            SendState::InFlight | SendState::Abandoned => None,
        })
    }

    /// Returns the time since which the recipient has been waiting for an accepted message.
    pub(super) fn waiting_since(&self) -> Option<Duration> {
        self.owed().next().map(|(_, _, accepted_at)| accepted_at.max(self.last_arrival))
    }

    /// Returns the losses at the end of a run, and the number of accepted messages that may still
    /// arrive.
    pub(super) fn finish(&self, final_read: &FinalRead) -> (Vec<Violation>, u64) {
        let loss = |number, problem| Violation { guarantee: Guarantee::Loss, number, problem };
        let (mut losses, mut unverified) = (Vec::new(), 0);
        for (number, priority, _) in self.owed() {
            let was_overtaken = self.queues[usize::from(priority)].highest_number > number;
            if was_overtaken || *final_read != FinalRead::Failed {
                losses.push(loss(Some(number), "was accepted but never arrived"));
            } else {
                unverified += 1;
            }
        }
        // A gap also reveals the loss of a message whose sender never got a response.
        if losses.is_empty() && self.queues.iter().any(|queue| queue.missing_seqs > 0) {
            losses.push(loss(None, "the sequence numbers have a gap"));
        }
        (losses, unverified)
    }
}

impl Queue {
    fn check_order(&mut self, number: u32, seq: u64, state: SendState) -> Option<&'static str> {
        let is_late = number < self.highest_number && state != SendState::Abandoned;
        self.highest_number = self.highest_number.max(number);
        if seq <= self.highest_seq {
            self.missing_seqs = self.missing_seqs.saturating_sub(1);
            return Some("arrived after a message with the same or a higher sequence number");
        }
        // A restore from a backup makes the sequence numbers jump to a new epoch.
        if seq - self.highest_seq <= crate::checker::safety::order::MIN_EPOCH_JUMP {
            self.missing_seqs += seq - self.highest_seq - 1;
        }
        self.highest_seq = seq;
        is_late.then_some("arrived after a message that was sent later")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const AT: Duration = Duration::from_secs(1);

    fn ledger_with_accepted(count: u32) -> Ledger {
        let mut ledger = Ledger::default();
        for _ in 0..count {
            let number = ledger.start_send(|_| 1).unwrap();
            ledger.end_send(number, Some(AT));
        }
        ledger
    }

    fn deliver(ledger: &mut Ledger, number: u32, seq: u64) -> Option<Guarantee> {
        violated(ledger.deliver(Delivery { number: Some(number), seq, is_intact: true }, AT))
    }

    fn violated(arrival: Arrival) -> Option<Guarantee> {
        match arrival {
            Arrival::First { violation, .. } => violation.map(|violation| violation.guarantee),
            Arrival::Redelivery => None,
            Arrival::Invalid(violation) => Some(violation.guarantee),
        }
    }

    fn lost(ledger: &Ledger, final_read: &FinalRead) -> (Vec<Option<u32>>, u64) {
        let (losses, unverified) = ledger.finish(final_read);
        (losses.iter().map(|loss| loss.number).collect(), unverified)
    }

    #[test]
    fn missing_message_is_lost_only_with_evidence() {
        let mut ledger = ledger_with_accepted(3);
        assert_eq!(deliver(&mut ledger, 1, 2), None);
        assert_eq!(lost(&ledger, &FinalRead::Failed), (vec![Some(0)], 1));
        for final_read in [FinalRead::Empty, FinalRead::DeviceUnknown] {
            assert_eq!(lost(&ledger, &final_read), (vec![Some(0), Some(2)], 0));
        }
    }

    #[test]
    fn abandoned_message_may_be_missing_or_late_but_leaves_no_gap() {
        let start = || {
            let mut ledger = ledger_with_accepted(2);
            ledger.end_send(0, None);
            ledger
        };
        let mut ledger = start();
        assert_eq!(deliver(&mut ledger, 1, 1), None);
        assert_eq!(lost(&ledger, &FinalRead::Empty), (vec![], 0));
        assert_eq!(deliver(&mut ledger, 0, 2), None);
        let mut ledger = start();
        assert_eq!(deliver(&mut ledger, 1, 2), None);
        assert_eq!(lost(&ledger, &FinalRead::Empty), (vec![None], 0));
    }

    #[test]
    fn redelivery_is_allowed_only_in_new_read_before_acknowledgement() {
        let mut ledger = ledger_with_accepted(1);
        assert_eq!(deliver(&mut ledger, 0, 1), None);
        assert_eq!(deliver(&mut ledger, 0, 1), Some(Guarantee::Duplicates));
        ledger.start_read();
        assert_eq!(deliver(&mut ledger, 0, 1), None);
        ledger.start_read();
        assert_eq!(deliver(&mut ledger, 0, 2), Some(Guarantee::Duplicates));
        ledger.acknowledge(0);
        ledger.start_read();
        assert_eq!(deliver(&mut ledger, 0, 1), Some(Guarantee::Duplicates));
    }

    #[test]
    fn message_stored_twice_leaves_no_gap() {
        let mut ledger = ledger_with_accepted(2);
        let arrivals = [(0, 1), (0, 2), (1, 3)].map(|(n, seq)| deliver(&mut ledger, n, seq));
        assert_eq!(arrivals, [None, Some(Guarantee::Duplicates), None]);
        assert_eq!(lost(&ledger, &FinalRead::Empty), (vec![], 0));
    }

    #[test]
    fn swapped_messages_violate_order_but_are_not_lost() {
        for seqs in [[2, 1], [1, 2]] {
            let mut ledger = ledger_with_accepted(2);
            assert_eq!(deliver(&mut ledger, 1, seqs[0]), None);
            assert_eq!(deliver(&mut ledger, 0, seqs[1]), Some(Guarantee::Order));
            assert_eq!(lost(&ledger, &FinalRead::Empty), (vec![], 0));
        }
    }

    #[test]
    fn message_may_overtake_another_priority_and_its_own_response() {
        let mut ledger = ledger_with_accepted(1);
        let urgent = ledger.start_send(|_| 3).unwrap();
        assert_eq!(deliver(&mut ledger, urgent, 1), None);
        ledger.end_send(urgent, Some(AT));
        assert_eq!(deliver(&mut ledger, 0, 1), None);
        assert_eq!(lost(&ledger, &FinalRead::Empty), (vec![], 0));
    }

    #[test]
    fn changed_or_unsent_message_violates_integrity() {
        let mut ledger = ledger_with_accepted(1);
        for (number, is_intact) in [(None, true), (Some(1), true), (Some(0), false)] {
            let arrival = ledger.deliver(Delivery { number, seq: 1, is_intact }, AT);
            assert_eq!(violated(arrival), Some(Guarantee::Integrity));
        }
    }

    #[test]
    fn long_run_keeps_bounded_state_and_still_detects_old_duplicates() {
        let mut ledger = Ledger::default();
        for seq in 1..=3 * MAX_DELIVERED as u64 {
            let number = ledger.start_send(|_| 1).unwrap();
            assert_eq!(deliver(&mut ledger, number, seq), None);
        }
        assert_eq!((ledger.delivered.len(), ledger.undelivered.len()), (MAX_DELIVERED, 0));
        assert_eq!(deliver(&mut ledger, 0, 1), Some(Guarantee::Duplicates));
        let started = (0..2 * MAX_UNDELIVERED).filter_map(|_| ledger.start_send(|_| 1)).count();
        assert_eq!(started, MAX_UNDELIVERED);
    }
}
