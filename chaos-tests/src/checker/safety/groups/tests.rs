//! Histories that the checks of MLS groups must accept, reject or call inconclusive.

use std::time::Duration;

use super::*;
use crate::{
    checker::{
        self, Expectation, TestOutcome,
        test_histories::{HistoryBuilder, append_op, replace_op, valid_history, without_op},
    },
    history::MlsLogEntry,
};

const GROUP: u32 = 7;

fn by(device: u32, event: GroupEvent) -> Operation {
    Operation::Group { device, group: GROUP, event: Box::new(event) }
}

/// Returns a message of device 0.
fn entry(position: u64, previous: u64, epoch: u64) -> MlsLogEntry {
    let (id, digest) = (format!("e{position}"), "digest".to_owned());
    let (add, remove) = (Vec::new(), Vec::new());
    MlsLogEntry { position, previous, epoch, sender: 0, id, digest, is_commit: false, add, remove }
}

fn commit(entry: MlsLogEntry, add: &[u32], remove: &[u32]) -> MlsLogEntry {
    MlsLogEntry { is_commit: true, add: add.to_vec(), remove: remove.to_vec(), ..entry }
}

fn read(entry: MlsLogEntry) -> Operation {
    by(1, GroupEvent::Read(entry))
}

fn epoch(device: u32, epoch: u64, authenticator: &str, members: &[u32]) -> Operation {
    let (authenticator, members) = (authenticator.to_owned(), members.iter().copied().collect());
    by(device, GroupEvent::Epoch { epoch, authenticator, members })
}

fn decrypted(device: u32, message: u64, seq: u64) -> Operation {
    let (message, integrity) = (Some(MessageNumber(message)), Integrity::Intact);
    by(device, GroupEvent::Decrypted { message, seq, integrity })
}

fn eavesdropped(messages: &[u64]) -> Operation {
    let decrypted = messages.iter().copied().map(MessageNumber).collect();
    by(2, GroupEvent::Eavesdropped { decrypted, failures: 1 })
}

fn claim() -> Operation {
    Operation::ClaimKeyPackage { owner: 1, package: "a".to_owned() }
}

fn lost_race() -> Operation {
    by(1, GroupEvent::Commit { entry: "loser".to_owned() })
}

/// Device 0 adds 1 and 2, and sends message 1. It removes 2, sends message 2, adds 2 again and
/// sends message 3. The first ciphertext of message 2 came too late for its epoch.
fn valid() -> History {
    let encrypted = |message, entry: &str| {
        by(0, GroupEvent::Encrypted { message: MessageNumber(message), entry: entry.to_owned() })
    };
    let mut builder = HistoryBuilder::default();
    for device in 0..3 {
        builder.push(Phase::Invoke, Operation::Participate { device });
    }
    builder.push(Phase::Fail, lost_race());
    for operation in [
        claim(),
        by(0, GroupEvent::Commit { entry: "e10".to_owned() }),
        read(commit(entry(10, 0, 0), &[1, 2], &[])),
        epoch(0, 10, "x", &[0, 1, 2]),
        epoch(1, 10, "x", &[0, 1, 2]),
        encrypted(1, "e11"),
        by(0, GroupEvent::Sent { message: MessageNumber(1) }),
        read(entry(11, 10, 10)),
        decrypted(1, 1, 1),
        Operation::ClientCrash { device: 1 },
        decrypted(1, 1, 1),
        decrypted(2, 1, 1),
        encrypted(2, "stale"),
        read(commit(entry(12, 11, 10), &[], &[2])),
        encrypted(2, "e13"),
        read(entry(13, 12, 12)),
        decrypted(1, 2, 2),
        eavesdropped(&[1]),
        read(commit(entry(20, 13, 12), &[2], &[])),
        encrypted(3, "e21"),
        read(entry(21, 20, 20)),
        decrypted(1, 3, 3),
        decrypted(2, 3, 4),
    ] {
        builder.push(Phase::Ok, operation);
    }
    for device in 0..3 {
        builder.push(Phase::Ok, Operation::Participate { device });
    }
    builder.build()
}

fn anomalies(history: &History) -> Vec<Anomaly> {
    check(history).into_iter().flat_map(|result| result.anomalies).collect()
}

fn anomalies_with(operation: Operation) -> Vec<Anomaly> {
    anomalies(&append_op(valid(), Phase::Ok, operation))
}

fn violation(device: u32, message: u64, violation: GroupViolation) -> Anomaly {
    Anomaly::GroupMessage { group: GROUP, device, message: Some(MessageNumber(message)), violation }
}

#[test]
fn valid_history_passes_and_round_trips() {
    let history = valid();
    assert!(check(&history).iter().all(CheckResult::passed), "{:?}", check(&history));
    let json = serde_json::to_string(&history.events).unwrap();
    assert_eq!(History { events: serde_json::from_str(&json).unwrap() }, history);
}

