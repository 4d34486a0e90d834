//! What nodes, and the load generator beside them, take from the machine.

use serde::Serialize;

/// What a process used.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct ProcessStats {
    /// The node's id; 0 is the load generator itself.
    pub id: u16,
    /// Processor time per elapsed time.
    pub cores: f64,
    /// Resident memory now.
    pub resident_bytes: u64,
    /// Of that, heap and stacks.
    pub anonymous_bytes: u64,
    /// Bytes written to disks a second, in whole pages.
    pub written_bytes_per_second: f64,
}
