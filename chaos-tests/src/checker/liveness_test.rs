use super::*;
use crate::checker::histories::{A, B, HistoryBuilder};

const EXPECTATION: Expectation =
    Expectation::three_nodes(Duration::from_secs(10), Duration::from_secs(2));

fn kill(nodes: &[u16]) -> Fault {
    Fault::Kill { nodes: nodes.to_vec() }
}

/// Traffic in both mailboxes, a fault, `pause` without any in `B` while `A` goes on.
fn history_with_downtime(fault: Fault, downtime: Duration) -> History {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(B, 1, 2).fault(fault);
    let mut message = 10;
    let mut elapsed = Duration::ZERO;
    while elapsed < downtime {
        builder.wait(Duration::from_millis(80)).send_ok(A, 1, message);
        elapsed += Duration::from_millis(100);
        message += 1;
    }
    for _ in 0..5 {
        builder.send_ok(B, 1, message).send_ok(A, 1, message + 1);
        message += 2;
    }
    builder.build()
}

#[test]
fn short_downtime_passes_and_is_measured() {
    let (result, downtimes) =
        check(&history_with_downtime(kill(&[1]), Duration::from_millis(500)), &EXPECTATION);
    assert!(result.passed(), "{result:?}");
    let [downtime] = &downtimes[..] else { panic!("one fault") };
    assert_eq!(downtime.mailbox, B);
    assert!(downtime.quorum_available);
    assert!((500..600).contains(&downtime.worst_mailbox.as_millis()), "{downtime}");
    assert!(downtime.cluster_wide.as_millis() <= 110, "{downtime}");
}

#[test]
fn long_downtime_in_one_mailbox_is_reported() {
    let (result, _) =
        check(&history_with_downtime(kill(&[1]), Duration::from_secs(3)), &EXPECTATION);
    let [Anomaly::Stalled { mailbox: B, downtime, .. }] = &result.anomalies[..] else {
        panic!("{result:?}");
    };
    assert!((3000..3200).contains(&downtime.as_millis()));
}

#[test]
fn mailbox_that_never_recovers_is_reported() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).send_ok(B, 1, 2).send(Phase::Invoke, B, 1, 3).fault(kill(&[3]));
    for message in 10..60 {
        builder.wait(Duration::from_millis(80)).send_ok(A, 1, message);
    }
    let (result, downtimes) = check(&builder.build(), &EXPECTATION);
    assert!(matches!(result.anomalies[..], [Anomaly::Stalled { mailbox: B, .. }]), "{result:?}");
    assert!(downtimes[0].worst_mailbox > Duration::from_secs(4), "{downtimes:?}");
}

#[test]
fn downtime_in_middle_of_window_is_reported() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).fault(kill(&[1])).send_ok(A, 1, 2).wait(Duration::from_secs(3));
    builder.send_ok(A, 1, 3);
    let (result, _) = check(&builder.build(), &EXPECTATION);
    assert!(matches!(result.anomalies[..], [Anomaly::Stalled { mailbox: A, .. }]), "{result:?}");
}

#[test]
fn downtime_is_allowed_during_quorum_loss_and_recovery() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).fault(kill(&[1, 2, 3])).wait(Duration::from_secs(3));
    builder.fault(Fault::Restart { nodes: vec![1, 2, 3] }).wait(Duration::from_secs(4));
    builder.send_ok(A, 1, 2).send_ok(A, 1, 3);
    let (result, downtimes) = check(&builder.build(), &EXPECTATION);
    assert!(result.passed(), "{result:?}");
    assert!(downtimes.iter().all(|downtime| !downtime.quorum_available), "{downtimes:?}");
    assert!(downtimes[1].worst_mailbox > Duration::from_secs(4), "{downtimes:?}");
}

/// Traffic, a partition in one direction that `phase` says came about or not, a pause after it, and
/// another after the next fault.
fn history_with_partition(phase: Phase) -> History {
    let partition = Fault::Partition {
        shape: "one-way".to_owned(),
        cuts: vec![(1, 2), (1, 3), (2, 3)],
        clients: Vec::new(),
    };
    let partition =
        |reason| Operation::Fault { fault: partition.clone(), targets: Vec::new(), reason };
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).push(Phase::Invoke, partition(None));
    builder.push(phase, partition(Some("nft cannot be run".to_owned())));
    builder.send_ok(A, 1, 2).fault(kill(&[1])).wait(Duration::from_secs(3)).send_ok(A, 1, 3);
    builder.build()
}

#[test]
fn skipped_fault_does_not_excuse_downtime() {
    let (skipped, downtimes) = check(&history_with_partition(Phase::Fail), &EXPECTATION);
    assert!(matches!(skipped.anomalies[..], [Anomaly::Stalled { .. }]), "{skipped:?}");
    assert_eq!(downtimes.len(), 1, "nothing is measured after it: {downtimes:?}");
    for phase in [Phase::Ok, Phase::Unknown] {
        assert!(check(&history_with_partition(phase), &EXPECTATION).0.passed(), "{phase:?}");
    }
}

#[test]
fn downtime_after_restart_is_reported() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).fault(kill(&[1])).send_ok(A, 1, 2);
    builder.fault(Fault::Restart { nodes: vec![1] }).wait(Duration::from_secs(3)).send_ok(A, 1, 3);
    let (result, _) = check(&builder.build(), &EXPECTATION);
    assert!(matches!(result.anomalies[..], [Anomaly::Stalled { .. }]), "{result:?}");
}

#[test]
fn idle_mailbox_is_not_reported_as_stalled() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(B, 1, 1).send_ok(A, 1, 2).fault(kill(&[1])).send_ok(A, 1, 3);
    builder.send_ok(B, 1, 4);
    for message in 10..60 {
        builder.wait(Duration::from_millis(80)).send_ok(A, 1, message);
    }
    let (result, _) = check(&builder.build(), &EXPECTATION);
    assert!(result.passed(), "{result:?}");
}

#[test]
fn run_without_traffic_after_fault_does_not_pass() {
    let mut builder = HistoryBuilder::default();
    builder.send_ok(A, 1, 1).fault(kill(&[1]));
    let (result, _) = check(&builder.build(), &EXPECTATION);
    assert!(!result.passed());
}

#[test]
fn failed_recovery_is_reported() {
    let valid = history_with_downtime(kill(&[1]), Duration::from_millis(100));
    assert!(check(&valid, &EXPECTATION).0.passed());
    let check_with_fault = |fault, phase| {
        let reason = Some("it ended before it was ready".to_owned());
        let restart = Operation::Fault { fault, targets: Vec::new(), reason };
        check(&crate::checker::histories::append_op(valid.clone(), phase, restart), &EXPECTATION).0
    };
    let unrecovered = check_with_fault(Fault::Restart { nodes: vec![1] }, Phase::Unknown);
    assert!(
        matches!(unrecovered.anomalies[..], [Anomaly::RecoveryFailed { .. }]),
        "{unrecovered:?}"
    );
    // A fault of which nobody knows whether it happened is a doubt, and no broken promise.
    assert!(check_with_fault(kill(&[2]), Phase::Unknown).passed());
}
