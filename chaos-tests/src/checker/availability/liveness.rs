//! Checks how long the cluster stops accepting messages after each fault.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use crate::{
    checker::{
        Expectation,
        verdict::{Anomaly, CheckResult, Downtime},
    },
    faults::QuorumEffect,
    history::{Fault, History, MailboxNumber, MessageNumber, Operation, Phase},
};

/// Measures the downtime after each fault and checks it against the limit.
///
/// The measurement starts at the fault. It ends at the next fault, or after `expectation.window` at
/// the latest. The downtime is the longest interval in this period in which the relay accepted no
/// message. It is measured for the whole cluster and for each mailbox that had senders both before
/// and after the fault.
///
/// A downtime above the limit is a violation only if a quorum was available. The result's
/// `checked_count` is the number of messages accepted during the measurements.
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
        // If no fault was injected, count the accepted messages of the whole run.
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

/// Returns the faults that took effect or may have taken effect. Skipped faults are left out,
/// because they cannot be a valid reason for downtime.
fn injected_faults(history: &History) -> Vec<(Duration, &Fault)> {
    let mut faults: Vec<(Duration, &Fault)> = Vec::new();
    // Faults are injected one at a time, so each recorded outcome belongs to the fault that started
    // most recently.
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

/// Reports an anomaly for each recovery action or cluster change that did not complete.
pub(crate) fn check_recovery(history: &History, result: &mut CheckResult) {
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

/// A summary of the messages sent to one mailbox before and after a fault, used to measure
/// downtime.
#[derive(Debug, Default)]
struct SendActivity {
    active_before: bool,
    accepted: Vec<Duration>,
    /// The latest time at which a client is known to have been sending a message to the mailbox.
    active_until: Duration,
    /// Sends that were invoked but have not completed.
    in_flight: BTreeSet<MessageNumber>,
}

impl SendActivity {
    /// Returns the longest interval after time `at` in which the relay accepted no message for the
    /// mailbox.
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
            // A send in any phase, even a failed send, shows that a client was still using the
            // mailbox. So extend the period in which the mailbox counts as active.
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
mod tests {
    use super::*;
    use crate::checker::test_histories::{A, B, HistoryBuilder};

    const EXPECTATION: Expectation =
        Expectation::three_nodes(Duration::from_secs(10), Duration::from_secs(2));

    fn kill(nodes: &[u16]) -> Fault {
        Fault::Kill { nodes: nodes.to_vec() }
    }

    /// Returns a history in which mailbox `B` accepts nothing for `downtime` after `fault`, while
    /// `A` continues.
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
        let [downtime] = &downtimes[..] else { panic!("expected exactly one downtime") };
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
        assert!(
            matches!(result.anomalies[..], [Anomaly::Stalled { mailbox: B, .. }]),
            "{result:?}"
        );
        assert!(downtimes[0].worst_mailbox > Duration::from_secs(4), "{downtimes:?}");
    }

    #[test]
    fn downtime_in_middle_of_window_is_reported() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).fault(kill(&[1])).send_ok(A, 1, 2).wait(Duration::from_secs(3));
        builder.send_ok(A, 1, 3);
        let (result, _) = check(&builder.build(), &EXPECTATION);
        assert!(
            matches!(result.anomalies[..], [Anomaly::Stalled { mailbox: A, .. }]),
            "{result:?}"
        );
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

    /// Returns a history for a unit test. First, a one-way partition is injected, and `phase` is
    /// the outcome of that injection. Then a node is killed, and no message is accepted for 3 s.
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
        builder.push(phase, partition(Some("cannot run `nft`".to_owned())));
        builder.send_ok(A, 1, 2).fault(kill(&[1])).wait(Duration::from_secs(3)).send_ok(A, 1, 3);
        builder.build()
    }

    #[test]
    fn skipped_fault_does_not_excuse_downtime() {
        let (skipped, downtimes) = check(&history_with_partition(Phase::Fail), &EXPECTATION);
        assert!(matches!(skipped.anomalies[..], [Anomaly::Stalled { .. }]), "{skipped:?}");
        assert_eq!(
            downtimes.len(),
            1,
            "a skipped fault should have no downtime entry: {downtimes:?}"
        );
        for phase in [Phase::Ok, Phase::Unknown] {
            assert!(check(&history_with_partition(phase), &EXPECTATION).0.passed(), "{phase:?}");
        }
    }

    #[test]
    fn downtime_after_restart_is_reported() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).fault(kill(&[1])).send_ok(A, 1, 2);
        builder
            .fault(Fault::Restart { nodes: vec![1] })
            .wait(Duration::from_secs(3))
            .send_ok(A, 1, 3);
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
            let reason = Some("the node exited before it was ready".to_owned());
            let restart = Operation::Fault { fault, targets: Vec::new(), reason };
            check(
                &crate::checker::test_histories::append_op(valid.clone(), phase, restart),
                &EXPECTATION,
            )
            .0
        };
        let unrecovered = check_with_fault(Fault::Restart { nodes: vec![1] }, Phase::Unknown);
        assert!(
            matches!(unrecovered.anomalies[..], [Anomaly::RecoveryFailed { .. }]),
            "{unrecovered:?}"
        );
        // An unknown outcome is a violation only for a recovery action, such as a restart. It is
        // allowed for a fault, such as this kill.
        assert!(check_with_fault(kill(&[2]), Phase::Unknown).passed());
    }
}
