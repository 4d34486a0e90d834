//! Deliberate bugs that show whether the chaos checkers detect broken guarantees.
//!
//! They exist only in builds with the `injected-bugs` feature. In such a build, the
//! `HELIOGRAPH_MUTANT` environment variable selects one of them.

use std::sync::OnceLock;

/// Environment variable that selects the injected bug.
const ENV_VAR: &str = "HELIOGRAPH_MUTANT";

/// A deliberate bug that chaos tests can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum InjectedBug {
    /// The log reports a write as durable before syncing it.
    AckBeforeSync,
    /// A leader acts without confirming that a majority still follows it.
    NoFence,
    /// A message acknowledgement succeeds without being written to the Raft log.
    AcksNotReplicated,
}

impl InjectedBug {
    /// Returns whether this bug is enabled. Always false without the `injected-bugs` feature.
    pub fn is_enabled(self) -> bool {
        cfg!(feature = "injected-bugs") && self.is_selected()
    }

    fn is_selected(self) -> bool {
        static SELECTED: OnceLock<Option<String>> = OnceLock::new();
        let name = match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::NoFence => "no-fence",
            Self::AcksNotReplicated => "acknowledgements-not-replicated",
        };
        SELECTED.get_or_init(|| std::env::var(ENV_VAR).ok()).as_deref() == Some(name)
    }
}
