//! Checks that nodes release the memory, file descriptors and threads that they used during faults.

use super::{
    Expectation,
    verdict::{Anomaly, CheckResult},
};
use crate::history::{History, Operation, SamplePoint};

/// The factor by which a node's memory use may grow, compared with its use before the first fault.
/// Some growth is normal, because allocators keep freed memory.
const MEMORY_GROWTH_FACTOR: u64 = 2;
/// The allowed increase in file descriptors, for new log segments and short-lived connections.
const FD_SLACK: u64 = 64;
/// The allowed increase in threads, because idle threads of the blocking pool exit only after a
/// delay.
pub(super) const THREAD_SLACK: u64 = 32;

/// The resource usage of a process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ResourceUsage {
    /// Heap and stack memory, in bytes.
    pub memory: u64,
    /// The number of open file descriptors.
    pub open_fds: u64,
    /// The number of threads.
    pub threads: u64,
}

/// The maximum resource usage allowed for a node at the end of a test run, after the cluster has
/// recovered from all faults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct UsageLimits(ResourceUsage);

impl UsageLimits {
    /// Computes the resource limits for the end of a test run. The limits are based on the highest
    /// usage in `baseline`, which holds each node's usage before the first fault.
    ///
    /// `memory_slack` is extra memory for caches that fill over time (see
    /// [`Expectation::memory_slack`]). Returns `None` if `baseline` is empty.
    pub fn from_baseline(baseline: &[ResourceUsage], memory_slack: u64) -> Option<Self> {
        let max_of = |field: fn(&ResourceUsage) -> u64| baseline.iter().map(field).max();
        Some(Self(ResourceUsage {
            memory: max_of(|usage| usage.memory)? * MEMORY_GROWTH_FACTOR + memory_slack,
            open_fds: max_of(|usage| usage.open_fds)? + FD_SLACK,
            threads: max_of(|usage| usage.threads)? + THREAD_SLACK,
        }))
    }

    /// Returns `true` if `usage` is within the limits on memory, file descriptors and threads.
    pub fn allows(&self, usage: ResourceUsage) -> bool {
        self.exceeded(usage).next().is_none()
    }

    /// Returns the name, limit and usage of each resource that exceeds its limit.
    fn exceeded(&self, usage: ResourceUsage) -> impl Iterator<Item = (&'static str, u64, u64)> {
        let resources = [
            ("bytes of memory", self.0.memory, usage.memory),
            ("descriptors", self.0.open_fds, usage.open_fds),
            ("threads", self.0.threads, usage.threads),
        ];
        resources.into_iter().filter(|(_, limit, usage)| usage > limit)
    }
}

/// Checks that each node's resource usage at the end of a test run is within the limits. The limits
/// are derived from the usage before the first fault.
///
/// The result's `checked_count` is the number of checked nodes.
pub fn check(history: &History, expectation: &Expectation) -> CheckResult {
    let mut result = CheckResult::new("resources");
    let (mut baseline, mut after) = (Vec::new(), Vec::new());
    for event in &history.events {
        let Operation::Resources { node, sample_point, anonymous_bytes, open_fds, threads } =
            &event.operation
        else {
            continue;
        };
        let usage =
            ResourceUsage { memory: *anonymous_bytes, open_fds: *open_fds, threads: *threads };
        match sample_point {
            SamplePoint::Baseline => baseline.push(usage),
            SamplePoint::Final => after.push((*node, usage)),
        }
    }
    let Some(limits) = UsageLimits::from_baseline(&baseline, expectation.memory_slack) else {
        return result;
    };
    for (node, usage) in after {
        result.checked_count += 1;
        for (resource, limit, usage) in limits.exceeded(usage) {
            result.add_anomaly(Anomaly::ResourceLeak { node, resource, limit, usage });
        }
    }
    result
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{checker::test_histories::append_op, history::Phase};

    const EXPECTATION: Expectation =
        Expectation::three_nodes(Duration::from_secs(1), Duration::from_secs(1));

    fn with_sample(
        history: History,
        sample_point: SamplePoint,
        node: u16,
        usage: [u64; 3],
    ) -> History {
        let [anonymous_bytes, open_fds, threads] = usage;
        let resources =
            Operation::Resources { node, sample_point, anonymous_bytes, open_fds, threads };
        append_op(history, Phase::Ok, resources)
    }

    #[test]
    fn limits_derive_from_highest_baseline() {
        let usage = |memory, threads| ResourceUsage { memory, open_fds: 100, threads };
        let limits =
            UsageLimits::from_baseline(&[usage(10 << 20, 30), usage(20 << 20, 20)], 96 << 20)
                .unwrap();
        assert!(limits.allows(usage(136 << 20, 62)));
        assert!(!limits.allows(usage((136 << 20) + 1, 62)));
        assert!(!limits.allows(usage(136 << 20, 63)));
        assert_eq!(UsageLimits::from_baseline(&[], 96 << 20), None);
    }

    #[test]
    fn resource_leak_is_reported() {
        let baseline =
            with_sample(History::default(), SamplePoint::Baseline, 1, [50 << 20, 100, 20]);
        assert!(
            !check(&baseline, &EXPECTATION).passed(),
            "the check should not pass without a final sample"
        );
        let released = with_sample(baseline.clone(), SamplePoint::Final, 1, [90 << 20, 120, 25]);
        assert!(check(&released, &EXPECTATION).passed());
        for (usage, resource) in [
            ([500 << 20, 100, 20], "bytes of memory"),
            ([50 << 20, 1000, 20], "descriptors"),
            ([50 << 20, 100, 200], "threads"),
        ] {
            let after = with_sample(baseline.clone(), SamplePoint::Final, 1, usage);
            let anomalies = check(&after, &EXPECTATION).anomalies;
            let [Anomaly::ResourceLeak { resource: reported, .. }] = anomalies[..] else {
                panic!("{anomalies:?}");
            };
            assert_eq!(reported, resource);
        }
    }

    #[test]
    fn memory_slack_is_configurable() {
        let baseline =
            with_sample(History::default(), SamplePoint::Baseline, 1, [10 << 20, 100, 20]);
        let after = with_sample(baseline, SamplePoint::Final, 1, [140 << 20, 100, 20]);
        assert!(!check(&after, &EXPECTATION).passed());
        let more = Expectation { memory_slack: 120 << 20, ..EXPECTATION };
        assert!(check(&after, &more).passed());
        let less = Expectation { memory_slack: 119 << 20, ..EXPECTATION };
        assert!(!check(&after, &less).passed());
    }
}
