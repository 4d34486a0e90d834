//! The resource usage of nodes and the load generator during a benchmark.

use serde::Serialize;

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
