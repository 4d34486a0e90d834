//! How the process ends: a sentence for a person and a code for a script.
//!
//! The codes are documented in `docs/operations.md`; a test holds the table against [`ExitReason`].

use std::{fmt, process::ExitCode};

/// Why the process ends without success. The discriminant is the exit code.
///
/// 2 is left to clap, which uses it for a wrong command line.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u8)]
pub(crate) enum ExitReason {
    /// Something unforeseen.
    Unexpected = 1,
    /// The configuration, a certificate or an argument is wrong: restarting does not help.
    Configuration = 3,
    /// The data directory is in use, belongs to another node, or cannot be written.
    DataDirectory = 4,
    /// An address that must be listened on is taken.
    AddressInUse = 5,
    /// The cluster refused this node, or it did not become ready in time.
    Cluster = 6,
    /// A disk, a shard or the client port failed while serving: a restart is the cure.
    RuntimeFailure = 7,
    /// A server refused what `send` or `receive` asked, or could not be reached.
    Remote = 8,
    /// `verify` found damage.
    Corruption = 9,
    /// The cluster serves requests, but is not healthy.
    Degraded = 10,
    /// At least one Raft group has no leader or no quorum.
    Unavailable = 11,
    /// Ended at once by a second signal, without a clean shutdown.
    Interrupted = 130,
}

/// A failure that ends the process.
#[derive(Debug)]
pub(crate) struct ExitError {
    reason: ExitReason,
    error: anyhow::Error,
    is_logged: bool,
}

impl ExitError {
    /// Ends the process for `reason`; `error` is the sentence and its causes.
    pub(crate) fn new(reason: ExitReason, error: impl Into<anyhow::Error>) -> Self {
        Self { reason, error: error.into(), is_logged: false }
    }

    /// Whether a disk that is full, read-only or failing is the cause: waiting may help.
    pub(crate) fn is_disk_failure(&self) -> bool {
        self.error.chain().any(|cause| {
            let storage = cause.downcast_ref::<heliograph_storage::Error>();
            let io = cause.downcast_ref::<std::io::Error>();
            storage.is_some_and(heliograph_storage::Error::is_disk_failure)
                || io.is_some_and(heliograph_storage::is_disk_failure)
        })
    }

    /// Writes it to the log: a process that logs says everything there.
    pub(crate) fn log(mut self) -> Self {
        tracing::error!("{self}");
        self.is_logged = true;
        self
    }

    /// Writes it to standard error, unless the log has it, and answers the code for the shell.
    pub(crate) fn report(&self) -> ExitCode {
        if !self.is_logged {
            eprintln!("heliograph: {self}");
        }
        self.exit_code()
    }

    /// The code for the shell.
    fn exit_code(&self) -> ExitCode {
        ExitCode::from(self.reason as u8)
    }

    /// Why.
    #[cfg(test)]
    pub(crate) fn reason(&self) -> ExitReason {
        self.reason
    }
}

impl fmt::Display for ExitError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        // The alternate form joins the causes with ": " on one line.
        write!(f, "{:#}", self.error)
    }
}

impl From<anyhow::Error> for ExitError {
    fn from(error: anyhow::Error) -> Self {
        Self::new(ExitReason::Unexpected, error)
    }
}

/// Attaches a [`ExitReason`] to any error.
pub(crate) trait OrExit<T> {
    /// Ends the process for `reason` if this is an error.
    fn or_exit(self, reason: ExitReason) -> Result<T, ExitError>;
}

impl<T, E: Into<anyhow::Error>> OrExit<T> for Result<T, E> {
    fn or_exit(self, reason: ExitReason) -> Result<T, ExitError> {
        self.map_err(|error| ExitError::new(reason, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_codes_match_documentation() {
        let documented: Vec<u8> = include_str!("../../docs/operations.md")
            .lines()
            .skip_while(|line| !line.starts_with("| code |"))
            .skip(2)
            .map_while(|line| line.strip_prefix("| ")?.split(' ').next()?.parse().ok())
            .collect();
        let reasons = [
            ExitReason::Unexpected,
            ExitReason::Configuration,
            ExitReason::DataDirectory,
            ExitReason::AddressInUse,
            ExitReason::Cluster,
            ExitReason::RuntimeFailure,
            ExitReason::Remote,
            ExitReason::Corruption,
            ExitReason::Degraded,
            ExitReason::Unavailable,
            ExitReason::Interrupted,
        ];
        // 0 is success, 2 is clap's.
        let mut codes: Vec<u8> = reasons.iter().map(|reason| *reason as u8).chain([0, 2]).collect();
        codes.sort_unstable();
        assert_eq!(documented, codes);
    }
}
