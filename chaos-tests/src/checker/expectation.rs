//! What a run promises, and what it had to show.

use std::time::Duration;

/// Bytes that a node may use more where a profile does not say otherwise: caches fill.
pub const DEFAULT_MEMORY_SLACK: u64 = 96 << 20;

/// A fault that must have happened.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RequiredFault {
    /// Its kind, as [`crate::faults::Fault::kind`].
    pub kind: String,
    /// How often it must have been installed.
    pub min_count: u32,
}

/// What is expected of a run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Expectation {
    /// How many nodes the cluster has; traffic must go on while a majority of them lives.
    pub nodes: usize,
    /// How long after a fault to look at most.
    pub window: Duration,
    /// The longest pause allowed in any mailbox.
    pub max_downtime: Duration,
    /// Bytes that a node may use in the end beside twice what it used before the first fault.
    pub memory_slack: u64,
    /// Whether each check must have seen something: a whole run of the product, in place of a test
    /// of one thing.
    pub require_all_checks: bool,
    /// Which faults must have happened how often.
    pub required_faults: Vec<RequiredFault>,
}

impl Expectation {
    /// Of a test of one thing on three nodes: traffic goes on within `max_downtime`, looked at for
    /// `window` after each fault.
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
