//! The checks of a soak test: resources and latency return to their starting values, background
//! maintenance keeps running, and every protocol works.
//!
//! A soak test runs in rounds. Each round ends with a rest, during which there is no traffic and
//! the data expires. The nodes are measured before the first round and at the end of each rest.

use std::{collections::BTreeMap, time::Duration};

use super::{
    SoakLimits,
    resources::THREAD_SLACK,
    verdict::{Anomaly, CheckResult, CoverageGap},
};
use crate::{
    history::{History, Maintenance, NodeUsage, Operation, Phase, SoakTraffic},
    text::format_duration,
};

/// The percentage by which memory may grow after the first rest. The caches are full by then, and
/// only the fragmentation of the heap still varies.
const WARM_MEMORY_GROWTH_PERCENT: u64 = 25;
/// The allowed increase in file descriptors, for log segments and files of the state database.
const FD_SLACK: u64 = 16;
/// The allowed increase in tasks, because the long polls of peers move with the leaders.
const TASK_SLACK: u64 = 16;
/// The number of idempotency keys that may remain. The audit entries of the last clock commands and
/// the lease of a periodic task add about 10 after the last jump. A round creates thousands.
const MAX_IDEMPOTENCY_KEYS: u64 = 64;
/// The median latency may double and grow by this much, because the nodes share a machine.
const LATENCY_SLACK: Duration = Duration::from_millis(10);
/// The minimum count of each kind of maintenance per node and round. Once is not enough, because
/// a node may also do it when it starts.
const MIN_MAINTENANCE: u64 = 2;

/// Returns `true` if later rounds need this operation of an earlier round for their checks.
pub(crate) fn spans_rounds(operation: &Operation) -> bool {
    matches!(
        operation,
        Operation::AtRest { .. } | Operation::Maintained { .. } | Operation::LatencyProbe { .. }
    )
}

/// Returns the checks that cover all rounds: `resources`, `latency` and `maintenance`.
pub fn check(history: &History, limits: SoakLimits, memory_slack: u64) -> [CheckResult; 3] {
    let resources = check_resources(history, limits, memory_slack);
    [resources, check_latency(history), check_maintenance(history)]
}

/// Compares each node at rest with the highest usage of any node at the start, because replicas
/// and leaders move. A restart hides a leak, so one process must last for the whole run.
///
/// The rows that expire must be gone. Message ids are not checked, because an idle shard deletes
/// them only with its next log entry, up to 5 minutes later.
fn check_resources(history: &History, limits: SoakLimits, memory_slack: u64) -> CheckResult {
    let mut result = CheckResult::new("resources");
    let mut rests: BTreeMap<u32, Vec<(u16, u32, NodeUsage)>> = BTreeMap::new();
    for event in &history.events {
        if let Operation::AtRest { round, node, pid, usage } = event.operation {
            rests.entry(round).or_default().push((node, pid, usage));
        }
    }
    let highest = |round| rests.get(&round)?.iter().map(|(.., it)| *it).reduce(NodeUsage::max);
    let Some(start) = highest(0) else { return result };
    let cold_limit = start.memory + memory_slack;
    let warm_limit = highest(1).map_or(cold_limit, |warm| {
        cold_limit.min(warm.memory + warm.memory * WARM_MEMORY_GROWTH_PERCENT / 100)
    });
    let mut survivors: Vec<_> = rests[&0].iter().map(|(node, pid, _)| (*node, *pid)).collect();
    for (round, nodes) in rests.range(1..) {
        survivors.retain(|survivor| nodes.iter().any(|(node, pid, _)| (*node, *pid) == *survivor));
        if nodes.len() < rests[&0].len() {
            let situation = "a measurement of every node after every round";
            result.add_coverage_gap(CoverageGap::NotExercised { situation });
        }
        let permanent = u64::from(*round) * limits.disk_per_round;
        for &(node, _, usage) in nodes {
            result.checked_count += 1;
            for (resource, usage, limit) in [
                ("bytes of memory", usage.memory, warm_limit),
                ("bytes of disk space", usage.disk, start.disk + limits.disk_slack + permanent),
                ("bytes of snapshots", usage.snapshots, start.snapshots + permanent),
                ("descriptors", usage.open_fds, start.open_fds + FD_SLACK),
                ("threads", usage.threads, start.threads + THREAD_SLACK),
                ("tasks", usage.tasks, start.tasks + TASK_SLACK),
                ("waiting messages", usage.waiting_messages, 0),
                ("entity messages", usage.entity_messages, 0),
                ("idempotency keys", usage.idempotency_keys, MAX_IDEMPOTENCY_KEYS),
            ] {
                if usage > limit {
                    result.add_anomaly(Anomaly::ResourceLeak { node, resource, limit, usage });
                }
            }
        }
    }
    if survivors.is_empty() {
        let situation = "a node that was never restarted";
        result.add_coverage_gap(CoverageGap::NotExercised { situation });
    }
    result.summary = Some(format!(
        "{} rests, {} nodes never restarted, {} limits exceeded",
        rests.len() - 1,
        survivors.len(),
        result.anomaly_count
    ));
    result
}

