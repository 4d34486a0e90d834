//! Checks sequence numbers for gaps and reordering, per mailbox and priority.

use std::collections::{BTreeMap, HashMap};

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{Event, Fault, History, MailboxNumber, MessageNumber, Operation, Phase},
};

/// The smallest jump of a sequence number that counts as a new epoch. An epoch is a time in
/// microseconds, and two restores are more than 1 s apart.
pub(crate) const MIN_EPOCH_JUMP: u64 = 1_000_000;

/// Identifies a queue by its mailbox and priority.
type QueueKey = (MailboxNumber, u8);

/// Checks the order of messages, separately for each mailbox and priority.
///
/// * Messages arrive with consecutive sequence numbers, starting at 1. Numbers may be missing only
///   if the relay reported them as skipped. After a restore from a backup, the numbers jump once
///   to a new epoch.
/// * If message B was sent after message A was accepted, B has the higher sequence number.
///
/// Only the first delivery of each message is checked. Redeliveries are allowed, because delivery
/// is at-least-once. The result's `checked_count` is the number of first deliveries.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("order");
    let mut queues: HashMap<QueueKey, SeqTracker> = HashMap::new();
    let mut restores = 0;
    for event in &history.events {
        match &event.operation {
            Operation::Deliver { mailbox, priority, seq, .. } => {
                let tracker = queues.entry((*mailbox, *priority)).or_default();
                tracker.on_delivered(&mut result, (*mailbox, *priority), (*seq, restores));
            }
            Operation::Fault { fault: Fault::Restore { .. }, .. } | Operation::AtRisk { .. } => {
                restores += u64::from(event.phase == Phase::Invoke);
            }
            Operation::Skipped { mailbox, priority, from, to, .. } => {
                queues.entry((*mailbox, *priority)).or_default().on_skipped(*from, *to);
            }
            _ => {}
        }
    }
    check_acceptance_order(history, &mut result);
    result
}

/// Tracks the sequence numbers delivered from one queue.
#[derive(Debug, Default)]
struct SeqTracker {
    /// The highest sequence number that this check has processed. Each number up to this one was
    /// delivered, was skipped by the relay, or has already been reported as missing.
    highest: u64,
    /// The ranges of sequence numbers above `highest` that the relay announced it will never
    /// deliver. Maps the first number of each range to the last.
    skipped: BTreeMap<u64, u64>,
    /// The ranges of sequence numbers that this check has already reported as missing. Maps the
    /// first number of each range to the last.
    missing: BTreeMap<u64, u64>,
    /// The number of times that the sequence numbers have jumped to a new epoch.
    epochs: u64,
}

impl SeqTracker {
    fn on_delivered(
        &mut self,
        result: &mut CheckResult,
        (mailbox, priority): QueueKey,
        (seq, restores): (u64, u64),
    ) {
        if seq <= self.highest {
            let is_late = self.missing.range(..=seq).next_back().is_some_and(|(_, to)| *to >= seq);
            if is_late {
                let highest = self.highest;
                result.add_anomaly(Anomaly::OutOfOrder { mailbox, priority, highest, seq });
            } else {
                result.repeat_count += 1;
            }
            return;
        }
        result.checked_count += 1;
        let expected = self.highest + 1;
        let is_new_epoch = seq - self.highest > MIN_EPOCH_JUMP && self.epochs < restores;
        self.epochs += u64::from(is_new_epoch);
        if seq > expected && !is_new_epoch {
            result.add_anomaly(Anomaly::Gap { mailbox, priority, expected, seq });
            self.missing.insert(expected, seq - 1);
        }
        self.highest = seq;
        self.advance_past_skipped();
    }

    fn on_skipped(&mut self, from: u64, to: u64) {
        self.skipped.insert(from, to);
        self.advance_past_skipped();
    }

    fn advance_past_skipped(&mut self) {
        while let Some((from, to)) = self.skipped.first_key_value().map(|(from, to)| (*from, *to)) {
            if from > self.highest + 1 {
                break;
            }
            self.skipped.pop_first();
            self.highest = self.highest.max(to);
        }
    }
}

