use super::*;
use crate::checker::{
    TestOutcome,
    test_histories::{
        A, B, HistoryBuilder, append_op, delivery, intact, replace_op, send, valid_history,
        without_op,
    },
};

/// Returns the anomalies of all checks except the check of the order.
fn queue_anomalies(history: &History) -> Vec<Anomaly> {
    let MessageResults { loss, duplicates, integrity, .. } = check(history);
    [loss.anomalies, duplicates.anomalies, integrity.anomalies].concat()
}

fn order_anomalies(history: &History) -> Vec<Anomaly> {
    check(history).order.anomalies
}

fn check_live(history: &History) -> MessageChecker {
    let mut checker = MessageChecker::new(Mode::Live);
    for event in &history.events {
        checker.observe(event);
    }
    checker
}

fn lost(message: u64) -> Anomaly {
    Anomaly::Lost { mailbox: A, message: MessageNumber(message) }
}

#[test]
fn valid_history_passes_all_checks() {
    for results in [check(&valid_history()), check_live(&valid_history()).results()] {
        let results = Vec::from(results);
        assert!(results.iter().all(CheckResult::passed), "{results:?}");
        let counts: Vec<_> = results.iter().map(|r| (r.checked_count, r.repeat_count)).collect();
        assert_eq!(counts, [(5, 0), (7, 1), (6, 0), (7, 0)]);
    }
}

#[test]
fn accepted_but_undelivered_message_is_lost() {
    let history = without_op(valid_history(), |op| *op == delivery(A, 101, 1, 2, 11));
    assert_eq!(
        queue_anomalies(&history),
        [Anomaly::Lost { mailbox: A, message: MessageNumber(11) }]
    );
}

#[test]
fn undelivered_last_message_is_lost() {
    let history = without_op(valid_history(), |op| *op == delivery(B, 200, 1, 5, 24));
    assert_eq!(
        queue_anomalies(&history),
        [Anomaly::Lost { mailbox: B, message: MessageNumber(24) }]
    );
}

#[test]
fn undelivered_send_is_lost_only_if_accepted() {
    let mut history = valid_history();
    for event in &mut history.events {
        if event.operation == send(B, 1, 22) && event.phase == Phase::Unknown {
            event.phase = Phase::Ok;
        }
    }
    assert_eq!(
        queue_anomalies(&history),
        [Anomaly::Lost { mailbox: B, message: MessageNumber(22) }]
    );
}

#[test]
fn redelivery_after_confirmed_ack_is_reported() {
    let history = append_op(valid_history(), Phase::Ok, delivery(A, 102, 1, 2, 11));
    let redelivered = Anomaly::RedeliveredAfterAck { mailbox: A, message: MessageNumber(11) };
    assert_eq!(queue_anomalies(&history), [redelivered]);
}

#[test]
fn redelivery_in_read_started_before_ack_is_allowed() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).read(A, 1).deliver(A, 1, 1, 1, 1);
    let history = builder.read(A, 2).ack(A, &[1]).deliver(A, 2, 1, 1, 1).build();
    assert_eq!(queue_anomalies(&history), []);
}

#[test]
fn unsent_message_is_unexpected() {
    let unexpected = Anomaly::Unexpected { mailbox: A, priority: 1, seq: 3 };
    let history = append_op(valid_history(), Phase::Ok, delivery(A, 101, 1, 3, 99));
    assert_eq!(queue_anomalies(&history), *std::slice::from_ref(&unexpected));
    let foreign = Operation::Deliver(Delivery { message: None, ..intact(A, 101, 1, 3, 99) });
    assert_eq!(queue_anomalies(&append_op(valid_history(), Phase::Ok, foreign)), [unexpected]);
}

#[test]
fn delivery_of_rejected_message_is_unexpected() {
    let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 1, 6, 23));
    assert_eq!(
        queue_anomalies(&history),
        [Anomaly::Unexpected { mailbox: B, priority: 1, seq: 6 }]
    );
}

