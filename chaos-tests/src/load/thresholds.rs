//! The performance targets that the benchmark suite checks.
//!
//! The targets assume that 3 nodes and the load generator share one 2-core machine. They also
//! assume that a message is accepted only after a majority of its replicas have synced it to disk.

use serde::Serialize;

/// A group of related benchmarks in the suite. Each group starts its own clusters.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, clap::ValueEnum)]
#[serde(rename_all = "kebab-case")]
pub enum SuitePart {
    /// Message throughput and latency, with the CPU time and disk writes per message
    Load,
    /// Memory use of a node when it is empty, and when 100,000 mailboxes hold one message each
    Memory,
    /// Memory use per idle connection, for plaintext WebSocket, TLS WebSocket and MQTT
    Connections,
    /// CPU usage of an idle cluster with 16 and 64 shards
    Idle,
    /// Failover time after a leader's node is killed with SIGKILL
    Kill,
    /// Startup time of a node that stores a large amount of data
    Cold,
    /// Effect on throughput of 1,000,000 stored messages, and of 10,000 idle connections
    Flat,
}

impl SuitePart {
    /// All groups of benchmarks, in the order in which they run.
    pub const ALL: [Self; 7] = [
        Self::Load,
        Self::Memory,
        Self::Connections,
        Self::Idle,
        Self::Kill,
        Self::Cold,
        Self::Flat,
    ];
}

/// A performance target: the minimum or maximum that a measured value may have.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
#[serde(rename_all = "kebab-case")]
pub enum Threshold {
    /// The value must be greater than or equal to this limit.
    AtLeast(f64),
    /// The value must be less than or equal to this limit.
    AtMost(f64),
}

impl Threshold {
    /// Returns `true` if `measured` meets the performance target. Returns `false` for NaN.
    fn is_met(self, measured: f64) -> bool {
        match self {
            Self::AtLeast(limit) => measured >= limit,
            Self::AtMost(limit) => measured <= limit,
        }
    }
}

use Threshold::{AtLeast, AtMost};

/// One performance target: the group of benchmarks that measures it, a description, the unit and
/// the limit.
type ThresholdRow = (SuitePart, &'static str, &'static str, Threshold);

/// All performance targets. The targets of each group of benchmarks must be in the same order as
/// the values that the group returns.
const THRESHOLDS: [ThresholdRow; 24] = [
    (SuitePart::Load, "100 mailboxes, 256 B, 128 in flight", "messages/s", AtLeast(15_000.0)),
    (SuitePart::Load, "10,000 mailboxes, 256 B, 128 in flight", "messages/s", AtLeast(12_000.0)),
    (SuitePart::Load, "1 mailbox, 1 in flight", "messages/s", AtLeast(1_200.0)),
    (SuitePart::Load, "1 mailbox, 16 in flight", "messages/s", AtLeast(9_000.0)),
    (
        SuitePart::Load,
        "1 mailbox, 1,024 in flight over 16 connections",
        "messages/s",
        AtLeast(25_000.0),
    ),
    (SuitePart::Load, "500 messages/s, 100 mailboxes, end-to-end latency p50", "ms", AtMost(1.2)),
    (SuitePart::Load, "500 messages/s, 100 mailboxes, end-to-end latency p99", "ms", AtMost(5.0)),
    (SuitePart::Load, "CPU time per 100,000 messages, all nodes", "s", AtMost(9.0)),
    (SuitePart::Load, "bytes written to disk per message, all nodes", "bytes", AtMost(2_000.0)),
    (SuitePart::Memory, "resident memory of a fresh node", "MiB", AtMost(40.0)),
    (
        SuitePart::Memory,
        "resident memory, 100,000 mailboxes with one message each",
        "MiB",
        AtMost(120.0),
    ),
    (
        SuitePart::Connections,
        "memory per idle WebSocket connection, plaintext",
        "bytes",
        AtMost(4_000.0),
    ),
    (
        SuitePart::Connections,
        "memory per idle WebSocket connection, TLS",
        "bytes",
        AtMost(12_000.0),
    ),
    (
        SuitePart::Connections,
        "memory per idle connection, MQTT relative to WebSocket, plaintext",
        "ratio",
        AtMost(1.0),
    ),
    (SuitePart::Idle, "idle CPU usage, 16 shards", "% of a core per node", AtMost(1.5)),
    (SuitePart::Idle, "idle CPU usage, 64 shards", "% of a core per node", AtMost(4.0)),
    (SuitePart::Kill, "failover time after kill -9 of a leader's node, p50", "ms", AtMost(350.0)),
    (SuitePart::Kill, "failover time after kill -9 of a leader's node, max", "ms", AtMost(800.0)),
    (SuitePart::Kill, "spurious elections between kills", "elections", AtMost(0.0)),
    (SuitePart::Cold, "cold start after SIGTERM, empty page cache", "s", AtMost(3.0)),
    (SuitePart::Cold, "cold start after kill -9, empty page cache", "s", AtMost(3.0)),
    (
        SuitePart::Flat,
        "throughput with 1,000,000 stored messages relative to 1,000",
        "ratio",
        AtLeast(0.8),
    ),
    (
        SuitePart::Flat,
        "throughput with 10,000 idle connections relative to none",
        "ratio",
        AtLeast(0.95),
    ),
    (SuitePart::Flat, "spurious elections under load", "elections", AtMost(0.0)),
];

/// A performance target together with its measured value.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ThresholdResult {
    /// The group of benchmarks that measures the value.
    pub part: SuitePart,
    /// A description of the measurement.
    pub metric: &'static str,
    /// The unit of the target and the measured value.
    pub unit: &'static str,
    /// The minimum or maximum that the measured value must meet.
    pub threshold: Threshold,
    /// The measured value, or `None` if the benchmark failed.
    pub measured: Option<f64>,
    /// Whether the measured value meets the target.
    pub met: bool,
}

/// Compares the values measured by a group of benchmarks with the group's performance targets. The
/// values must be in the order of `THRESHOLDS`. Pass `None` if the benchmarks failed.
///
/// # Panics
/// Panics if the number of measurements differs from the number of targets.
pub(super) fn evaluate(part: SuitePart, measured: Option<&[f64]>) -> Vec<ThresholdResult> {
    let rows: Vec<&ThresholdRow> = THRESHOLDS.iter().filter(|row| row.0 == part).collect();
    assert!(
        measured.is_none_or(|measured| measured.len() == rows.len()),
        "expected one measurement per threshold"
    );
    let threshold = |(i, (part, metric, unit, threshold)): (usize, &ThresholdRow)| {
        let measured = measured.map(|measured| measured[i]);
        let met = measured.is_some_and(|measured| threshold.is_met(measured));
        ThresholdResult { part: *part, metric, unit, threshold: *threshold, measured, met }
    };
    rows.into_iter().enumerate().map(threshold).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn thresholds_are_inclusive_and_fail_on_missing_or_nan_values() {
        let results = evaluate(SuitePart::Flat, Some(&[0.8, 0.9, 0.0]));
        assert_eq!(
            results.iter().map(|result| result.met).collect::<Vec<_>>(),
            [true, false, true]
        );
        assert!(
            evaluate(SuitePart::Flat, None)
                .iter()
                .all(|result| !result.met && result.measured.is_none())
        );
        assert!(!evaluate(SuitePart::Idle, Some(&[f64::NAN, 4.1]))[0].met);
    }

    #[test]
    fn every_suite_part_has_thresholds() {
        assert!(SuitePart::ALL.iter().all(|part| THRESHOLDS.iter().any(|row| row.0 == *part)));
    }
}
