//! The result of a run, as data and as a summary for the terminal.

use std::{collections::BTreeMap, fmt};

use serde::Serialize;

use super::{
    devices::Cleanup,
    ledger::Guarantee,
    timeline::{Downtime, Event, Samples},
};
use crate::{checker::Validity, load::histogram::LatencySummary};

/// The result of one check, or of a whole run.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Outcome {
    /// The guarantees held.
    Passed,
    /// No violation was found, but the evidence is incomplete. This never counts as a pass.
    Inconclusive,
    /// A guarantee was violated.
    Failed,
}

/// The result of checking one guarantee.
#[derive(Clone, Debug, Serialize)]
pub struct Check {
    /// The checked guarantee.
    pub name: Guarantee,
    /// Whether the guarantee held.
    pub outcome: Outcome,
    /// The main numbers, in one line.
    pub summary: String,
    /// The number of violations.
    pub violations: u64,
    /// Descriptions of the first violations.
    pub examples: Vec<String>,
}

/// The numbers of messages in a run.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct MessageCounts {
    /// Messages that the cluster accepted.
    pub accepted: u64,
    /// Messages whose sender gave up. They may or may not have been stored.
    pub abandoned: u64,
    /// Messages that arrived at least once.
    pub delivered: u64,
    /// Repeated deliveries of unacknowledged messages, which are allowed.
    pub redelivered: u64,
    /// Accepted messages that will never arrive.
    pub lost: u64,
    /// Accepted messages that have not arrived, in mailboxes that could not be read at the end.
    pub unverified: u64,
}

/// The checks and measurements of a run.
#[derive(Clone, Debug, Serialize)]
pub struct Findings {
    /// The result for each guarantee.
    pub checks: Vec<Check>,
    /// The reason why checks without a violation are inconclusive.
    pub missing_evidence: Option<String>,
    /// The numbers of messages.
    pub messages: MessageCounts,
    /// The time until a message was accepted, including retries.
    pub accept_latency: LatencySummary,
    /// The stalls and outages.
    pub downtime: Downtime,
    /// The marks and cluster events in chronological order.
    pub events: Vec<Event>,
    /// The number of old events that are not listed.
    pub omitted_events: u64,
    /// The number of failed requests and broken connections, by description.
    pub errors: BTreeMap<String, u64>,
    /// The traffic over time.
    pub timeline: Samples,
}

/// The complete result of a run, which is also the content of `report.json`.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The worst outcome of all checks.
    pub verdict: Outcome,
    /// The random id that is part of each test device's id.
    pub run_id: String,
    /// The client URLs of the cluster.
    pub urls: Vec<String>,
    /// The start of the traffic, in seconds since the Unix epoch.
    pub started_at: u64,
    /// The time from the start of the traffic to the end of the checks, in milliseconds.
    pub duration_ms: u64,
    /// The number of test devices.
    pub devices: u32,
    /// The checks and measurements.
    #[serde(flatten)]
    pub findings: Findings,
    /// The result of removing the test devices.
    pub cleanup: Cleanup,
}

impl Outcome {
    /// Returns the process exit status: 0 passed, 1 failed, 2 inconclusive.
    pub fn exit_code(self) -> u8 {
        Validity::from(self).exit_code()
    }
}

impl From<Outcome> for Validity {
    fn from(outcome: Outcome) -> Self {
        match outcome {
            Outcome::Passed => Self::Valid,
            Outcome::Inconclusive => Self::Unknown,
            Outcome::Failed => Self::Invalid,
        }
    }
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Passed => "passed",
            Self::Inconclusive => "could not verify",
            Self::Failed => "failed",
        })
    }
}

impl Findings {
    pub(super) fn verdict(&self) -> Outcome {
        self.checks.iter().map(|check| check.outcome).max().unwrap_or(Outcome::Inconclusive)
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let checks = &self.findings.checks;
        let width = checks.iter().map(|check| check.outcome.to_string().len()).max().unwrap_or(0);
        for Check { name, outcome, summary, violations, examples } in checks {
            writeln!(f, "{:<10}  {outcome:<width$}  {summary}", format!("{name:?}"))?;
            for example in examples {
                writeln!(f, "  {example}")?;
            }
            if *violations > examples.len() as u64 {
                writeln!(f, "  and {} more", violations - examples.len() as u64)?;
            }
        }
        if let Some(reason) = &self.findings.missing_evidence {
            writeln!(f, "Missing evidence: {reason}.")?;
        }
        writeln!(f, "{}", self.cleanup.detail)?;
        write!(f, "Verdict: {}", self.verdict)
    }
}

/// Formats a number of milliseconds for people.
pub(super) fn format_ms(ms: u64) -> String {
    let seconds = ms / 1000;
    match ms {
        0 => "0 s".to_owned(),
        1..1_000 => format!("{ms} ms"),
        1_000..60_000 if ms % 1000 < 100 => format!("{seconds} s"),
        1_000..60_000 => format!("{seconds}.{} s", ms % 1000 / 100),
        60_000..3_600_000 => format!("{} min {} s", seconds / 60, seconds % 60),
        _ => format!("{} h {} min {} s", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}
