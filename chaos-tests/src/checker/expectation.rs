//! The limits that a run must meet and the faults that it must cover.

use std::time::Duration;

/// The default allowance for a node's memory growth as its caches fill, in bytes.
pub const DEFAULT_MEMORY_SLACK: u64 = 96 << 20;

/// A kind of fault that must be installed for the run to pass.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredFault {
    /// The kind of fault, as returned by [`crate::faults::Fault::kind`].
    pub kind: String,
    /// The minimum number of times that the fault must be installed.
    pub min_count: u32,
}

/// The limits and fault coverage that a run is checked against.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expectation {
    /// The number of nodes. The cluster must stay available while a majority of them is up.
    pub nodes: usize,
    /// The maximum time after each fault during which downtime is measured.
    pub window: Duration,
    /// The longest downtime allowed for any mailbox.
    pub max_downtime: Duration,
    /// The memory that a node may use at the end of a run in addition to twice its baseline, in
    /// bytes.
    pub memory_slack: u64,
    /// Whether every check must have examined something. Set for full runs, but not for focused
    /// tests.
    pub require_all_checks: bool,
    /// The faults that must be installed, and how often.
    pub required_faults: Vec<RequiredFault>,
}

impl Expectation {
    /// Returns the expectation for a focused test on 3 nodes. Downtime is measured for `window`
    /// after each fault and must not exceed `max_downtime`.
    pub const fn three_nodes(window: Duration, max_downtime: Duration) -> Self {
        Self {
            nodes: 3,
            window,
            max_downtime,
            memory_slack: DEFAULT_MEMORY_SLACK,
            require_all_checks: false,
            required_faults: Vec::new(),
        }
    }
}
