//! Deliberate bugs that show whether the chaos checkers detect broken guarantees.
//!
//! They exist only in builds with the `injected-bugs` feature. In such a build, the
//! `HELIOGRAPH_MUTANT` environment variable selects one of them.

use std::sync::OnceLock;

/// Environment variable that selects the injected bug.
const ENV_VAR: &str = "HELIOGRAPH_MUTANT";

/// A deliberate bug that chaos tests can enable.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "kebab-case")]
pub enum InjectedBug {
    /// The log reports a write as durable before syncing it.
    AckBeforeSync,
    /// A Raft leader acts without first confirming that a majority of replicas still accept it as
    /// leader.
    NoFence,
    /// The relay reports success when a recipient acknowledges a message, but does not write the
    /// acknowledgement to the Raft log.
    #[strum(serialize = "acknowledgements-not-replicated")]
    AcksNotReplicated,
}

impl InjectedBug {
    /// Returns whether this bug is enabled. Always false without the `injected-bugs` feature.
    pub fn is_enabled(self) -> bool {
        cfg!(feature = "injected-bugs") && self.is_selected()
    }

    fn is_selected(self) -> bool {
        static SELECTED: OnceLock<Option<String>> = OnceLock::new();
        let name: &str = self.into();
        SELECTED.get_or_init(|| std::env::var(ENV_VAR).ok()).as_deref() == Some(name)
    }
}
