//! Checks that the cluster never reports `healthy` while the loss of one more node would make a
//! Raft group unavailable.
//!
//! The check uses the reported status only to learn which nodes are voters. It derives the state of
//! nodes and links from the injected faults.
//!
//! After a fault takes effect, the cluster gets a short time to detect the fault. From then on, the
//! status must reflect the fault until the recovery starts.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::admin::ClusterHealth;

use crate::{
    checker::verdict::{Anomaly, CheckResult},
    faults::Guide,
    history::{Event, Fault, History, Operation, Phase},
};

/// The time that the cluster gets to detect a dead or paused node process. The time is short,
/// because such a process stops responding as soon as the signal reaches it.
const PROCESS_DETECTION_DELAY: Duration = Duration::from_secs(1);
/// The time that the cluster gets to detect a disk fault, a network partition or a lost region.
/// Nodes detect a failed disk within 7 s and a partition after 3 s. The remaining time is a margin
/// for busy machines.
const DETECTION_DELAY: Duration = Duration::from_secs(10);

/// The nodes and network links that are currently down. Each has the time from which the cluster's
/// health status must reflect the outage.
#[derive(Default)]
struct Outages {
    nodes: BTreeMap<u16, Duration>,
    links: BTreeMap<(u16, u16), Duration>,
    /// Whether the operator has asked for a single server, which is healthy without redundancy.
    is_single_server: bool,
}

impl Outages {
    /// Stops counting nodes and network links as down if `fault` may end their outage. An outage
    /// ends when it is repaired or when another fault replaces it.
    fn on_invoked(&mut self, fault: &Fault) {
        match fault {
            Fault::HealAll | Fault::Restore { .. } => *self = Self::default(),
            Fault::Heal | Fault::Partition { .. } => self.links.clear(),
            Fault::Incident { guide: Guide::GrowOneServer, .. } => self.is_single_server = true,
            Fault::Restart { .. }
            | Fault::ReturnRegion { .. }
            | Fault::Resume { .. }
            | Fault::RepairDisk { .. }
            | Fault::Replace { .. }
            | Fault::Join { .. }
            | Fault::Upgrade { .. }
            | Fault::Disk { .. } => self.nodes.retain(|node, _| !fault.nodes().contains(node)),
            _ => {}
        }
    }

    fn on_installed(&mut self, fault: &Fault, at: Duration) {
        let detection_delay = match fault {
            Fault::Kill { .. }
            | Fault::Stop { .. }
            | Fault::NewAddresses { .. }
            | Fault::Pause { .. }
            | Fault::PowerCut { .. }
            | Fault::LoseDisk { .. } => PROCESS_DETECTION_DELAY,
            Fault::Disk { rules, .. } if rules.lines().any(disables_disk) => DETECTION_DELAY,
            Fault::LoseRegion { .. } => DETECTION_DELAY,
            Fault::Partition { cuts, .. } => {
                return self.links.extend(cuts.iter().map(|cut| (*cut, at + DETECTION_DELAY)));
            }
            Fault::FollowGuide => {
                self.is_single_server = false;
                return;
            }
            _ => return,
        };
        self.nodes.extend(fault.nodes().into_iter().map(|node| (node, at + detection_delay)));
    }

    /// Returns a voter that the Raft group depends on at `time`, if there is one. Without that
    /// voter, none of the remaining voters could reach a majority.
    fn critical_voter(&self, voters: &[u16], time: Duration) -> Option<u16> {
        if self.is_single_server && voters.len() < 3 {
            return None;
        }
        let is_down = |node: u16| self.nodes.get(&node).is_some_and(|since| *since <= time);
        let is_cut = |from, to| self.links.get(&(from, to)).is_some_and(|since| *since <= time);
        voters.iter().copied().find(|lost| {
            let survivors =
                || voters.iter().copied().filter(|node| node != lost && !is_down(*node));
            !survivors().any(|leader| {
                let reachable =
                    survivors().filter(|node| !is_cut(leader, *node) && !is_cut(*node, leader));
                reachable.count() * 2 > voters.len()
            })
        })
    }
}

/// Returns `true` if a disk fault rule makes every write block or fail for as long as the rule is
/// active. `preload/powercut.c` documents the rule syntax.
fn disables_disk(rule: &str) -> bool {
    let words: Vec<_> = rule.split_whitespace().collect();
    matches!(
        words[..],
        [
            "modify" | "grow" | "write" | "sync",
            "*",
            "stall" | "EIO" | "ENOSPC" | "EROFS" | "EDQUOT"
        ]
    )
}

