//! The report of a run, as a summary for the terminal, as an HTML page and as JSON.

mod chart;
mod page;

use std::{fmt, fs, path::Path};

use anyhow::{Context as _, Result};
use serde::{Serialize, Serializer};

use crate::{
    checker::{TestOutcome, Verdict},
    clock::unix_seconds,
    timeline::Measurements,
};

/// The name of the report for people.
pub const HTML_FILE: &str = "report.html";
/// The name of the report for scripts.
pub const JSON_FILE: &str = "report.json";
/// The name of the history, which has one event per line.
pub const HISTORY_FILE: &str = "history.jsonl";

/// A named detail of a run, such as its seed. The page shows text between backticks as code.
pub type Fact = (&'static str, String);

/// The complete result of a run, which is also the content of `report.json`.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The worst outcome of all checks.
    pub verdict: TestOutcome,
    /// The name of the run.
    pub name: String,
    /// The start of the run, in seconds since the Unix epoch.
    pub started_at: u64,
    /// The details that describe the run.
    #[serde(serialize_with = "serialize_facts")]
    pub facts: Vec<Fact>,
    /// The results of the checks.
    #[serde(flatten)]
    pub results: Verdict,
    /// The measurements.
    #[serde(flatten)]
    pub measurements: Measurements,
}

fn serialize_facts<S: Serializer>(facts: &[Fact], out: S) -> Result<S::Ok, S::Error> {
    out.collect_map(facts.iter().cloned())
}

impl Report {
    /// Builds the report of a run that has just ended.
    pub fn new(name: String, results: Verdict, measurements: Measurements) -> Self {
        let started_at = unix_seconds().saturating_sub(measurements.duration_ms / 1000);
        Self {
            verdict: results.outcome(),
            name,
            started_at,
            facts: Vec::new(),
            results,
            measurements,
        }
    }

    /// Writes the HTML page and the JSON file to `dir`. Each is a single line, so that it can be
    /// copied out of a container's log.
    ///
    /// # Errors
    /// Returns an error if a file cannot be written. The error includes the report's summary.
    pub fn write(&self, dir: &Path) -> Result<()> {
        let json = serde_json::to_string(self)?;
        for (name, content) in [(JSON_FILE, json), (HTML_FILE, page::render(self))] {
            let path = dir.join(name);
            fs::write(&path, content + "\n")
                .with_context(|| format!("{self}\ncannot write {}", path.display()))?;
        }
        Ok(())
    }
}

