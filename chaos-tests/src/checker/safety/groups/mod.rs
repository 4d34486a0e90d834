//! Checks MLS groups: no group forks, exactly the members of an epoch decrypt its messages, and no
//! single-use key package is handed out twice.
//!
//! The checker rebuilds each group's log from the entries that the devices have read. That log
//! defines the members of each epoch, and the epoch of each message.

mod log;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};

use self::log::Log;
use crate::{
    checker::verdict::{Anomaly, CheckResult, CoverageGap, GroupViolation},
    history::{GroupEvent, History, Integrity, MessageNumber, Operation, Phase},
};

/// An event of one group, with the device that recorded it.
type Observation<'a> = (u32, Phase, &'a GroupEvent);

/// Returns the results of the checks `group-forks`, `group-delivery`, `group-removal` and
/// `key-packages`. A run without a lost commit race, a client crash or a removed device that tried
/// to decrypt is inconclusive.
pub fn check(history: &History) -> [CheckResult; 4] {
    let mut groups: BTreeMap<u32, Vec<Observation<'_>>> = BTreeMap::new();
    let mut crashes = 0;
    for event in &history.events {
        match &event.operation {
            Operation::Group { device, group, event: seen } => {
                groups.entry(*group).or_default().push((*device, event.phase, seen));
            }
            Operation::ClientCrash { .. } => crashes += 1,
            _ => {}
        }
    }
    let [mut forks, mut delivery, mut removal] =
        ["group-forks", "group-delivery", "group-removal"].map(CheckResult::new);
    let is_finished = is_finished(history);
    for (group, events) in &groups {
        let log = Log::rebuild(*group, events, is_finished, &mut forks);
        check_epochs(&log, events, &mut forks);
        check_decryptions(&log, events, &mut delivery);
        check_outsiders(&log, events, &mut removal);
        if is_finished {
            check_completeness(&log, events, &mut delivery);
        }
    }
    let is_lost_race = |(_, phase, event): &&Observation<'_>| {
        matches!((phase, event), (Phase::Fail, GroupEvent::Commit { .. }))
    };
    let lost_races = groups.values().flatten().filter(is_lost_race).count();
    summarize(&mut forks, &format!("states compared, {lost_races} lost commit races"));
    summarize(&mut delivery, &format!("decryptions, {crashes} client crashes"));
    summarize(&mut removal, "failed decryptions by removed devices");
    require(&mut forks, lost_races > 0, "a lost commit race");
    require(&mut delivery, crashes > 0, "a client crash");
    require(&mut delivery, is_finished, "a final read by every device");
    let has_attempts = removal.checked_count > 0;
    require(&mut removal, has_attempts, "a removed device that tried to decrypt");
    [forks, delivery, removal, check_key_packages(history)]
}

/// Returns `true` if all devices have stopped sending, and have read their groups afterward.
pub(crate) fn is_finished(history: &History) -> bool {
    let mut phases = BTreeMap::new();
    for event in &history.events {
        if let Operation::Participate { device } = event.operation {
            phases.insert(device, event.phase);
        }
    }
    !phases.is_empty() && phases.values().all(|phase| *phase == Phase::Ok)
}

fn summarize(result: &mut CheckResult, counted: &str) {
    let CheckResult { checked_count, anomaly_count, .. } = result;
    result.summary = Some(format!("{checked_count} {counted}, {anomaly_count} anomalies"));
}

fn require(result: &mut CheckResult, has_happened: bool, situation: &'static str) {
    if !has_happened {
        result.add_coverage_gap(CoverageGap::NotExercised { situation });
    }
}