/// Checks that each health status reported by a node agrees with the faults that were active at
/// that time. The result counts the status reports.
pub fn check(history: &History) -> CheckResult {
    let mut result = CheckResult::new("health");
    let mut outages = Outages::default();
    for Event { at, phase, operation, .. } in &history.events {
        match (phase, operation) {
            (Phase::Invoke, Operation::Fault { fault, .. }) => outages.on_invoked(fault),
            (Phase::Ok, Operation::Fault { fault, .. }) => outages.on_installed(fault, *at),
            (_, Operation::Health { node, requested_at, health, voters }) => {
                result.checked_count += 1;
                let critical =
                    voters.iter().find_map(|set| outages.critical_voter(set, *requested_at));
                if let Some(critical) = critical.filter(|_| *health == ClusterHealth::Healthy) {
                    result.add_anomaly(Anomaly::FalselyHealthy {
                        node: *node,
                        requested_at: *requested_at,
                        critical,
                    });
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
    use crate::checker::test_histories::HistoryBuilder;

    const THREE_VOTERS: &[u16] = &[1, 2, 3];

    /// Returns `true` if the health check passes for a status that was requested `seconds` after
    /// `faults` were injected.
    fn accepts(faults: &[Fault], seconds: u64, is_healthy: bool, voters: &[u16]) -> bool {
        let mut builder = HistoryBuilder::default();
        for fault in faults {
            builder.fault(fault.clone());
        }
        let (requested_at, voters) = (Duration::from_secs(seconds), vec![voters.to_vec()]);
        let health = if is_healthy { ClusterHealth::Healthy } else { ClusterHealth::Degraded };
        builder
            .wait(requested_at)
            .push(Phase::Ok, Operation::Health { node: 1, requested_at, health, voters });
        check(&builder.build()).passed()
    }

    fn disk_fault(rules: &str) -> Fault {
        Fault::Disk { nodes: vec![3], rules: rules.to_owned() }
    }

    #[test]
    fn healthy_status_during_fault_is_rejected_until_recovery() {
        let cut = Fault::Partition { shape: "bridge".into(), cuts: vec![(2, 3)], clients: vec![] };
        let cases = [
            [disk_fault("modify * stall"), Fault::RepairDisk { nodes: vec![3] }],
            [disk_fault("grow * ENOSPC"), Fault::HealAll],
            [Fault::Pause { nodes: vec![3] }, Fault::Resume { nodes: vec![3] }],
            [Fault::Kill { nodes: vec![3] }, Fault::Restart { nodes: vec![3] }],
            [cut, Fault::Heal],
            [
                Fault::LoseRegion { zone: "c".into(), nodes: vec![3] },
                Fault::ReturnRegion { zone: "c".into(), nodes: vec![3] },
            ],
        ];
        for case in &cases {
            let fault = &case[..1];
            assert!(!accepts(fault, 11, true, THREE_VOTERS), "{fault:?}");
            assert!(accepts(fault, 11, false, THREE_VOTERS), "{fault:?}");
            assert!(accepts(fault, 11, true, &[1, 2, 3, 4, 5]), "five voters tolerate {fault:?}");
            assert!(accepts(case, 11, true, THREE_VOTERS), "{case:?}");
        }
    }

    #[test]
    fn stall_may_take_longer_to_detect_than_crash() {
        assert!(accepts(&[disk_fault("modify * stall")], 9, true, THREE_VOTERS));
        assert!(!accepts(&[Fault::Kill { nodes: vec![3] }], 2, true, THREE_VOTERS));
    }

    #[test]
    fn transient_disk_faults_do_not_count() {
        for rules in ["sync * EIO count=1", "sync * delay=300"] {
            assert!(accepts(&[disk_fault(rules)], 11, true, THREE_VOTERS), "{rules}");
        }
    }

    #[test]
    fn healthy_status_with_too_few_voters_is_rejected() {
        assert!(accepts(&[], 1, true, THREE_VOTERS));
        assert!(!accepts(&[], 1, true, &[1, 2]) && !accepts(&[], 1, true, &[1]));
        assert!(!check(&History::default()).passed());
    }
}
