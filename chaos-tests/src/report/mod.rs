//! Writes a run's output directory: the history, the verdict, a Markdown report and a timeline.

mod markdown;
mod time_series;
mod timeline;

use std::{fs, path::Path};

use anyhow::{Context as _, Result};
use serde::Serialize;

pub use self::time_series::{RecoveryStats, RunSummary, SecondStats, TimeSeries};
use crate::{
    checker::{Validity, Verdict},
    history::History,
};

/// The name of the history file, which has one event per line.
pub const HISTORY_FILE: &str = "history.jsonl";
/// The name of the machine-readable verdict file.
pub const VERDICT_FILE: &str = "verdict.json";
/// The name of the human-readable report.
pub const REPORT_FILE: &str = "report.md";
/// The name of the timeline image.
pub const TIMELINE_FILE: &str = "timeline.svg";

/// The settings and other details of a test run that are not in its recorded events.
#[derive(Clone, Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct RunMetadata {
    /// The name of the fault profile that the test ran.
    pub profile: String,
    /// The profile's description.
    pub description: String,
    /// The random seed of the run.
    pub seed: u64,
    /// The configured duration of fault injection, in minutes.
    pub minutes: f64,
    /// The number of nodes.
    pub nodes: u16,
    /// The path of the binary under test.
    pub build: String,
    /// The command line that reproduces the run.
    pub command: String,
    /// The reason why the test run was aborted, or `None` if it ran to the end.
    pub abort_reason: Option<String>,
    /// The errors with which the relay rejected valid requests. This list is empty unless the relay
    /// has a bug.
    pub rejections: Vec<String>,
}

/// The complete results of a checked run.
#[derive(Debug, Serialize)]
#[serde(rename_all = "kebab-case")]
pub struct RunReport<'a> {
    /// The overall result of the run.
    pub outcome: Validity,
    /// The run's profile, seed and other details.
    pub metadata: RunMetadata,
    /// Operation counts and latency statistics.
    pub summary: RunSummary,
    /// The result of each check.
    pub verdict: &'a Verdict,
    #[serde(skip)]
    history: &'a History,
}

impl<'a> RunReport<'a> {
    /// Builds the report of a test run. The outcome is that of the checks, with two exceptions. A
    /// run in which the relay rejected a valid request is invalid. An aborted run is at best
    /// inconclusive.
    pub fn new(metadata: RunMetadata, history: &'a History, verdict: &'a Verdict) -> Self {
        let outcome = match verdict.validity() {
            Validity::Invalid => Validity::Invalid,
            _ if !metadata.rejections.is_empty() => Validity::Invalid,
            _ if metadata.abort_reason.is_some() => Validity::Unknown,
            outcome => outcome,
        };
        let summary = RunSummary::from_history(history, verdict);
        Self { outcome, metadata, summary, verdict, history }
    }

    /// Writes the history, verdict, report and timeline to `dir`.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written.
    pub fn write(&self, dir: &Path) -> Result<()> {
        fs::create_dir_all(dir).with_context(|| format!("cannot create {}", dir.display()))?;
        self.history.save(&dir.join(HISTORY_FILE))?;
        fs::write(dir.join(VERDICT_FILE), serde_json::to_vec_pretty(self)?)?;
        fs::write(dir.join(REPORT_FILE), self.to_markdown())?;
        let series = TimeSeries::from_history(self.history);
        fs::write(
            dir.join(TIMELINE_FILE),
            timeline::render(&series, &time_series::fault_spans(self.history)),
        )?;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        checker::{Expectation, check},
        history::{Event, Fault, MailboxNumber, MessageNumber, NodeRoles, Operation, Phase},
    };

    fn metadata(abort_reason: Option<&str>) -> RunMetadata {
        RunMetadata {
            profile: "smoke".to_owned(),
            description: "A test profile.".to_owned(),
            seed: 7,
            minutes: 1.0,
            nodes: 3,
            build: "heliograph".to_owned(),
            command: "chaos run --profile smoke --seed 7".to_owned(),
            abort_reason: abort_reason.map(str::to_owned),
            rejections: Vec::new(),
        }
    }

    fn history() -> History {
        let event = |ms, phase, operation| Event {
            at: Duration::from_millis(ms),
            process: 1,
            phase,
            operation,
        };
        let send = |message| Operation::Send {
            mailbox: MailboxNumber(1),
            priority: 1,
            message: MessageNumber(message),
        };
        let targets = vec![NodeRoles { node: 2, leader_count: 5, replica_count: 17 }];
        let kill =
            Operation::Fault { fault: Fault::Kill { nodes: vec![2] }, targets, reason: None };
        let restart = Fault::Restart { nodes: vec![2] };
        let restart = Operation::Fault { fault: restart, targets: Vec::new(), reason: None };
        History {
            events: vec![
                event(100, Phase::Invoke, send(1)),
                event(140, Phase::Ok, send(1)),
                event(1_000, Phase::Invoke, kill.clone()),
                event(1_100, Phase::Ok, kill),
                event(1_200, Phase::Invoke, send(2)),
                event(3_200, Phase::Ok, send(2)),
                event(4_000, Phase::Invoke, restart.clone()),
                event(4_500, Phase::Ok, restart),
            ],
        }
    }

    #[test]
    fn time_series_and_fault_spans_match_history() {
        let history = history();
        let series = TimeSeries::from_history(&history);
        assert_eq!(series.seconds.len(), 5);
        assert_eq!((series.seconds[0].accepted, series.seconds[0].p50_ms), (1, 40));
        assert_eq!((series.seconds[3].accepted, series.seconds[3].max_ms), (1, 2_000));
        let spans = time_series::fault_spans(&history);
        let [span] = &spans[..] else { panic!("{spans:?}") };
        assert_eq!((span.start.as_millis(), span.end.as_millis()), (1_000, 4_500));
        assert_eq!(
            (span.outcome, span.targets.as_str()),
            ("installed", "node 2 (led 5 of 17 groups)")
        );
    }

    #[test]
    fn aborted_run_writes_all_files_and_is_not_valid() {
        let history = history();
        let expectation = Expectation::three_nodes(Duration::from_secs(5), Duration::from_secs(5));
        let verdict = check(&history, &expectation);
        let dir = tempfile::tempdir().unwrap();
        let run_report = RunReport::new(metadata(Some("Ctrl-C")), &history, &verdict);
        assert!(run_report.outcome > Validity::Valid);
        run_report.write(dir.path()).unwrap();
        assert_eq!(History::load(&dir.path().join(HISTORY_FILE)).unwrap(), history);
        let report = fs::read_to_string(dir.path().join(REPORT_FILE)).unwrap();
        for part in
            ["Ctrl-C", "--seed 7", "kill of [2]", "installed", "| total-queue |", "timeline.svg"]
        {
            assert!(report.contains(part), "{part}: {report}");
        }
        let verdict: serde_json::Value =
            serde_json::from_slice(&fs::read(dir.path().join(VERDICT_FILE)).unwrap()).unwrap();
        assert_eq!(verdict["metadata"]["seed"], 7);
        assert_eq!(verdict["summary"]["accepted"], 2);
        let svg = fs::read_to_string(dir.path().join(TIMELINE_FILE)).unwrap();
        assert!(
            svg.starts_with("<svg") && svg.contains("kill of [2]") && svg.ends_with("</svg>\n")
        );
    }
}