#[test]
fn message_in_wrong_mailbox_or_priority_is_misdelivered() {
    let misdelivered = |mailbox| Anomaly::Misdelivered { mailbox, message: MessageNumber(20) };
    let history = append_op(valid_history(), Phase::Ok, delivery(A, 101, 1, 3, 20));
    assert_eq!(queue_anomalies(&history), [misdelivered(A)]);
    let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 2, 1, 20));
    assert_eq!(queue_anomalies(&history), [misdelivered(B)]);
}

#[test]
fn corrupt_content_is_reported() {
    let tampered =
        Operation::Deliver(Delivery { integrity: Integrity::Corrupt, ..intact(A, 100, 3, 1, 12) });
    let history = replace_op(valid_history(), &delivery(A, 100, 3, 1, 12), tampered);
    let corrupted = Anomaly::Corrupted { mailbox: A, message: MessageNumber(12) };
    assert_eq!(queue_anomalies(&history), [corrupted]);
}

#[test]
fn message_stored_twice_is_reported() {
    let history = append_op(valid_history(), Phase::Ok, delivery(B, 200, 1, 6, 24));
    let duplicate = Anomaly::StoredTwice { mailbox: B, message: MessageNumber(24), seqs: [5, 6] };
    assert_eq!(queue_anomalies(&history), [duplicate]);
}

#[test]
fn reused_seq_is_reported() {
    let history =
        replace_op(valid_history(), &delivery(B, 200, 1, 2, 21), delivery(B, 200, 1, 1, 21));
    let reused = Anomaly::SeqReused { mailbox: B, priority: 1, seq: 1 };
    let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 2, seq: 5 };
    assert_eq!(order_anomalies(&history), [reused, gap]);
}

#[test]
fn pending_messages_in_final_read_are_reported() {
    let history =
        append_op(valid_history(), Phase::Ok, Operation::FinalRead { mailbox: A, pending: 2 });
    assert_eq!(queue_anomalies(&history), [Anomaly::NotDrained { mailbox: A, pending: 2 }]);
}

#[test]
fn run_without_final_read_or_accepted_messages_does_not_pass() {
    let without_final_read =
        without_op(valid_history(), |op| *op == Operation::FinalRead { mailbox: B, pending: 0 });
    assert!(!check(&without_final_read).loss.passed());
    let mut idle = HistoryBuilder::default();
    idle.send(Phase::Invoke, A, 1, 1).send(Phase::Unknown, A, 1, 1).final_read(A, 0);
    assert!(!check(&idle.build()).loss.passed());
}

#[test]
fn partial_history_fails_only_on_permanent_anomalies() {
    use crate::checker::has_anomaly_so_far;
    assert!(!has_anomaly_so_far(&valid_history()));
    let lost = without_op(valid_history(), |operation| {
        matches!(operation, Operation::Deliver(Delivery { message: Some(MessageNumber(24)), .. }))
    });
    assert!(
        !check(&lost).loss.passed() && !has_anomaly_so_far(&lost),
        "a missing message should not fail an unfinished run"
    );
    let duplicate =
        replace_op(valid_history(), &delivery(A, 101, 1, 1, 10), delivery(A, 101, 1, 7, 10));
    assert!(has_anomaly_so_far(&duplicate));
}

#[test]
fn sequence_gap_is_reported() {
    let gap = Anomaly::Gap { mailbox: A, priority: 1, expected: 3, seq: 4 };
    assert_eq!(
        order_anomalies(&append_op(valid_history(), Phase::Ok, delivery(A, 102, 1, 4, 30))),
        [gap]
    );
}

#[test]
fn gap_before_first_delivery_is_reported() {
    let history = without_op(valid_history(), |op| *op == delivery(B, 200, 1, 1, 20));
    let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 1, seq: 2 };
    assert_eq!(order_anomalies(&history), [gap]);
}

