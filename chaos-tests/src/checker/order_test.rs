use super::*;
use crate::{
    checker::histories::{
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
    let full = Operation::Skipped { mailbox: B, read_id: ReadId(200), priority: 1, from: 3, to: 4 };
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