/// Checks that all devices in an epoch have the same authenticator, and the members of the log.
fn check_epochs(log: &Log<'_>, events: &[Observation<'_>], result: &mut CheckResult) {
    let mut authenticators = BTreeMap::new();
    for &(device, _, event) in events {
        let GroupEvent::Epoch { epoch, authenticator, members } = event else { continue };
        result.checked_count += 1;
        let is_same = *authenticators.entry(epoch).or_insert(authenticator) == authenticator;
        if !is_same || log.members.get(epoch).is_some_and(|listed| listed != members) {
            result.add_anomaly(Anomaly::GroupStateForked {
                group: log.group,
                epoch: *epoch,
                device,
            });
        }
    }
}

/// Checks that apps got only intact messages, each in one event, and no reports of problems.
fn check_decryptions(log: &Log<'_>, events: &[Observation<'_>], result: &mut CheckResult) {
    let mut seqs = BTreeMap::new();
    for &(device, _, event) in events {
        match event {
            GroupEvent::Decrypted { message, seq, integrity } => {
                let is_known = message.is_some_and(|message| log.encrypted.contains(&message));
                let violation = match seqs.insert((device, message), seq) {
                    _ if !is_known || *integrity == Integrity::Corrupt => GroupViolation::Corrupted,
                    Some(earlier) if earlier != seq => GroupViolation::Duplicated,
                    earlier => {
                        result.repeat_count += u64::from(earlier.is_some());
                        result.checked_count += u64::from(earlier.is_none());
                        continue;
                    }
                };
                result.add_anomaly(log.anomaly(device, *message, violation));
            }
            GroupEvent::Problem { description } => {
                let (group, description) = (log.group, description.clone());
                result.add_anomaly(Anomaly::GroupProblem { group, device, description });
            }
            _ => {}
        }
    }
}

/// Checks that no device decrypted a message of an epoch in which it was not a member.
fn check_outsiders(log: &Log<'_>, events: &[Observation<'_>], result: &mut CheckResult) {
    for &(device, _, event) in events {
        let messages: &[MessageNumber] = match event {
            GroupEvent::Decrypted { message, .. } => message.as_slice(),
            GroupEvent::Eavesdropped { decrypted, failures } => {
                result.checked_count += failures;
                decrypted
            }
            _ => continue,
        };
        for message in messages {
            if log.readers.get(message).is_some_and(|readers| !readers.contains(&device)) {
                let violation = GroupViolation::DecryptedByOutsider;
                result.add_anomaly(log.anomaly(device, Some(*message), violation));
            }
        }
    }
}

/// Checks that the log has everything that was accepted, and that all members decrypted it.
fn check_completeness(log: &Log<'_>, events: &[Observation<'_>], result: &mut CheckResult) {
    let mut decrypted = BTreeSet::new();
    for &(device, phase, event) in events {
        if let GroupEvent::Decrypted { message: Some(message), .. } = event {
            decrypted.insert((device, message));
        }
        let entry = match event {
            GroupEvent::Sent { message } | GroupEvent::Decrypted { message: Some(message), .. }
                if !log.readers.contains_key(message) =>
            {
                format!("message {}", message.0)
            }
            GroupEvent::Commit { entry } if phase == Phase::Ok && !log.commits.contains(entry) => {
                format!("commit {entry}")
            }
            _ => continue,
        };
        result.add_anomaly(Anomaly::GroupEntryLost { group: log.group, entry });
    }
    for (message, readers) in &log.readers {
        for device in readers.iter().filter(|device| !decrypted.contains(&(**device, message))) {
            result.add_anomaly(log.anomaly(*device, Some(*message), GroupViolation::NotDecrypted));
        }
    }
}

fn check_key_packages(history: &History) -> CheckResult {
    let (mut result, mut claimed) = (CheckResult::new("key-packages"), BTreeSet::new());
    for event in &history.events {
        let Operation::ClaimKeyPackage { owner, package } = &event.operation else { continue };
        result.checked_count += 1;
        if !claimed.insert(package) {
            let anomaly = Anomaly::KeyPackageReused { owner: *owner, package: package.clone() };
            result.add_anomaly_at(anomaly, event.at);
        }
    }
    summarize(&mut result, "single-use packages handed out");
    result
}
