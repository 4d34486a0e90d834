//! How long traffic stands still after a fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use super::{
    Expectation,
    pause::Downtime,
    verdict::{Anomaly, CheckResult},
};
use crate::{
    faults::QuorumEffect,
    history::{Fault, History, MailboxNumber, MessageNumber, Operation, Phase},
};

/// Measures, after each fault up to the next one or the end of the window, the longest pause
/// between accepted messages: over all mailboxes, and in the mailbox where it is longest. Where a
/// majority lives, a pause beyond the bound is a finding. Counts accepted messages in the windows.
///
/// A mailbox takes part if something was sent to it before the fault and something was being sent
/// to it after it.
pub fn check(history: &History, expectation: &Expectation) -> (CheckResult, Vec<Downtime>) {
    let mut result = CheckResult::new("liveness");
    let mut downtimes = Vec::new();
    let mut down: BTreeSet<u16> = BTreeSet::new();
    let mut partitioned: BTreeSet<u16> = BTreeSet::new();
    let has_quorum = |down: &BTreeSet<u16>, partitioned: &BTreeSet<u16>| {
        down.union(partitioned).count() * 2 < expectation.nodes
    };
    let faults = injected_faults(history);
    if faults.is_empty() {
        // Without a fault the whole run is the window.
        result.checked_count = count_accepted(history, Duration::ZERO, Duration::MAX);
    }
    for (i, (at, fault)) in faults.iter().enumerate() {
        let had_quorum = has_quorum(&down, &partitioned);
        match fault.quorum_effect(expectation.nodes) {
            QuorumEffect::Down(nodes) if matches!(fault, Fault::Partition { .. }) => {
                partitioned.extend(nodes)
            }
            QuorumEffect::Down(nodes) => down.extend(nodes),
            QuorumEffect::Up(nodes) => down.retain(|node| !nodes.contains(node)),
            QuorumEffect::Reconnected => partitioned.clear(),
            QuorumEffect::Unchanged => {}
        }
        let quorum_available = had_quorum && has_quorum(&down, &partitioned);
        let next_fault_at = faults.get(i + 1).map_or(Duration::MAX, |(at, _)| *at);
        let window_end = next_fault_at.min(*at + expectation.window);
        result.checked_count += count_accepted(history, *at, window_end);
        let Some(downtime) = measure_downtime(history, *at, window_end, fault, quorum_available)
        else {
            continue;
        };
        if quorum_available && downtime.worst_mailbox > expectation.max_downtime {
            result.add_anomaly(Anomaly::Stalled {
                mailbox: downtime.mailbox,
                downtime: downtime.worst_mailbox,
                limit: expectation.max_downtime,
            });
        }
        downtimes.push(downtime);
    }
    check_recovery(history, &mut result);
    (result, downtimes)
}

/// The faults that happened, or perhaps did: one that was skipped excuses nothing.
fn injected_faults(history: &History) -> Vec<(Duration, &Fault)> {
    let mut faults: Vec<(Duration, &Fault)> = Vec::new();
    // They are inflicted one after the other.
    for event in &history.events {
        let Operation::Fault { fault, .. } = &event.operation else { continue };
        match event.phase {
            Phase::Invoke => faults.push((event.at, fault)),
            Phase::Fail => drop(faults.pop_if(|(_, invoked)| *invoked == fault)),
            Phase::Ok | Phase::Unknown => {}
        }
    }
    faults
}

/// Finds remedies, and changes of a cluster, that did not come to their end.
pub(super) fn check_recovery(history: &History, result: &mut CheckResult) {
    for event in &history.events {
        if let Operation::Fault { fault, reason, .. } = &event.operation
            && event.phase == Phase::Unknown
            && fault.must_succeed()
        {
            let reason = reason.clone().unwrap_or_default();
            result.add_anomaly(Anomaly::RecoveryFailed { fault: fault.to_string(), reason });
        }
    }
}

fn count_accepted(history: &History, from: Duration, window_end: Duration) -> u64 {
    let accepted = history.events.iter().filter(|event| {
        event.phase == Phase::Ok
            && matches!(event.operation, Operation::Send { .. })
            && (from..window_end).contains(&event.at)
    });
    accepted.count() as u64
}

/// What is known of a mailbox around a fault.
#[derive(Debug, Default)]
struct SendActivity {
    active_before: bool,
    accepted: Vec<Duration>,
    /// The last time at which somebody is known to have been sending.
    active_until: Duration,
    /// Begun and not ended.
    in_flight: BTreeSet<MessageNumber>,
}

impl SendActivity {
    /// The longest time without an accepted message.
    fn longest_gap(&self, at: Duration) -> Duration {
        let starts = [at].into_iter().chain(self.accepted.iter().copied());
        let ends = self.accepted.iter().copied().chain([self.active_until.max(at)]);
        starts.zip(ends).map(|(a, b)| b.saturating_sub(a)).max().unwrap_or_default()
    }
}

fn measure_downtime(
    history: &History,
    at: Duration,
    window_end: Duration,
    fault: &Fault,
    quorum_available: bool,
) -> Option<Downtime> {
    let mut mailboxes: BTreeMap<MailboxNumber, SendActivity> = BTreeMap::new();
    let mut overall = SendActivity::default();
    for event in &history.events {
        let Operation::Send { mailbox, message, .. } = &event.operation else { continue };
        for activity in [mailboxes.entry(*mailbox).or_default(), &mut overall] {
            match event.phase {
                Phase::Invoke if event.at < window_end => drop(activity.in_flight.insert(*message)),
                _ => drop(activity.in_flight.remove(message)),
            }
            if event.at < at {
                activity.active_before = true;
                continue;
            }
            // Whatever happens to a sending, until then it was wanted.
            activity.active_until = activity.active_until.max(event.at.min(window_end));
            if event.phase == Phase::Ok && event.at < window_end {
                activity.accepted.push(event.at);
            }
        }
    }
    let end = history.events.last().map_or(at, |event| event.at).min(window_end);
    for activity in mailboxes.values_mut().chain([&mut overall]) {
        if !activity.in_flight.is_empty() {
            activity.active_until = end;
        }
    }
    let (mailbox, worst_mailbox) = mailboxes
        .iter()
        .filter(|(_, activity)| activity.active_before && activity.active_until > at)
        .map(|(mailbox, activity)| (*mailbox, activity.longest_gap(at)))
        .max_by_key(|(_, downtime)| *downtime)?;
    let cluster_wide = overall.longest_gap(at);
    Some(Downtime {
        fault: fault.clone(),
        at,
        cluster_wide,
        worst_mailbox,
        mailbox,
        quorum_available,
    })
}

#[cfg(test)]
#[path = "liveness_test.rs"]
mod tests;