impl fmt::Display for Report {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}Verdict: {}", self.results, self.verdict)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::Value;
    use tokio::time::Instant;

    use super::*;
    use crate::{
        checker::{
            Expectation, check,
            safety::messages::{MessageChecker, Mode},
            test_histories::{A, HistoryBuilder},
        },
        history::{Fault, History, Operation, Phase},
        recorder::Recorder,
        timeline::{EventSource, NodeSample, Timeline},
    };

    const LIMIT: Duration = Duration::from_secs(5);

    /// Returns the recorder and the verdict of a run in which a node is killed.
    fn run() -> (Recorder, Verdict) {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).fault(Fault::Kill { nodes: vec![2] }).send_ok(A, 1, 2).read(A, 1);
        let history =
            builder.deliver(A, 1, 1, 1, 1).deliver(A, 1, 1, 2, 2).final_read(A, 0).build();
        let recorder = Recorder::new(Instant::now());
        for event in &history.events {
            recorder.record(event.process, event.phase, event.operation.clone());
        }
        (recorder, check(&history, &Expectation::three_nodes(LIMIT, LIMIT)))
    }

    #[test]
    fn aborted_run_writes_both_files_and_does_not_pass() {
        let (recorder, mut verdict) = run();
        assert!(verdict.passed(), "{verdict}");
        verdict.mark_aborted("Ctrl-C".to_owned());
        let mut report = Report::new("smoke-7".to_owned(), verdict, recorder.finish());
        report.facts.push(("Seed", "7".to_owned()));
        let dir = tempfile::tempdir().unwrap();
        report.write(dir.path()).unwrap();
        let page = fs::read_to_string(dir.path().join(HTML_FILE)).unwrap();
        for part in [
            "<h1>inconclusive",
            "Ctrl-C",
            "<dd>7",
            "kill of node 2",
            "0 of 2 accepted",
            "<td>kill<td>1",
        ] {
            assert!(page.contains(part), "{part}: {page}");
        }
        let json: Value =
            serde_json::from_slice(&fs::read(dir.path().join(JSON_FILE)).unwrap()).unwrap();
        assert_eq!((&json["verdict"], &json["accepted"]), (&"inconclusive".into(), &2.into()));
        assert_eq!(json["facts"]["Seed"], "7");
        // `.ci/scale` reads these fields.
        let (check, mark) = (&json["checks"][0], &json["events"][0]);
        assert!(
            check["name"] == "loss" && check["outcome"] == "passed" && check["summary"].is_string()
        );
        assert!(
            mark["source"] == "mark"
                && mark["text"] == "kill of node 2"
                && mark["longest_stall_ms"] == 0
        );
    }

    #[test]
    fn page_is_one_line_and_escapes_text_from_outside() {
        let ((recorder, mut verdict), hostile) = (run(), "\"><script>\n");
        for source in [EventSource::Mark, EventSource::Cluster] {
            recorder.observe(|seen, at| seen.timeline.add_event(at, source, hostile));
        }
        recorder.record(1, Phase::Fail, Operation::ReadAttempt { error: hostile.to_owned() });
        verdict.mark_aborted(hostile.to_owned());
        let mut report = Report::new(hostile.to_owned(), verdict, recorder.finish());
        report.facts.push(("Cluster", hostile.to_owned()));
        // The number of the kill would hide the number of the hostile mark.
        report.measurements.events.retain(|event| !event.text.starts_with("kill"));
        let page = page::render(&report);
        assert_eq!(page.matches("&lt;script&gt;").count(), 9, "{page}");
        assert!(!page.contains("<script") && !page.contains('\n'), "{page}");
    }

    /// Returns the page of a run that has the given history.
    fn render(history: &History) -> String {
        let (mut messages, mut timeline) = (MessageChecker::new(Mode::Live), Timeline::default());
        for event in &history.events {
            timeline.observe(event, messages.observe(event));
        }
        let measurements = timeline.finish(&messages, history.events.last().unwrap().at);
        let verdict = check(history, &Expectation::three_nodes(LIMIT, LIMIT));
        page::render(&Report::new("outage".to_owned(), verdict, measurements))
    }

    #[test]
    fn total_outage_is_a_gap_in_the_wait_but_zero_in_the_traffic() {
        let mut builder = HistoryBuilder::default();
        builder.send_ok(A, 1, 1).send(Phase::Invoke, A, 1, 2).wait(LIMIT).send(Phase::Ok, A, 1, 2);
        let page = render(&builder.build());
        let pieces = |class: &str| {
            let (_, path) = page.split_once(&format!("<path class=\"{class}\" d=\"")).unwrap();
            path.split('"').next().unwrap().matches('M').count()
        };
        assert_eq!((pieces("accepted"), pieces("stall")), (1, 2), "{page}");
    }

    #[test]
    fn report_of_a_week_has_a_line_for_each_node_and_stays_small() {
        let (mut timeline, week) = (Timeline::default(), Duration::from_secs(7 * 86_400));
        for second in (0..week.as_secs()).step_by(20) {
            for node in 1..=5 {
                timeline.add_node_sample(Duration::from_secs(second), node, NodeSample::default());
            }
        }
        let measurements = timeline.finish(&MessageChecker::new(Mode::Live), week);
        let page = page::render(&Report::new("soak".to_owned(), Verdict::default(), measurements));
        assert_eq!(page.matches("<path class=\"node-5\" d=\"M").count(), 6);
        assert!(page.len() < 200_000, "{}", page.len());
    }

    #[test]
    fn run_without_accepted_messages_has_no_latency() {
        let page = render(&HistoryBuilder::default().send(Phase::Invoke, A, 1, 1).build());
        assert!(!page.contains("median"), "{page}");
    }

    /// Debug output has the names of types, variants and fields, which mean nothing to a reader.
    /// Any error can become a part of a report, so the rule applies to the whole crate.
    #[test]
    fn no_text_that_can_reach_a_report_uses_debug_output() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("src");
        let exempt = [
            // Benchmarks write no report, and a scenario prints to the output of its test.
            "load",
            "scenario.rs",
            // Quotes the values of TOML files.
            "cluster/layout.rs",
            // Reject invalid input before a run starts.
            "run/profile.rs",
            "faults/distance.rs",
        ];
        let (mut paths, mut found) = (vec![root.clone()], Vec::new());
        while let Some(path) = paths.pop() {
            if path.ends_with("tests.rs") || exempt.iter().any(|name| path == root.join(name)) {
                continue;
            }
            if path.is_dir() {
                paths.extend(fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path()));
                continue;
            }
            let source = fs::read_to_string(&path).unwrap();
            let lines = source.lines().take_while(|line| *line != "mod tests {");
            let is_debug = |line: &&str| {
                let mut placeholders = line.split('{').filter_map(|rest| rest.split_once('}'));
                placeholders.any(|(inner, _)| inner.contains(':') && inner.ends_with('?'))
            };
            found.extend(lines.filter(is_debug).map(|line| format!("{}: {line}", path.display())));
        }
        assert!(found.is_empty(), "{}", found.join("\n"));
    }
}