#[test]
fn seqs_not_announced_as_skipped_are_reported_as_gap() {
    let history = without_op(valid_history(), |op| matches!(op, Operation::Skipped { .. }));
    let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 3, seq: 5 };
    assert_eq!(order_anomalies(&history), [gap]);
    let partial =
        Operation::Skipped { mailbox: B, read_id: ReadId(200), priority: 1, from: 3, to: 3 };
    let full = Operation::Skipped { mailbox: B, read_id: ReadId(200), priority: 1, from: 3, to: 4 };
    let gap = Anomaly::Gap { mailbox: B, priority: 1, expected: 4, seq: 5 };
    assert_eq!(order_anomalies(&replace_op(valid_history(), &full, partial)), [gap]);
}

#[test]
fn swapped_deliveries_report_gap_and_out_of_order() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 1, 2).read(A, 100);
    builder.deliver(A, 100, 1, 2, 2).deliver(A, 100, 1, 1, 1);
    let gap = Anomaly::Gap { mailbox: A, priority: 1, expected: 1, seq: 2 };
    let order = Anomaly::OutOfOrder { mailbox: A, priority: 1, highest: 2, seq: 1 };
    assert_eq!(order_anomalies(&builder.build()), [gap, order]);
}

#[test]
fn redelivered_seq_is_not_anomaly() {
    let history = append_op(valid_history(), Phase::Ok, delivery(B, 201, 1, 1, 20));
    assert!(check(&history).order.passed());
}

#[test]
fn seqs_are_independent_per_mailbox_and_priority() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 2, 2).send_ok(B, 1, 3);
    builder.deliver(A, 1, 2, 1, 2).deliver(B, 2, 1, 1, 3).deliver(A, 1, 1, 1, 1);
    assert_eq!(order_anomalies(&builder.build()), []);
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
    assert_eq!(order_anomalies(&builder.build()), [anomaly]);
}

#[test]
fn concurrent_sends_may_take_either_order() {
    let mut builder = HistoryBuilder::default();
    builder.send(Phase::Invoke, A, 1, 1).send(Phase::Invoke, A, 1, 2);
    builder.send(Phase::Ok, A, 1, 1).send(Phase::Ok, A, 1, 2).read(A, 100);
    builder.deliver(A, 100, 1, 1, 2).deliver(A, 100, 1, 2, 1);
    assert_eq!(order_anomalies(&builder.build()), []);
}

#[test]
fn empty_history_does_not_pass() {
    assert!(!Vec::from(check(&History::default())).iter().any(CheckResult::passed));
}

#[test]
fn duplicate_is_reported_only_within_one_read() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 1, 2);
    let history =
        builder.deliver(A, 1, 1, 1, 1).deliver(A, 1, 1, 2, 2).deliver(A, 2, 1, 1, 1).build();
    assert!(check(&history).duplicates.passed());
    for read_id in [1, 2] {
        let history = append_op(history.clone(), Phase::Ok, delivery(A, read_id, 1, 1, 1));
        let duplicate = Anomaly::Duplicated { mailbox: A, priority: 1, seq: 1 };
        assert_eq!(queue_anomalies(&history), [duplicate]);
    }
}

#[test]
fn delivery_may_precede_response_unless_message_is_rejected() {
    let unexpected = Anomaly::Unexpected { mailbox: A, priority: 1, seq: 1 };
    for (phase, anomalies) in [(Phase::Ok, vec![]), (Phase::Fail, vec![unexpected])] {
        let mut builder = HistoryBuilder::default();
        builder.send(Phase::Invoke, A, 1, 1).deliver(A, 1, 1, 1, 1).send(phase, A, 1, 1);
        let history = builder.build();
        assert_eq!(queue_anomalies(&history), anomalies);
        assert_eq!(check_live(&history).undelivered_count(), 0);
    }
}

#[test]
fn message_with_unknown_outcome_may_arrive_late() {
    let mut builder = HistoryBuilder::default();
    builder.send(Phase::Invoke, A, 1, 1).send(Phase::Unknown, A, 1, 1).send_ok(A, 1, 2);
    let history = builder.deliver(A, 1, 1, 1, 2).deliver(A, 1, 1, 2, 1).build();
    assert_eq!(check_live(&history).anomaly_count(), 0);
}

