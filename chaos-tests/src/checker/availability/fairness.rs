//! Checks that a hostile client neither slows down honest clients much nor makes their sends fail.

use std::{collections::BTreeMap, time::Duration};

use super::latency::accept_latency_during;
use crate::{
    checker::{
        STARVATION,
        verdict::{Anomaly, AttackImpact, CheckResult, CoverageGap},
        was_starved,
    },
    history::{Event, Fault, History, Operation, Phase},
};

/// The factor by which an attack may raise the p99 latency of honest clients. They still wait for
/// the attacker's current request on each node that their message passes.
const MAX_SLOWDOWN: u32 = 5;
/// The lowest quiet latency on which the limit is based. The nodes and the attacker share one
/// machine, so a busy attacker adds a few time slices of the operating system to every request.
const MIN_QUIET_LATENCY: Duration = Duration::from_millis(20);

/// Compares the honest clients' sends during each attack with their sends before the first fault.
///
/// The measurement of an attack ends at the next fault or recovery action. The result's
/// `checked_count` is the number of sends during attacks. An anomaly is inconclusive if the test
/// was starved during that attack. `max_slowdown` replaces the default factor of the limit.
pub fn check(history: &History, max_slowdown: Option<u32>) -> (CheckResult, Vec<AttackImpact>) {
    let (mut result, mut impacts) = (CheckResult::new("fairness"), Vec::new());
    let is_fault = |event: &&Event| matches!(event.operation, Operation::Fault { .. });
    let faults: Vec<&Event> = history.events.iter().filter(is_fault).collect();
    let first_fault = faults.first().map_or(Duration::MAX, |event| event.at);
    let quiet = accept_latency_during(history, Duration::ZERO..first_fault);
    let limit = quiet.p99.max(MIN_QUIET_LATENCY) * max_slowdown.unwrap_or(MAX_SLOWDOWN);
    for (index, event) in faults.iter().enumerate() {
        let Operation::Fault { fault: Fault::Attack { attack, .. }, reason, .. } = &event.operation
        else {
            continue;
        };
        let attack = *attack;
        match event.phase {
            Phase::Invoke => {}
            Phase::Ok => continue,
            Phase::Fail | Phase::Unknown => {
                let (fault, reason) = (attack.to_string(), reason.clone());
                let gap = CoverageGap::NotInstalled { fault, required: 1, installed: 0, reason };
                result.add_coverage_gap(gap);
                continue;
            }
        }
        let later = &faults[index + 1..];
        let next = later.iter().find(|event| event.phase == Phase::Invoke);
        let period = event.at..next.map_or(Duration::MAX, |event| event.at);
        let mut errors = BTreeMap::new();
        for event in history.events.iter().filter(|event| period.contains(&event.at)) {
            if let Operation::SendAttempt { error } = &event.operation {
                *errors.entry(error.clone()).or_default() += 1;
            }
        }
        let mut anomalies = Vec::new();
        let latency = accept_latency_during(history, period.clone());
        result.checked_count += latency.count as u64;
        if latency.count == 0 || quiet.count == 0 {
            result.add_coverage_gap(CoverageGap::NoObservations);
        } else if latency.p99 > limit {
            anomalies.push(Anomaly::SlowedByAttack { attack, p99: latency.p99, limit });
        }
        if !errors.is_empty() {
            anomalies.push(Anomaly::FailedByAttack { attack, errors: errors.clone() });
        }
        if !anomalies.is_empty() && was_starved(history, period) {
            let anomalies = anomalies.len() as u64;
            result.add_coverage_gap(CoverageGap::Disturbed { anomalies, cause: STARVATION });
        } else {
            anomalies.into_iter().for_each(|anomaly| result.add_anomaly(anomaly));
        }
        impacts.push(AttackImpact {
            attack,
            sends: latency.count,
            p50: latency.p50,
            p99: latency.p99,
            quiet_p99: quiet.p99,
            errors: errors.values().sum(),
            responses: later.iter().copied().find_map(attacker_responses).unwrap_or_default(),
        });
    }
    (result, impacts)
}

/// Returns the summary of the attacker's responses, if `event` is the end of an attack.
fn attacker_responses(event: &Event) -> Option<String> {
    match &event.operation {
        Operation::Fault { fault: Fault::StopLoad, reason, .. } if event.phase != Phase::Invoke => {
            Some(reason.clone().unwrap_or_default())
        }
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::{
            TestOutcome, excuse_starvation,
            test_histories::{A, HistoryBuilder},
            verdict::Verdict,
        },
        faults::Attack,
    };

    fn attack() -> Fault {
        Fault::Attack { attack: Attack::Pages, nodes: vec![1] }
    }

    fn failed_attempt() -> Operation {
        Operation::SendAttempt { error: "507 storage_full".to_owned() }
    }

    /// Returns a history with one quiet send, followed by the start of an attack.
    fn attacked() -> HistoryBuilder {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).fault(attack());
        builder
    }

    #[test]
    fn send_that_completes_long_after_the_attack_is_invalid() {
        let mut builder = attacked();
        builder.send(Phase::Invoke, A, 1, 2).fault(Fault::StopLoad).wait(Duration::from_secs(1));
        let (result, impacts) = check(&builder.send(Phase::Ok, A, 1, 2).build(), None);
        assert!(matches!(result.anomalies[..], [Anomaly::SlowedByAttack { .. }]), "{result:?}");
        assert_eq!((impacts[0].quiet_p99.as_millis(), impacts[0].p99.as_millis()), (10, 1030));
    }

    #[test]
    fn failed_attempt_during_attack_is_invalid() {
        let history = attacked().push(Phase::Fail, failed_attempt()).send_ok(A, 1, 2).build();
        let (result, impacts) = check(&history, None);
        assert_eq!((result.outcome(), impacts[0].errors), (TestOutcome::Failed, 1));
    }

    #[test]
    fn starvation_excuses_only_the_attack_that_it_overlaps() {
        for (is_repeated, expected) in
            [(false, TestOutcome::Inconclusive), (true, TestOutcome::Failed)]
        {
            let mut builder = attacked();
            builder.push(Phase::Fail, failed_attempt()).push(Phase::Ok, Operation::Starved);
            if is_repeated {
                builder.send_ok(A, 1, 2).fault(attack()).push(Phase::Fail, failed_attempt());
            }
            let history = builder.send_ok(A, 1, 3).build();
            let verdict = Verdict { checks: vec![check(&history, None).0], ..Verdict::default() };
            assert_eq!(excuse_starvation(&history, verdict).outcome(), expected);
        }
    }

    #[test]
    fn effects_of_a_later_fault_are_not_attributed_to_the_attack() {
        let mut builder = attacked();
        builder.send_ok(A, 1, 2).fault(Fault::Kill { nodes: vec![1] });
        builder.send(Phase::Invoke, A, 1, 3).wait(Duration::from_secs(1));
        builder.push(Phase::Fail, failed_attempt());
        assert_eq!(check(&builder.build(), None).0.outcome(), TestOutcome::Passed);
    }

    #[test]
    fn attack_without_effect_or_without_honest_sends_is_unknown() {
        let no_sends = attacked().send_ok(A, 1, 2).fault(attack()).build();
        let fault = Operation::Fault { fault: attack(), targets: Vec::new(), reason: None };
        let no_effect = attacked().send_ok(A, 1, 2).push(Phase::Unknown, fault).build();
        for history in [no_sends, no_effect] {
            assert_eq!(check(&history, None).0.outcome(), TestOutcome::Inconclusive);
        }
    }
}