fn check_acceptance_order(history: &History, result: &mut CheckResult) {
    let seqs: HashMap<MessageNumber, u64> = history
        .events
        .iter()
        .filter_map(|event| match &event.operation {
            Operation::Deliver { seq, message: Some(message), .. } => Some((*message, *seq)),
            _ => None,
        })
        .collect();
    let mut accepted: HashMap<QueueKey, u64> = HashMap::new();
    for Event { phase, operation, .. } in &history.events {
        let Operation::Send { mailbox, priority, message } = operation else { continue };
        let Some(seq) = seqs.get(message).copied() else { continue };
        let highest = accepted.entry((*mailbox, *priority)).or_default();
        match phase {
            // At this point, `highest` is the highest sequence number accepted before this send
            // started. This message must have a higher number.
            Phase::Invoke if seq <= *highest => result.add_anomaly(Anomaly::AcceptedOutOfOrder {
                mailbox: *mailbox,
                message: *message,
                seq,
                accepted_before: *highest,
            }),
            Phase::Ok => *highest = (*highest).max(seq),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::test_histories::{
            A, B, HistoryBuilder, append_op, delivery, replace_op, valid_history, without_op,
        },
        history::ReadId,
    };

    fn anomalies(history: &History) -> Vec<Anomaly> {
        check(history).anomalies
    }

    #[test]
    fn valid_history_passes_and_counts_first_deliveries() {
        let result = check(&valid_history());
        assert!(result.passed(), "{result:?}");
        assert_eq!((result.checked_count, result.repeat_count), (6, 1));
    }

    #[test]
    fn sequence_gap_is_reported() {
        let gap = Anomaly::Gap { mailbox: A, priority: 1, expected: 3, seq: 4 };
        assert_eq!(
            anomalies(&append_op(valid_history(), Phase::Ok, delivery(A, 102, 1, 4, 30))),
            [gap]
        );
    }

    #[test]
    fn gap_before_first_delivery_is_reported() {
        let history = without_op(valid_history(), |op| *op == delivery(B, 200, 1, 1, 20));
        let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 1, seq: 2 };
        assert_eq!(anomalies(&history), [gap]);
    }

    #[test]
    fn seqs_not_announced_as_skipped_are_reported_as_gap() {
        let history = without_op(valid_history(), |op| matches!(op, Operation::Skipped { .. }));
        let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 3, seq: 5 };
        assert_eq!(anomalies(&history), [gap]);
        let partial =
            Operation::Skipped { mailbox: B, read_id: ReadId(200), priority: 1, from: 3, to: 3 };
        let full =
            Operation::Skipped { mailbox: B, read_id: ReadId(200), priority: 1, from: 3, to: 4 };
        let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 4, seq: 5 };
        assert_eq!(anomalies(&replace_op(valid_history(), &full, partial)), [gap]);
    }

    #[test]
    fn swapped_deliveries_report_gap_and_out_of_order() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).send_ok(A, 1, 2).read(A, 100);
        builder.deliver(A, 100, 1, 2, 2).deliver(A, 100, 1, 1, 1);
        let gap = Anomaly::Gap { mailbox: A, priority: 1, expected: 1, seq: 2 };
        let order = Anomaly::OutOfOrder { mailbox: A, priority: 1, highest: 2, seq: 1 };
        assert_eq!(anomalies(&builder.build()), [gap, order]);
    }

    #[test]
    fn redelivered_seq_is_not_anomaly() {
        let history = append_op(valid_history(), Phase::Ok, delivery(B, 201, 1, 1, 20));
        let result = check(&history);
        assert!(result.passed());
        assert_eq!(result.repeat_count, 2);
    }

    #[test]
    fn seqs_are_independent_per_mailbox_and_priority() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).send_ok(A, 2, 2).send_ok(B, 1, 3);
        builder.deliver(A, 1, 2, 1, 2).deliver(B, 2, 1, 1, 3).deliver(A, 1, 1, 1, 1);
        assert_eq!(anomalies(&builder.build()), []);
    }

    #[test]
    fn seqs_violating_acceptance_order_are_reported() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).send_ok(A, 1, 2).read(A, 100);
        builder.deliver(A, 100, 1, 1, 2).deliver(A, 100, 1, 2, 1);
        let anomaly = Anomaly::AcceptedOutOfOrder {
            mailbox: A,
            message: MessageNumber(2),
            seq: 1,
            accepted_before: 2,
        };
        assert_eq!(anomalies(&builder.build()), [anomaly]);
    }

    #[test]
    fn concurrent_sends_may_take_either_order() {
        let mut builder = HistoryBuilder::default();
        builder.send(Phase::Invoke, A, 1, 1).send(Phase::Invoke, A, 1, 2);
        builder.send(Phase::Ok, A, 1, 1).send(Phase::Ok, A, 1, 2).read(A, 100);
        builder.deliver(A, 100, 1, 1, 2).deliver(A, 100, 1, 2, 1);
        assert_eq!(anomalies(&builder.build()), []);
    }

    #[test]
    fn empty_history_does_not_pass() {
        assert!(!check(&History::default()).passed());
    }
}
