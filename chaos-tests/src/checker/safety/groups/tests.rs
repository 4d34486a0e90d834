//! Histories that the checks of MLS groups must accept, reject or call inconclusive.

use std::time::Duration;

use super::*;
use crate::{
    checker::{
        self, Expectation, TestOutcome,
        test_histories::{HistoryBuilder, append_op, replace_op, valid_history, without_op},
    },
    history::{MlsLogEntry, RosterState},
};

const GROUP: u32 = 7;
const HOSTILE: u32 = 3;

fn by(device: u32, event: GroupEvent) -> Operation {
    Operation::Group { device, group: GROUP, event: Box::new(event) }
}

/// Returns a message of device 0. The roster grows before the positions 12 and 20.
fn entry(position: u64, previous: u64, epoch: u64) -> MlsLogEntry {
    MlsLogEntry {
        position,
        previous,
        epoch,
        roster_length: 1 + usize::from(position >= 12) + usize::from(position >= 20),
        sender: 0,
        id: format!("e{position}"),
        digest: "digest".to_owned(),
        is_commit: false,
        add: Vec::new(),
    }
}

fn commit(entry: MlsLogEntry, add: &[u32]) -> MlsLogEntry {
    MlsLogEntry { is_commit: true, add: add.to_vec(), ..entry }
}

fn read(entry: MlsLogEntry) -> Operation {
    by(1, GroupEvent::Read(entry))
}

fn state(length: usize, listed: &[u32], accepted: &[u32]) -> RosterState {
    let [listed, accepted] = [listed, accepted].map(|devices| devices.iter().copied().collect());
    RosterState { length, head: format!("h{length}"), listed, accepted }
}

fn roster(length: usize, devices: &[u32]) -> Operation {
    by(1, GroupEvent::Roster(state(length, devices, devices)))
}

fn attack(attack: GroupAttack, is_listed: bool) -> Operation {
    by(HOSTILE, GroupEvent::Attack { attack, is_listed })
}

fn decrypted(device: u32, message: u64, seq: u64) -> Operation {
    let (message, integrity) = (Some(MessageNumber(message)), Integrity::Intact);
    by(device, GroupEvent::Decrypted { message, seq, integrity })
}

fn eavesdropped(device: u32, messages: &[u64]) -> Operation {
    let decrypted = messages.iter().copied().map(MessageNumber).collect();
    by(device, GroupEvent::Eavesdropped { decrypted, failures: 1 })
}

fn claim() -> Operation {
    Operation::ClaimKeyPackage { owner: 1, package: "a".to_owned() }
}

fn lost_race() -> Operation {
    by(1, GroupEvent::Commit { entry: "loser".to_owned() })
}

/// Device 0 adds 1, 2 and 3, and sends message 1. It removes 2 and 3, restarts and sends message 2.
/// It then adds 2 again and sends message 3. The first ciphertext of message 2 came too late for
/// its epoch.
fn peaceful() -> History {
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
        roster(1, &[0, 1, 2, 3]),
        read(commit(entry(10, 0, 0), &[1, 2, 3])),
        encrypted(1, "e11"),
        by(0, GroupEvent::Sent { message: MessageNumber(1) }),
        read(entry(11, 10, 10)),
        decrypted(1, 1, 1),
        Operation::ClientCrash { device: 1 },
        decrypted(1, 1, 1),
        decrypted(2, 1, 1),
        decrypted(3, 1, 1),
        encrypted(2, "stale"),
        roster(2, &[0, 1]),
        read(commit(entry(12, 11, 10), &[1])),
        encrypted(2, "e13"),
        read(entry(13, 12, 12)),
        decrypted(1, 2, 2),
        eavesdropped(2, &[1]),
        roster(3, &[0, 1, 2]),
        read(commit(entry(20, 13, 12), &[2])),
        encrypted(3, "e21"),
        read(entry(21, 20, 20)),
        decrypted(1, 3, 3),
        decrypted(2, 3, 4),
    ] {
        builder.push(Phase::Ok, operation);
    }
    for device in 0..3 {
        builder.push(Phase::Ok, by(device, GroupEvent::SentLast));
        builder.push(Phase::Ok, Operation::Participate { device });
    }
    builder.build()
}

/// Adds attacks of device 3, none of which has a forbidden effect.
fn valid() -> History {
    let attacks = [
        (Phase::Ok, attack(GroupAttack::JunkCommit, true)),
        (Phase::Ok, by(1, GroupEvent::Discarded { sender: Some(HOSTILE) })),
        (Phase::Ok, by(2, GroupEvent::Discarded { sender: None })),
        (Phase::Fail, attack(GroupAttack::ForbiddenRecord, true)),
        (Phase::Fail, attack(GroupAttack::ForbiddenRecord, false)),
        (Phase::Ok, attack(GroupAttack::RepeatedRecord, false)),
        (Phase::Ok, eavesdropped(HOSTILE, &[1])),
    ];
    let append = |history, (phase, operation)| append_op(history, phase, operation);
    attacks.into_iter().fold(peaceful(), append)
}

