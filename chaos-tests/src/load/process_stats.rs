//! The resource usage of nodes and the load generator during a benchmark.

use std::time::Duration;

use serde::Serialize;

use crate::cluster::ProcessUsage;

/// The resource usage of one process during a measurement.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ProcessStats {
    /// The node id, or 0 for the load generator.
    pub id: u16,
    /// Average CPU usage, in cores.
    pub cores: f64,
    /// Resident memory at the end of the measurement, in bytes.
    pub resident_bytes: u64,
    /// Anonymous resident memory (heap and stacks), in bytes.
    pub anonymous_bytes: u64,
    /// Bytes written to disk per second, counted in whole pages.
    pub written_bytes_per_second: f64,
}

impl ProcessStats {
    /// Compares two samples of a process that were taken `elapsed` apart.
    pub(super) fn between(
        id: u16,
        before: &ProcessUsage,
        now: &ProcessUsage,
        elapsed: Duration,
    ) -> Self {
        let seconds = elapsed.max(Duration::from_millis(1)).as_secs_f64();
        Self {
            id,
            cores: now.cpu.saturating_sub(before.cpu).as_secs_f64() / seconds,
            resident_bytes: now.resident_bytes,
            anonymous_bytes: now.anonymous_bytes,
            written_bytes_per_second: now.written_bytes.saturating_sub(before.written_bytes) as f64
                / seconds,
        }
    }
}
