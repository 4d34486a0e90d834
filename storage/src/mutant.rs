//! Deliberate bugs that show whether the chaos checkers detect broken guarantees.
//!
//! They exist only in builds with the `injected-bugs` feature. In such a build, the
//! `HELIOGRAPH_MUTANT` environment variable selects one of them.

use std::sync::OnceLock;

/// Names the fault.
const VARIABLE: &str = "HELIOGRAPH_MUTANT";

/// A fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Mutant {
    /// The log answers before it has synced.
    AckBeforeSync,
    /// A leader acts without knowing that a majority still follows it.
    NoFence,
    /// An acknowledgement is answered and not put into the log.
    AcknowledgementsNotReplicated,
}

impl Mutant {
    /// Returns whether this bug is enabled. Always false without the `injected-bugs` feature.
    pub fn is_on(self) -> bool {
        cfg!(feature = "injected-bugs") && self.is_asked_for()
    }

    fn is_asked_for(self) -> bool {
        static ON: OnceLock<Option<String>> = OnceLock::new();
        let name = match self {
            Self::AckBeforeSync => "ack-before-sync",
            Self::NoFence => "no-fence",
            Self::AcknowledgementsNotReplicated => "acknowledgements-not-replicated",
        };
        ON.get_or_init(|| std::env::var(VARIABLE).ok()).as_deref() == Some(name)
    }
}
