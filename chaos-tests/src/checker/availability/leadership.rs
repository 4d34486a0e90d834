//! Checks that leadership does not flap: a fault causes only a few elections, and a settled cluster
//! has none.
//!
//! The cluster counts as settled some time after each fault and each recovery action. It must
//! therefore also settle while a fault lasts, such as a cut link between two regions.
//!
//! Leaders return to a preferred zone after a wait that doubles with each failure of that zone, up
//! to 5 minutes. Such a return may therefore come at any time, but it counts toward the limit.

use std::{collections::BTreeMap, time::Duration};

use crate::{
    checker::{
        LeadershipLimits,
        verdict::{Anomaly, CheckResult},
    },
    history::{Event, History, Operation, Phase},
};

/// Checks by how much each group's Raft term increases. The start of the run counts as a recovery.
///
/// The result's `checked_count` is the number of times that a leader was observed in a settled
/// cluster. Its `repeat_count` is the number of term changes that faults excuse.
pub fn check(history: &History, limits: &LeadershipLimits) -> CheckResult {
    let mut result = CheckResult::new("leadership");
    // The latest term of each group, and the rank of its leader's zone.
    let mut latest_terms: BTreeMap<u32, (u64, usize)> = BTreeMap::new();
    // The term changes of each group since the latest fault or recovery action began.
    let mut changes: BTreeMap<u32, u64> = BTreeMap::new();
    let mut after = "the start".to_owned();
    let (mut settled_at, mut is_injecting) = (limits.settle_after_recovery, false);
    for Event { at, phase, operation, .. } in &history.events {
        match (operation, phase) {
            (Operation::Fault { fault, .. }, Phase::Invoke) => {
                (after, is_injecting) = (fault.to_string(), true);
                changes.clear();
            }
            (Operation::Fault { fault, .. }, _) => {
                let settle_time = match phase {
                    // A skipped fault excuses nothing.
                    Phase::Fail => Duration::ZERO,
                    _ if fault.is_recovery() => limits.settle_after_recovery,
                    _ => limits.settle_after_fault,
                };
                (settled_at, is_injecting) = (settled_at.max(*at + settle_time), false);
            }
            (Operation::Leadership { node, groups, .. }, _) => {
                let rank = limits.zone_ranks.get(node).copied().unwrap_or(usize::MAX);
                for &(group, term) in groups {
                    let latest = latest_terms.entry(group).or_insert((term, rank));
                    // An old leader may still report an earlier term.
                    let increase = term.saturating_sub(latest.0);
                    if increase > 0 {
                        if rank < latest.1 {
                            // The zone's nodes then balance their leaderships.
                            settled_at = settled_at.max(*at + limits.settle_after_fault);
                        }
                        *latest = (term, rank);
                    }
                    let is_settled = !is_injecting && *at >= settled_at;
                    let limit = if is_settled { 0 } else { limits.max_term_changes };
                    result.checked_count += u64::from(is_settled);
                    let total = changes.entry(group).or_default();
                    *total += increase;
                    if increase > 0 && *total > limit {
                        let (after, term_changes) = (after.clone(), *total);
                        let anomaly =
                            Anomaly::LeadershipFlapped { group, after, term_changes, is_settled };
                        result.add_anomaly_at(anomaly, *at);
                    } else {
                        result.repeat_count += increase;
                    }
                }
            }
            _ => {}
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        checker::{Expectation, TestOutcome, test_histories::HistoryBuilder},
        history::Fault,
    };

    const LIMITS: LeadershipLimits = LeadershipLimits {
        max_term_changes: 2,
        settle_after_fault: Duration::from_secs(10),
        settle_after_recovery: Duration::from_secs(30),
        zone_ranks: BTreeMap::new(),
    };

    /// Appends observations of group 7 as `(seconds to wait, term)`.
    fn observe(builder: &mut HistoryBuilder, terms: &[(u64, u64)]) {
        for &(seconds, term) in terms {
            let (requested_at, groups) = (Duration::ZERO, vec![(7, term)]);
            let leadership = Operation::Leadership { node: 1, requested_at, groups };
            builder.wait(Duration::from_secs(seconds)).push(Phase::Ok, leadership);
        }
    }

    fn cut_link() -> Fault {
        Fault::Partition { shape: "a-b".to_owned(), cuts: vec![(1, 2), (2, 1)], clients: vec![] }
    }

    /// Returns a history that starts settled in term 1, and then cuts and heals a link.
    fn history(while_cut: &[(u64, u64)], after_heal: &[(u64, u64)]) -> History {
        let mut builder = HistoryBuilder::default();
        observe(&mut builder, &[(30, 1)]);
        observe(builder.fault(cut_link()), while_cut);
        observe(builder.fault(Fault::Heal), after_heal);
        builder.build()
    }

    /// Returns the `term_changes` and `is_settled` of each anomaly.
    fn flaps(history: &History) -> Vec<(u64, bool)> {
        let flap = |anomaly: &Anomaly| match anomaly {
            Anomaly::LeadershipFlapped { term_changes, is_settled, .. } => {
                (*term_changes, *is_settled)
            }
            other => panic!("{other:?}"),
        };
        check(history, &LIMITS).anomalies.iter().map(flap).collect()
    }

    #[test]
    fn few_elections_after_each_fault_and_recovery_pass() {
        // The old leader still reports term 1 after the first election.
        let history = history(&[(1, 2), (1, 1), (1, 3), (20, 3)], &[(1, 4), (25, 5), (60, 5)]);
        let result = check(&history, &LIMITS);
        assert!(result.passed(), "{result:?}");
        assert_eq!((result.checked_count, result.repeat_count), (3, 4));
    }

    #[test]
    fn too_many_elections_after_one_fault_fail() {
        assert_eq!(flaps(&history(&[(1, 2), (1, 3), (1, 4)], &[])), [(3, false)]);
        // Failed elections count too, although no leader was observed in their terms.
        assert_eq!(flaps(&history(&[], &[(1, 9)])), [(8, false)]);
    }

    #[test]
    fn election_in_settled_cluster_fails_even_while_link_is_cut() {
        assert_eq!(flaps(&history(&[(11, 2)], &[])), [(1, true)]);
        assert_eq!(flaps(&history(&[], &[(31, 2)])), [(1, true)]);
    }

    #[test]
    fn late_return_to_preferred_zone_passes_but_leaving_it_fails() {
        let limits = LeadershipLimits { zone_ranks: [(1, 0), (2, 1)].into(), ..LIMITS };
        for (leaders, passes) in [(&[2, 1][..], true), (&[1, 2], false), (&[2, 1, 1], false)] {
            let mut builder = HistoryBuilder::default();
            for (&node, term) in leaders.iter().zip(1..) {
                let (requested_at, groups) = (Duration::ZERO, vec![(7, term)]);
                let leadership = Operation::Leadership { node, requested_at, groups };
                builder.wait(Duration::from_secs(240)).push(Phase::Ok, leadership);
            }
            assert_eq!(check(&builder.build(), &limits).passed(), passes, "{leaders:?}");
        }
    }

    #[test]
    fn skipped_fault_excuses_no_election() {
        let mut builder = HistoryBuilder::default();
        observe(&mut builder, &[(30, 1)]);
        for phase in [Phase::Invoke, Phase::Fail] {
            builder
                .push(phase, Operation::Fault { fault: cut_link(), targets: vec![], reason: None });
        }
        observe(&mut builder, &[(1, 2)]);
        assert_eq!(flaps(&builder.build()), [(1, true)]);
    }

    #[test]
    fn run_that_never_settles_is_inconclusive() {
        let mut builder = HistoryBuilder::default();
        observe(&mut builder, &[(1, 1), (20, 1)]);
        assert_eq!(check(&builder.build(), &LIMITS).outcome(), TestOutcome::Inconclusive);
    }

    #[test]
    fn flapping_fails_verdict_only_if_expectation_limits_it() {
        let base = Expectation::three_nodes(Duration::MAX / 2, Duration::MAX);
        for (leadership, outcome) in [(None, None), (Some(LIMITS), Some(TestOutcome::Failed))] {
            let expectation = Expectation { leadership, ..base.clone() };
            let verdict = crate::checker::check(&history(&[(11, 2)], &[]), &expectation);
            let result = verdict.checks.iter().find(|result| result.name == "leadership");
            assert_eq!(result.map(CheckResult::outcome), outcome);
        }
    }
}