#[test]
fn message_stored_twice_leaves_no_gap() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 1, 2).deliver(A, 1, 1, 1, 1).deliver(A, 1, 1, 2, 1);
    let history = builder.deliver(A, 2, 1, 1, 1).deliver(A, 2, 1, 3, 2).build();
    assert_eq!(order_anomalies(&history), []);
}

#[test]
fn live_checker_reports_missing_message_as_lost_only_with_evidence() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 1, 2).send_ok(A, 1, 3);
    let history = builder.deliver(A, 1, 1, 1, 2).build();
    let loss = |last| check_live(&append_op(history.clone(), Phase::Ok, last)).results().loss;
    assert_eq!(check_live(&history).results().loss.anomalies, [lost(1)]);
    assert_eq!(loss(Operation::FinalRead { mailbox: A, pending: 1 }).anomalies, [lost(1)]);
    assert_eq!(loss(Operation::FinalRead { mailbox: A, pending: 0 }).anomalies, [lost(1), lost(3)]);
    let anomalies = loss(Operation::DeviceUnknown { mailbox: A }).anomalies;
    assert_eq!(anomalies, [Anomaly::DeviceLost { mailbox: A }, lost(1), lost(3)]);

    let unread = check_live(&builder.send_ok(A, 1, 1).build()).results().loss;
    assert_eq!(unread.outcome(), TestOutcome::Inconclusive);
}

#[test]
fn continued_run_may_start_at_any_seq_but_still_finds_gaps_and_loss() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(A, 1, 2).send_ok(A, 1, 3).send_ok(A, 1, 4);
    let history = builder.deliver(A, 1, 1, 8, 2).deliver(A, 1, 1, 10, 4).final_read(A, 0).build();
    let mut checker = MessageChecker::new(Mode::Continued);
    for event in &history.events {
        checker.observe(event);
    }
    let MessageResults { loss, order, .. } = checker.results();
    assert_eq!(order.anomalies, [Anomaly::Gap { mailbox: A, priority: 1, expected: 9, seq: 10 }]);
    assert_eq!(loss.anomalies, [lost(1), lost(3)]);
}

#[test]
fn mailbox_without_sends_needs_no_final_read() {
    let mut builder = HistoryBuilder::default();
    builder.read(B, 1).send_ok(A, 1, 1).deliver(A, 1, 1, 1, 1).final_read(A, 0);
    let checker = check_live(&builder.build());
    assert_eq!(checker.recipients(), [A]);
    assert!(checker.results().loss.passed());
}

#[test]
fn unknown_device_is_reported_once_even_if_no_message_is_missing() {
    let unknown = Operation::DeviceUnknown { mailbox: A };
    let history = append_op(valid_history(), Phase::Ok, unknown.clone());
    let history = append_op(history, Phase::Ok, unknown);
    assert_eq!(queue_anomalies(&history), [Anomaly::DeviceLost { mailbox: A }]);
}

#[test]
fn live_checker_has_bounded_memory_and_still_judges_old_messages() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(B, 1, 0).read(B, 1).deliver(B, 1, 1, 1, 0).read(A, 1);
    for message in 1..MAX_SETTLED as u64 + 10 {
        builder.send_ok(A, 1, message).deliver(A, 1, 1, message, message).ack(A, &[message]);
    }
    // The message in mailbox B was never acknowledged, so it may arrive again.
    builder.deliver(B, 2, 1, 1, 0).deliver(A, 1, 1, 1, 1).deliver(A, 2, 1, 2, 2);
    let checker = check_live(&builder.build());
    assert_eq!(checker.messages.len(), MAX_SETTLED);
    let duplicate = Anomaly::Duplicated { mailbox: A, priority: 1, seq: 1 };
    let redelivered = Anomaly::RedeliveredAfterAck { mailbox: A, message: MessageNumber(2) };
    assert_eq!(checker.results().duplicates.anomalies, [duplicate, redelivered]);
    assert_eq!(checker.anomaly_count(), 2);
}