#[test]
fn forked_log_is_rejected() {
    let other_content = MlsLogEntry { digest: "other".to_owned(), ..entry(11, 10, 10) };
    let other_successor = entry(15, 11, 10);
    let second_commit_of_epoch = commit(entry(22, 21, 12), &[], &[]);
    let message_of_old_epoch = entry(22, 21, 12);
    let after_missing_entry = entry(30, 29, 20);
    let repeated_position = MlsLogEntry { position: 13, ..entry(22, 21, 20) };
    for entry in [
        other_content,
        other_successor,
        second_commit_of_epoch,
        message_of_old_epoch,
        after_missing_entry,
        repeated_position,
    ] {
        let expected = Anomaly::GroupLogForked { group: GROUP, position: entry.position };
        assert_eq!(anomalies_with(read(entry)), [expected]);
    }
}

#[test]
fn different_authenticator_or_members_are_rejected() {
    for state in [epoch(2, 10, "y", &[0, 1, 2]), epoch(2, 10, "x", &[0, 2])] {
        let expected = Anomaly::GroupStateForked { group: GROUP, epoch: 10, device: 2 };
        assert_eq!(anomalies_with(state), [expected]);
    }
}

#[test]
fn restart_and_reported_problem_are_rejected() {
    let restart = read(commit(entry(22, 21, 20), &[1, 2], &[]));
    assert_eq!(anomalies_with(restart), [Anomaly::GroupRestarted { group: GROUP, position: 22 }]);
    let description = "Gap".to_owned();
    let gap = by(1, GroupEvent::Problem { description: description.clone() });
    assert_eq!(
        anomalies_with(gap),
        [Anomaly::GroupProblem { group: GROUP, device: 1, description }]
    );
}

#[test]
fn member_must_decrypt_messages_before_its_removal_and_after_its_return() {
    for (message, seq) in [(1, 1), (3, 4)] {
        let history = without_op(valid(), |operation| *operation == decrypted(2, message, seq));
        assert_eq!(anomalies(&history), [violation(2, message, GroupViolation::NotDecrypted)]);
    }
}

#[test]
fn duplicated_or_corrupted_message_is_rejected() {
    assert_eq!(anomalies_with(decrypted(1, 1, 9)), [violation(1, 1, GroupViolation::Duplicated)]);
    let (message, integrity) = (Some(MessageNumber(1)), Integrity::Corrupt);
    let corrupted = by(1, GroupEvent::Decrypted { message, seq: 1, integrity });
    assert_eq!(anomalies_with(corrupted), [violation(1, 1, GroupViolation::Corrupted)]);
    assert_eq!(anomalies_with(decrypted(1, 9, 9))[0], violation(1, 9, GroupViolation::Corrupted));
}

#[test]
fn accepted_entry_that_is_not_in_the_log_is_rejected() {
    for (event, entry) in [
        (GroupEvent::Sent { message: MessageNumber(9) }, "message 9"),
        (GroupEvent::Commit { entry: "e9".to_owned() }, "commit e9"),
    ] {
        let expected = Anomaly::GroupEntryLost { group: GROUP, entry: entry.to_owned() };
        assert_eq!(anomalies_with(by(0, event)), [expected]);
    }
}

#[test]
fn removed_device_that_decrypts_a_later_message_is_rejected() {
    let expected = [violation(2, 2, GroupViolation::DecryptedByOutsider)];
    assert_eq!(anomalies_with(decrypted(2, 2, 2)), expected);
    let history = replace_op(valid(), &eavesdropped(&[1]), eavesdropped(&[1, 2]));
    assert_eq!(anomalies(&history), expected);
}

#[test]
fn key_package_that_is_handed_out_twice_is_rejected() {
    let expected = Anomaly::KeyPackageReused { owner: 1, package: "a".to_owned() };
    assert_eq!(anomalies_with(claim()), [expected]);
}

#[test]
fn run_that_exercised_too_little_is_inconclusive() {
    let crash = Operation::ClientCrash { device: 1 };
    let mut unfinished = without_op(valid(), |operation| *operation == decrypted(2, 3, 4));
    unfinished.events.pop();
    let without = |missing: Operation| without_op(valid(), |operation| *operation == missing);
    for history in [lost_race(), crash, eavesdropped(&[1]), claim()].map(without) {
        let outcome = check(&history).iter().map(CheckResult::outcome).max();
        assert_eq!(outcome, Some(TestOutcome::Inconclusive), "{history:?}");
    }
    assert_eq!(check(&unfinished)[1].outcome(), TestOutcome::Inconclusive);
}

#[test]
fn verdict_of_a_run_with_groups_needs_group_events() {
    let limit = Duration::from_secs(5);
    let expectation = Expectation { has_groups: true, ..Expectation::three_nodes(limit, limit) };
    let verdict = checker::check(&valid_history(), &expectation);
    let forks = verdict.checks.iter().find(|result| result.name == "group-forks").unwrap();
    assert_eq!(forks.outcome(), TestOutcome::Inconclusive);
}