/// Compares the median latency of the same light traffic before the first round and after the last.
fn check_latency(history: &History) -> CheckResult {
    let mut result = CheckResult::new("latency");
    let mut medians = history.events.iter().filter_map(|event| match event.operation {
        Operation::LatencyProbe { median } => Some(median),
        _ => None,
    });
    let (Some(start), Some(median)) = (medians.next(), medians.next_back()) else { return result };
    result.checked_count = 1;
    let limit = 2 * start + LATENCY_SLACK;
    if median > limit {
        result.add_anomaly(Anomaly::LatencyGrew { median, limit });
    }
    let [start, end] = [start, median].map(format_duration);
    result.summary = Some(format!("median {start} at the start, {end} at the end"));
    result
}

/// Checks that in every round, every node did each kind of maintenance and some messages expired.
fn check_maintenance(history: &History) -> CheckResult {
    let (mut result, mut total) = (CheckResult::new("maintenance"), Maintenance::default());
    let mut expired_by_round: BTreeMap<u32, u64> = BTreeMap::new();
    for event in &history.events {
        let Operation::Maintained { round, node, counts } = event.operation else { continue };
        result.checked_count += 1;
        total += counts;
        *expired_by_round.entry(round).or_default() += counts.expired_messages;
        for (work, count) in [
            ("snapshots", counts.snapshots),
            ("key rotations", counts.key_rotations),
            ("scrubs", counts.scrubs),
        ] {
            if count < MIN_MAINTENANCE {
                result.add_anomaly(Anomaly::MaintenanceStopped { node, round, work, count });
            }
        }
    }
    for (round, _) in expired_by_round.into_iter().filter(|(_, count)| *count == 0) {
        result.add_anomaly(Anomaly::NothingExpired { round });
    }
    let Maintenance { snapshots, key_rotations, scrubs, expired_messages } = total;
    result.summary = Some(format!(
        "{snapshots} snapshots, {key_rotations} key rotations, {scrubs} scrubs, \
         {expired_messages} expired messages"
    ));
    result
}

