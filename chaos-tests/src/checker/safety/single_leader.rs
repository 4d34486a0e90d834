//! Checks that an old leader stops acting as leader once a new one is elected, even if a network
//! partition isolates the old leader.

use std::{collections::HashMap, time::Duration};

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    history::{Event, History, Operation},
};

/// The time for which an old leader may still claim leadership after the test has observed a newer
/// leader.
///
/// A leader's lease expires 1 s after its last contact with a quorum. A node that receives messages
/// from two leaders ignores the older leader. The grace period is 3 times as long as the lease,
/// because the nodes share CPUs with other processes and may be delayed.
const STALE_LEADER_GRACE_PERIOD: Duration = Duration::from_secs(3);

/// Checks that an old leader stops claiming leadership soon after the test observes a leader with a
/// newer term. The time limit is `STALE_LEADER_GRACE_PERIOD`.
///
/// The result's `checked_count` is the number of times that a node claimed to lead a group.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("single-leader");
    // For each Raft group, record every term in which a leader was observed, and the time of the
    // first observation.
    let mut terms_by_group: HashMap<u32, Vec<(u64, Duration)>> = HashMap::new();
    for Event { at, operation, .. } in &history.events {
        // The terms are among the data that an incident destroys.
        if matches!(operation, Operation::AtRisk { .. }) {
            terms_by_group.clear();
        }
        let Operation::Leadership { node, requested_at, groups } = operation else { continue };
        for (group, term) in groups {
            result.checked_count += 1;
            let terms = terms_by_group.entry(*group).or_default();
            let newer_term = terms
                .iter()
                .filter(|(other, first_seen)| {
                    other > term && *first_seen + STALE_LEADER_GRACE_PERIOD <= *requested_at
                })
                .map(|(other, _)| *other)
                .max();
            if let Some(newer_term) = newer_term {
                let (group, node, term) = (*group, *node, *term);
                result.add_anomaly(Anomaly::StaleLeader { group, node, term, newer_term });
            }
            if !terms.iter().any(|(other, _)| other == term) {
                terms.push((*term, *at));
            }
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::Phase;

    fn leadership_event(requested_at: u64, node: u16, term: u64) -> Event {
        let requested_at = Duration::from_millis(requested_at);
        let operation = Operation::Leadership { node, requested_at, groups: vec![(7, term)] };
        let at = requested_at + Duration::from_millis(50);
        Event { at, process: 0, phase: Phase::Ok, operation }
    }

    #[test]
    fn stale_leader_after_grace_period_is_reported() {
        let events = vec![
            leadership_event(0, 1, 3),
            leadership_event(1_000, 2, 4),
            leadership_event(2_000, 1, 3),
            leadership_event(8_000, 2, 4),
        ];
        // Node 1 (old term) and node 2 (new term) both claim leadership. The check allows this
        // during the grace period.
        assert!(check(&History { events: events.clone() }).passed());
        let mut stale = events;
        stale.push(leadership_event(9_000, 1, 3));
        let anomalies = check(&History { events: stale }).anomalies;
        assert_eq!(anomalies, [Anomaly::StaleLeader { group: 7, node: 1, term: 3, newer_term: 4 }]);
        assert!(!check(&History::default()).passed());
    }

    #[test]
    fn reelected_leader_with_newer_term_passes() {
        let events = vec![
            leadership_event(0, 1, 3),
            leadership_event(5_000, 2, 4),
            leadership_event(10_000, 1, 5),
        ];
        assert!(check(&History { events }).passed());
    }
}