fn problem(device: u32, description: &str) -> Anomaly {
    Anomaly::GroupProblem { group: GROUP, device, description: description.to_owned() }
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
    let second_commit_of_epoch = commit(entry(22, 21, 12), &[]);
    let message_of_old_epoch = entry(22, 21, 12);
    let after_missing_entry = entry(30, 29, 20);
    let repeated_position = MlsLogEntry { position: 13, ..entry(22, 21, 20) };
    let earlier_roster = MlsLogEntry { roster_length: 2, ..entry(22, 21, 20) };
    let unknown_roster = MlsLogEntry { roster_length: 4, ..entry(22, 21, 20) };
    let unlisted_sender = MlsLogEntry { sender: HOSTILE, ..entry(22, 21, 20) };
    for entry in [
        other_content,
        other_successor,
        second_commit_of_epoch,
        message_of_old_epoch,
        after_missing_entry,
        repeated_position,
        earlier_roster,
        unknown_roster,
        unlisted_sender,
    ] {
        let expected = Anomaly::GroupLogForked { group: GROUP, position: entry.position };
        assert_eq!(anomalies_with(read(entry)), [expected]);
    }
}

#[test]
fn forked_roster_is_rejected() {
    let other_head = RosterState { head: "other".to_owned(), ..state(2, &[0, 1], &[0, 1]) };
    for fork in [by(2, GroupEvent::Roster(other_head)), roster(2, &[0, 1, 3])] {
        assert_eq!(anomalies_with(fork), [Anomaly::GroupRosterForked { group: GROUP, length: 2 }]);
    }
}

#[test]
fn restart_or_gap_is_rejected_unless_the_group_was_attacked() {
    let restart = read(commit(entry(22, 21, 20), &[1, 2]));
    for (operation, expected) in [
        (restart, Anomaly::GroupRestarted { group: GROUP, position: 22 }),
        (
            by(1, GroupEvent::Discarded { sender: None }),
            problem(1, "entries of the log are missing"),
        ),
    ] {
        assert_eq!(anomalies(&append_op(peaceful(), Phase::Ok, operation.clone())), [expected]);
        assert!(anomalies_with(operation).is_empty());
    }
}

#[test]
fn new_device_without_an_mls_group_may_restart() {
    let restart = MlsLogEntry { sender: 2, ..commit(entry(20, 13, 12), &[0, 1]) };
    let history = replace_op(peaceful(), &read(commit(entry(20, 13, 12), &[2])), read(restart));
    assert!(anomalies(&history).is_empty());
}

#[test]
fn problem_among_honest_devices_is_rejected_despite_attacks() {
    let error = || GroupEvent::Problem { description: "error".to_owned() };
    assert_eq!(anomalies_with(by(1, error())), [problem(1, "error")]);
    assert!(anomalies_with(by(HOSTILE, error())).is_empty());
    let unreadable = by(1, GroupEvent::Discarded { sender: Some(0) });
    assert_eq!(anomalies_with(unreadable), [problem(1, "an entry from device 0 is unreadable")]);
}

#[test]
fn accepted_invalid_record_or_entry_of_a_removed_member_is_rejected() {
    for (kind, is_listed) in [
        (GroupAttack::ForbiddenRecord, true),
        (GroupAttack::ForbiddenRecord, false),
        (GroupAttack::MovedRecord, true),
        (GroupAttack::MovedRecord, false),
        (GroupAttack::JunkCommit, false),
        (GroupAttack::JunkMessage, false),
        (GroupAttack::ReplayedEntry, false),
    ] {
        let expected = Anomaly::GroupAttackAccepted { group: GROUP, device: HOSTILE, attack: kind };
        assert_eq!(anomalies_with(attack(kind, is_listed)), [expected]);
    }
}

#[test]
fn member_that_cannot_send_after_the_attacks_is_rejected() {
    let history = without_op(valid(), |operation| *operation == by(2, GroupEvent::SentLast));
    assert_eq!(anomalies(&history), [Anomaly::GroupMemberSilenced { group: GROUP, device: 2 }]);
}

#[test]
fn invited_device_must_decrypt_only_if_it_accepts_later() {
    let invited = by(1, GroupEvent::Roster(state(3, &[0, 1, 2], &[0, 1])));
    let history = replace_op(valid(), &roster(3, &[0, 1, 2]), invited);
    let history = without_op(history, |operation| *operation == decrypted(2, 3, 4));
    assert!(anomalies(&history).is_empty());
    let history = append_op(history, Phase::Ok, roster(4, &[0, 1, 2]));
    assert_eq!(anomalies(&history), [violation(2, 3, GroupViolation::NotDecrypted)]);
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
    for device in [2, HOSTILE] {
        let expected = [violation(device, 2, GroupViolation::DecryptedByOutsider)];
        assert_eq!(anomalies_with(decrypted(device, 2, 2)), expected);
        assert_eq!(anomalies_with(eavesdropped(device, &[1, 2])), expected);
    }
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
    unfinished = append_op(unfinished, Phase::Invoke, Operation::Participate { device: 2 });
    let without = |missing: Operation| without_op(valid(), |operation| *operation == missing);
    let attacks = REQUIRED_ATTACKS.map(|(_, kind, is_listed, _)| attack(kind, is_listed));
    let others = [lost_race(), crash, eavesdropped(HOSTILE, &[1]), claim()];
    for history in others.into_iter().chain(attacks).map(without) {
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
