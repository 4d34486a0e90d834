//! Checks that a test run injected all faults that its profile requires. Without those faults, a
//! successful run says nothing about fault tolerance.

use super::{
    Expectation, RequiredFault,
    verdict::{CheckResult, CoverageGap},
};
use crate::history::{History, Operation, Phase};

/// Checks that each required fault took effect, and that faults affected both a leader and a
/// follower. A missing fault makes the result inconclusive, not failed.
///
/// The result's `checked_count` is the number of faults that took effect.
pub fn check(history: &History, expectation: &Expectation) -> CheckResult {
    let mut result = CheckResult::new("coverage");
    let mut installed: Vec<(&str, &Vec<_>)> = Vec::new();
    let mut failed: Vec<(&str, Option<&String>)> = Vec::new();
    for event in &history.events {
        let Operation::Fault { fault, targets: target, reason } = &event.operation else {
            continue;
        };
        match event.phase {
            _ if fault.is_recovery() => {}
            Phase::Ok => installed.push((fault.kind(), target)),
            Phase::Fail | Phase::Unknown => failed.push((fault.kind(), reason.as_ref())),
            Phase::Invoke => {}
        }
    }
    result.checked_count = installed.len() as u64;
    for RequiredFault { kind, min_count } in &expectation.required_faults {
        let count = installed.iter().filter(|(other, _)| other == kind).count();
        let count = u32::try_from(count).unwrap_or(u32::MAX);
        if count < *min_count {
            let reason =
                failed.iter().find(|(other, _)| other == kind).and_then(|(_, reason)| *reason);
            result.add_coverage_gap(CoverageGap::NotInstalled {
                fault: kind.clone(),
                required: *min_count,
                installed: count,
                reason: reason.cloned(),
            });
        }
    }
    if !expectation.required_faults.is_empty() {
        let targets = || installed.iter().flat_map(|(_, target)| target.iter());
        if !targets().any(|target| target.leader_count > 0) {
            result.add_coverage_gap(CoverageGap::RoleNotTargeted { role: "leader" });
        }
        if !targets().any(|target| target.leader_count < target.replica_count) {
            result.add_coverage_gap(CoverageGap::RoleNotTargeted { role: "follower" });
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        checker::{TestOutcome, test_histories::append_op},
        history::{Fault, NodeRoles},
    };

    fn expectation() -> Expectation {
        let required = RequiredFault { kind: "kill".to_owned(), min_count: 1 };
        let (window, max_downtime) = (Duration::from_secs(1), Duration::from_secs(1));
        let base = Expectation::three_nodes(window, max_downtime);
        Expectation { require_all_checks: true, required_faults: vec![required], ..base }
    }

    fn check_with_fault(phase: Phase, targets: &[NodeRoles], reason: Option<&str>) -> CheckResult {
        let fault = Fault::Kill { nodes: vec![1] };
        let reason = reason.map(str::to_owned);
        let fault = Operation::Fault { fault, targets: targets.to_vec(), reason };
        check(&append_op(History::default(), phase, fault), &expectation())
    }

    const LEADER_AND_FOLLOWER: NodeRoles =
        NodeRoles { node: 1, leader_count: 2, replica_count: 17 };

    #[test]
    fn only_installed_fault_counts_as_coverage() {
        assert!(check_with_fault(Phase::Ok, &[LEADER_AND_FOLLOWER], None).passed());
        let skipped =
            check_with_fault(Phase::Fail, &[LEADER_AND_FOLLOWER], Some("nft is not installed"));
        assert_eq!(skipped.outcome(), TestOutcome::Inconclusive);
        let [CoverageGap::NotInstalled { required: 1, installed: 0, reason: Some(reason), .. }, ..] =
            &skipped.coverage_gaps[..]
        else {
            panic!("{skipped:?}");
        };
        assert_eq!(reason, "nft is not installed");
        assert_eq!(
            check_with_fault(Phase::Unknown, &[LEADER_AND_FOLLOWER], None).outcome(),
            TestOutcome::Inconclusive
        );
        assert_eq!(
            check_with_fault(Phase::Invoke, &[LEADER_AND_FOLLOWER], None).outcome(),
            TestOutcome::Inconclusive
        );
    }

    #[test]
    fn untargeted_leader_or_follower_role_is_coverage_gap() {
        for (leader_count, role) in [(0, "leader"), (17, "follower")] {
            let result = check_with_fault(
                Phase::Ok,
                &[NodeRoles { leader_count, ..LEADER_AND_FOLLOWER }],
                None,
            );
            assert_eq!(result.coverage_gaps, [CoverageGap::RoleNotTargeted { role }]);
            assert_eq!(result.outcome(), TestOutcome::Inconclusive);
        }
    }
}
