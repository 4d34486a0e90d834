//! The result of one check.
//!
//! A check first observes something, and then judges the observation. Only [`Finding::judge`] can
//! create an `ok` finding, and it needs an observation. A check without one has only a [`Problem`],
//! which is never `ok`.

use serde::Serialize;

use crate::cli::console::{OutputFormat, outln, print_json};

/// The outcome of a check.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, derive_more::Display)]
#[serde(rename_all = "lowercase")]
#[display(rename_all = "lowercase")]
pub(super) enum Severity {
    /// The check ran and found no problem.
    Ok,
    /// The check did not run, so its result is unknown. This does not change the exit code.
    Skipped,
    /// The node can still run, but more slowly or only for a limited time.
    Warning,
    /// The node cannot start or cannot serve requests.
    #[serde(rename = "wrong")]
    Error,
}

/// The reason why a check did not pass, with advice for the operator.
#[derive(Debug)]
pub(super) struct Problem {
    severity: Severity,
    message: String,
    advice: String,
}

impl Problem {
    pub(super) fn skipped(reason: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { severity: Severity::Skipped, message: reason.into(), advice: advice.into() }
    }

    pub(super) fn warning(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { severity: Severity::Warning, message: message.into(), advice: advice.into() }
    }

    pub(super) fn error(message: impl Into<String>, advice: impl Into<String>) -> Self {
        Self { severity: Severity::Error, message: message.into(), advice: advice.into() }
    }

    /// Returns this problem as the result of `check`.
    pub(super) fn into_finding(self, check: &'static str) -> Finding {
        let Self { severity, message, advice } = self;
        Finding { check, severity, message, advice: Some(advice) }
    }
}

/// The result of one check, as `doctor` prints it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(super) struct Finding {
    #[serde(rename = "what")]
    check: &'static str,
    #[serde(rename = "state")]
    severity: Severity,
    #[serde(rename = "says")]
    message: String,
    advice: Option<String>,
}

impl Finding {
    /// Returns an `ok` finding if there is an observation and `judge` accepts it with a message.
    pub(super) fn judge<T>(
        check: &'static str,
        observation: Result<T, Problem>,
        judge: impl FnOnce(T) -> Result<String, Problem>,
    ) -> Self {
        match observation.and_then(judge) {
            Ok(message) => Self { check, severity: Severity::Ok, message, advice: None },
            Err(problem) => problem.into_finding(check),
        }
    }

    pub(super) fn check(&self) -> &'static str {
        self.check
    }

    pub(super) fn severity(&self) -> Severity {
        self.severity
    }

    pub(super) fn print(&self, output: OutputFormat) {
        let Self { check, severity, message, advice } = self;
        if output == OutputFormat::Json {
            return print_json(self);
        }
        let severity = severity.to_string();
        outln!("{severity:<8} {check:<14} {message}");
        if let Some(advice) = advice {
            outln!("{:<8} {:<14} -> {advice}", "", "");
        }
    }
}