/// Checks that files and Mosaic records come back unchanged. Faults make some exchanges fail, but
/// most exchanges of each protocol must succeed.
pub fn check_protocols(history: &History) -> CheckResult {
    let (mut result, mut counts) =
        (CheckResult::new("protocols"), [(0, 0); SoakTraffic::ALL.len()]);
    for event in &history.events {
        let Operation::Exchange { protocol, .. } = event.operation else { continue };
        let (succeeded, failed) = &mut counts[protocol as usize];
        match event.phase {
            Phase::Ok => *succeeded += 1,
            Phase::Fail => result.add_anomaly_at(Anomaly::ExchangeCorrupted { protocol }, event.at),
            Phase::Invoke | Phase::Unknown => *failed += 1,
        }
    }
    for (protocol, (succeeded, failed)) in SoakTraffic::ALL.into_iter().zip(counts) {
        result.checked_count += succeeded;
        result.repeat_count += failed;
        if succeeded <= failed {
            result.add_coverage_gap(CoverageGap::MostlyFailed { protocol, succeeded, failed });
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::checker::{TestOutcome, test_histories::append_op};

    const MIB: u64 = 1 << 20;
    const START: NodeUsage = NodeUsage {
        memory: 40 * MIB,
        disk: 2 * MIB,
        snapshots: 0,
        open_fds: 30,
        threads: 10,
        tasks: 1,
        waiting_messages: 0,
        entity_messages: 0,
        idempotency_keys: 10,
    };
    const WARM: NodeUsage = NodeUsage { memory: 80 * MIB, disk: 10 * MIB, ..START };
    const COUNTS: Maintenance =
        Maintenance { snapshots: 9, key_rotations: 2, scrubs: 2, expired_messages: 1 };

    fn history(operations: impl IntoIterator<Item = Operation>) -> History {
        operations.into_iter().fold(History::default(), |all, it| append_op(all, Phase::Ok, it))
    }

    /// Checks two nodes. Node 1 has the given process ids and usages after the start. Node 2
    /// restarts in every round, and looks new.
    fn resources(rests: &[(u32, NodeUsage)]) -> CheckResult {
        let rounds = (0..).zip([(1, START)].into_iter().chain(rests.iter().copied()));
        let operations = rounds.flat_map(|(round, (pid, usage))| {
            let restarted = Operation::AtRest { round, node: 2, pid: 100 + round, usage: START };
            [Operation::AtRest { round, node: 1, pid, usage }, restarted]
        });
        let limits = SoakLimits { disk_slack: 16 * MIB, disk_per_round: MIB, attack_slowdown: 1 };
        check_resources(&history(operations), limits, 96 * MIB)
    }

    fn leaked(result: &CheckResult) -> Vec<&'static str> {
        let name = |anomaly: &Anomaly| match anomaly {
            Anomaly::ResourceLeak { node: 1, resource, .. } => *resource,
            other => panic!("{other}"),
        };
        result.anomalies.iter().map(name).collect()
    }

    #[test]
    fn each_resource_must_return_after_every_round() {
        assert!(resources(&[(1, WARM), (1, WARM)]).passed());
        for (usage, resource) in [
            (NodeUsage { memory: 137 * MIB, ..WARM }, "bytes of memory"),
            (NodeUsage { disk: 20 * MIB, ..WARM }, "bytes of disk space"),
            (NodeUsage { snapshots: MIB + 1, ..WARM }, "bytes of snapshots"),
            (NodeUsage { open_fds: 47, ..WARM }, "descriptors"),
            (NodeUsage { threads: 43, ..WARM }, "threads"),
            (NodeUsage { tasks: 18, ..WARM }, "tasks"),
            (NodeUsage { waiting_messages: 1, ..WARM }, "waiting messages"),
            (NodeUsage { entity_messages: 1, ..WARM }, "entity messages"),
            (NodeUsage { idempotency_keys: 65, ..WARM }, "idempotency keys"),
        ] {
            // The restart in the second round does not excuse the first round.
            assert_eq!(leaked(&resources(&[(1, usage), (2, WARM)])), [resource]);
        }
    }

    #[test]
    fn slow_leak_within_the_allowance_for_caches_is_reported() {
        let rests = [80, 90, 100, 110].map(|mib| (1, NodeUsage { memory: mib * MIB, ..WARM }));
        assert!(resources(&rests[..3]).passed());
        assert_eq!(leaked(&resources(&rests)), ["bytes of memory"]);
    }

    #[test]
    fn disk_may_grow_only_by_the_allowance_of_each_round() {
        let rests = |mibs: [u64; 3]| mibs.map(|mib| (1, NodeUsage { disk: mib * MIB, ..WARM }));
        assert!(resources(&rests([19, 20, 21])).passed());
        assert_eq!(leaked(&resources(&rests([18, 20, 22]))), ["bytes of disk space"]);
    }

    #[test]
    fn run_without_a_rest_or_a_lasting_process_is_inconclusive() {
        assert_eq!(resources(&[]).outcome(), TestOutcome::Inconclusive);
        assert_eq!(resources(&[(1, WARM), (2, WARM)]).outcome(), TestOutcome::Inconclusive);
    }

    #[test]
    fn node_without_a_measurement_makes_the_check_inconclusive() {
        let rest = |(round, node)| Operation::AtRest { round, node, pid: 1, usage: START };
        let limits = SoakLimits { disk_slack: 0, disk_per_round: 0, attack_slowdown: 1 };
        let result = check_resources(&history([(0, 1), (0, 2), (1, 1)].map(rest)), limits, 0);
        assert_eq!(result.outcome(), TestOutcome::Inconclusive);
    }

    #[test]
    fn latency_must_return_to_near_its_start() {
        let outcome = |medians: &[u64]| {
            let probe = |ms: &u64| Operation::LatencyProbe { median: Duration::from_millis(*ms) };
            check_latency(&history(medians.iter().map(probe))).outcome()
        };
        assert_eq!(outcome(&[5, 20]), TestOutcome::Passed);
        assert_eq!(outcome(&[5, 21]), TestOutcome::Failed);
        assert_eq!(outcome(&[5]), TestOutcome::Inconclusive);
    }

    #[test]
    fn maintenance_that_stops_in_a_later_round_is_reported() {
        let run = |rounds: [Maintenance; 2]| {
            let done = |(round, counts)| Operation::Maintained { round, node: 3, counts };
            check_maintenance(&history((1..).zip(rounds).map(done)))
        };
        assert!(run([COUNTS; 2]).passed());
        for (counts, work) in [
            (Maintenance { snapshots: 1, ..COUNTS }, "snapshots"),
            (Maintenance { key_rotations: 1, ..COUNTS }, "key rotations"),
            (Maintenance { scrubs: 1, ..COUNTS }, "scrubs"),
        ] {
            let expected = Anomaly::MaintenanceStopped { node: 3, round: 2, work, count: 1 };
            assert_eq!(run([COUNTS, counts]).anomalies, [expected]);
        }
    }

    #[test]
    fn messages_must_expire_on_some_node_in_every_round() {
        let run = |expired: [u64; 4]| {
            let done = |((round, node), expired_messages)| {
                let counts = Maintenance { expired_messages, ..COUNTS };
                Operation::Maintained { round, node, counts }
            };
            let rounds_and_nodes = [(1, 1), (1, 2), (2, 1), (2, 2)].into_iter();
            check_maintenance(&history(rounds_and_nodes.zip(expired).map(done)))
        };
        assert!(run([1, 0, 0, 1]).passed());
        assert_eq!(run([1, 1, 0, 0]).anomalies, [Anomaly::NothingExpired { round: 2 }]);
    }

    #[test]
    fn every_protocol_must_mostly_work_and_never_corrupt() {
        let exchange = |protocol| Operation::Exchange { protocol, error: None };
        let outcome = |history: &History| check_protocols(history).outcome();
        let valid = history(SoakTraffic::ALL.map(exchange));
        assert_eq!(outcome(&valid), TestOutcome::Passed);
        assert_eq!(outcome(&history([exchange(SoakTraffic::Files)])), TestOutcome::Inconclusive);
        let with = |phase| outcome(&append_op(valid.clone(), phase, exchange(SoakTraffic::Mosaic)));
        assert_eq!(with(Phase::Unknown), TestOutcome::Inconclusive);
        assert_eq!(with(Phase::Fail), TestOutcome::Failed);
    }
}
