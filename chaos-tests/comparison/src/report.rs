//! Builds a table of each system's median results and their ratio to Heliograph's.

use std::fmt::Write as _;

use serde::Serialize;

use crate::results::RunResult;

/// The system that all other systems are compared with.
const BASELINE_SYSTEM: &str = "heliograph";
const MIB: f64 = (1 << 20) as f64;

/// Summary of one metric over all runs of one system.
#[derive(Clone, Copy, Debug, PartialEq, Serialize)]
pub struct Summary {
    /// Median value over all runs.
    pub median: f64,
    /// Lowest value of any run.
    pub lowest: f64,
    /// Highest value of any run.
    pub highest: f64,
    /// Number of measured values.
    pub runs: usize,
}

impl Summary {
    fn from_values(mut values: Vec<f64>) -> Option<Self> {
        values.retain(|value| value.is_finite());
        values.sort_by(f64::total_cmp);
        let half = values.len() / 2;
        let median = match values.len() % 2 {
            1 => values[half],
            _ => (values.get(half.checked_sub(1)?)? + values.get(half)?) / 2.0,
        };
        Some(Self {
            median,
            lowest: *values.first()?,
            highest: *values.last()?,
            runs: values.len(),
        })
    }
}

/// A table row that compares one metric across all systems.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct ReportRow {
    /// Name of the metric.
    pub measure: String,
    /// Whether a higher value is better.
    pub more_is_better: bool,
    /// Summary for each system, in the order of `Report::systems`.
    pub figures: Vec<Option<Summary>>,
    /// Heliograph's median divided by each system's median.
    pub ratios: Vec<Option<f64>>,
}

/// The complete comparison of all systems.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Report {
    /// Names of the systems, with Heliograph first.
    pub systems: Vec<String>,
    /// Version of each system.
    pub versions: Vec<String>,
    /// Median and 99th percentile latency of a 4 KiB write with `fdatasync`, measured before each
    /// run, in milliseconds.
    pub sync_ms: Vec<(f64, f64)>,
    /// Number of duplicate or reordered messages for each system.
    pub out_of_order: Vec<u64>,
    /// System name and reason for each aborted run.
    pub abort_reasons: Vec<String>,
    /// One table row per metric.
    pub rows: Vec<ReportRow>,
}

impl Report {
    /// Builds a report from the results of all runs.
    pub fn from_runs(runs: &[RunResult]) -> Self {
        let mut systems: Vec<String> = Vec::new();
        for run in runs {
            if !systems.contains(&run.system) {
                systems.push(run.system.clone());
            }
        }
        systems.sort_by_key(|system| system != BASELINE_SYSTEM);
        let version =
            |system: &String| runs_for_system(runs, system).next().map(|run| run.version.clone());
        let out_of_order = |system: &String| {
            runs_for_system(runs, system)
                .flat_map(|run| &run.loads)
                .map(|load| load.out_of_order)
                .sum()
        };
        let mut txn = Vec::new();
        let mut row = |measure: String, more_is_better, values: &dyn Fn(&RunResult) -> Vec<f64>| {
            let summary = |system: &String| {
                Summary::from_values(runs_for_system(runs, system).flat_map(values).collect())
            };
            let figures: Vec<Option<Summary>> = systems.iter().map(summary).collect();
            if figures.iter().any(Option::is_some) {
                txn.push(ReportRow { measure, more_is_better, ratios: ratios(&figures), figures });
            }
        };
        for name in load_names(runs) {
            add_load_rows(&name, &mut row);
        }
        add_memory_rows(runs, &mut row);
        row("kill -9 until all accept, ms".to_owned(), false, &|run| {
            run.kills.iter().map(|kill| kill.all_accept_ms).collect()
        });
        Self {
            versions: systems.iter().filter_map(version).collect(),
            sync_ms: runs.iter().map(|run| (run.sync.p50_ms, run.sync.p99_ms)).collect(),
            out_of_order: systems.iter().map(out_of_order).collect(),
            abort_reasons: runs
                .iter()
                .filter_map(|run| Some(format!("{}: {}", run.system, run.abort_reason.as_ref()?)))
                .collect(),
            systems,
            rows: txn,
        }
    }

    /// Formats the report as a Markdown table.
    pub fn to_markdown(&self) -> String {
        let mut text = String::new();
        let mut line = |cells: Vec<String>| {
            // Writing to a string cannot fail.
            let _ = writeln!(text, "| {} |", cells.join(" | "));
        };
        let mut header = vec!["measure (median, lowest to highest)".to_owned()];
        for (index, (system, version)) in self.systems.iter().zip(&self.versions).enumerate() {
            header.push(format!("{system} {version}"));
            if index > 0 {
                header.push("ours / theirs".to_owned());
            }
        }
        line(header.clone());
        line(header.iter().map(|_| "---".to_owned()).collect());
        for row in &self.rows {
            let sign = if row.more_is_better { "↑" } else { "↓" };
            let mut cells = vec![format!("{sign} {}", row.measure)];
            for (index, (summary, ratio)) in row.figures.iter().zip(&row.ratios).enumerate() {
                cells.push(summary.as_ref().map_or_else(|| "–".to_owned(), format_summary));
                if index > 0 {
                    cells.push(ratio.map_or_else(|| "–".to_owned(), |ratio| format!("{ratio:.2}")));
                }
            }
            line(cells);
        }
        let sync = Summary::from_values(self.sync_ms.iter().map(|(p50, _)| *p50).collect());
        let sync_p99 = Summary::from_values(self.sync_ms.iter().map(|(_, p99)| *p99).collect());
        if let (Some(sync), Some(sync_p99)) = (sync, sync_p99) {
            let _ = writeln!(
                text,
                "\n↑: higher is better, ↓: lower is better. `fdatasync` of 4 KiB before each of \
                 {} runs: p50 {:.2} ms ({:.2} to {:.2}), p99 {:.2} ms. Out of order: {:?}.",
                sync.runs,
                sync.median,
                sync.lowest,
                sync.highest,
                sync_p99.median,
                self.out_of_order,
            );
        }
        for reason in &self.abort_reasons {
            let _ = writeln!(text, "\nA run was aborted. {reason}.");
        }
        text
    }
}

/// Formats the median and range with about 3 significant digits.
fn format_summary(summary: &Summary) -> String {
    let format_number = |value: f64| {
        let digits = match value.abs() {
            100.0.. => 0,
            10.0.. => 1,
            _ => 2,
        };
        format!("{value:.digits$}")
    };
    let median = format_number(summary.median);
    if summary.runs == 1 {
        return median;
    }
    format!("{median} ({} to {})", format_number(summary.lowest), format_number(summary.highest))
}

/// Returns the runs that belong to `system`.
fn runs_for_system<'a>(
    runs: &'a [RunResult],
    system: &'a str,
) -> impl Iterator<Item = &'a RunResult> {
    runs.iter().filter(move |run| run.system == system)
}

fn ratios(figures: &[Option<Summary>]) -> Vec<Option<f64>> {
    let baseline = figures.first().copied().flatten();
    let ratio = |other: &Option<Summary>| Some(baseline?.median / other.as_ref()?.median);
    figures.iter().map(ratio).collect()
}

/// Returns the names of all load tests in order of first appearance.
fn load_names(runs: &[RunResult]) -> Vec<String> {
    let mut names: Vec<String> = Vec::new();
    for load in runs.iter().flat_map(|run| &run.loads) {
        if !names.contains(&load.name) {
            names.push(load.name.clone());
        }
    }
    names
}

type AddRow<'a> = dyn FnMut(String, bool, &dyn Fn(&RunResult) -> Vec<f64>) + 'a;

/// Adds the throughput, latency and CPU rows for one load test.
fn add_load_rows(name: &str, row: &mut AddRow<'_>) {
    let mut add_metric =
        |measure: &str, more_is_better, value: fn(&crate::results::LoadResult) -> f64| {
            row(format!("{name}: {measure}"), more_is_better, &|run| {
                run.loads.iter().filter(|load| load.name == name).map(value).collect()
            });
        };
    add_metric("messages/s", true, crate::results::LoadResult::throughput);
    add_metric("end to end p50, ms", false, |load| load.deliver.p50_ms);
    add_metric("end to end p99, ms", false, |load| load.deliver.p99_ms);
    add_metric("accepted p50, ms", false, |load| load.accept.p50_ms);
    add_metric("accepted p99, ms", false, |load| load.accept.p99_ms);
    add_metric(
        "node CPU s / 100,000 messages",
        false,
        crate::results::LoadResult::node_cpu_seconds,
    );
    let generator = crate::results::LoadResult::generator_cpu_seconds;
    add_metric("generator CPU s / 100,000 messages", false, generator);
    add_metric("cores used by unrelated processes", false, |load| {
        load.others_cores.unwrap_or(f64::NAN)
    });
}

/// Adds the memory rows, averaged over the nodes.
fn add_memory_rows(runs: &[RunResult], row: &mut AddRow<'_>) {
    fn mib_per_node(bytes: &[u64]) -> f64 {
        bytes.iter().sum::<u64>() as f64 / bytes.len() as f64 / MIB
    }
    row("resident MiB per node, at startup".to_owned(), false, &|run| {
        vec![mib_per_node(&run.initial_bytes)]
    });
    row("resident MiB per node, after the loads".to_owned(), false, &|run| {
        run.loaded_bytes.iter().map(|bytes| mib_per_node(bytes)).collect()
    });
    let filled = runs.iter().filter_map(|run| run.filled.as_ref());
    let mut counts: Vec<u32> = filled.map(|filled| filled.mailboxes).collect();
    counts.sort_unstable();
    counts.dedup();
    for count in counts {
        let measure = format!("resident MiB per node, {count} mailboxes with one message each");
        row(measure, false, &|run| {
            let filled = run.filled.iter().filter(|filled| filled.mailboxes == count);
            filled.map(|filled| mib_per_node(&filled.bytes)).collect()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        resource_usage::HostInfo,
        results::{FailoverResult, LoadResult},
        stats::LatencySummary,
    };

    fn sample_run(system: &str, per_second: f64, kill_ms: f64) -> RunResult {
        let load = LoadResult {
            name: "100 x 128".to_owned(),
            accepted_per_second: per_second,
            delivered_per_second: per_second + 1.0,
            rejected: 0,
            out_of_order: 0,
            accept: LatencySummary::default(),
            deliver: LatencySummary { p50_ms: 1.0, p99_ms: 2.0, max_ms: 3.0 },
            generator_cores: 0.1,
            nodes_cores: 1.0,
            others_cores: Some(0.5),
        };
        RunResult {
            system: system.to_owned(),
            version: "1.0".to_owned(),
            machine: HostInfo::detect(),
            sync: LatencySummary { p50_ms: 0.2, p99_ms: 0.4, max_ms: 1.0 },
            initial_bytes: vec![10 << 20, 20 << 20, 30 << 20],
            loaded_bytes: None,
            filled: None,
            loads: vec![load],
            kills: vec![FailoverResult { groups_led: 2, total_groups: 6, all_accept_ms: kill_ms }],
            abort_reason: None,
        }
    }

    fn row<'a>(report: &'a Report, measure: &str) -> &'a ReportRow {
        report.rows.iter().find(|row| row.measure == measure).unwrap()
    }

    #[test]
    fn medians_are_compared_with_baseline() {
        let runs = [
            sample_run("rabbitmq", 2_000.0, 400.0),
            sample_run("heliograph", 6_000.0, 300.0),
            sample_run("heliograph", 5_000.0, 100.0),
            sample_run("heliograph", 9_000.0, 250.0),
            sample_run("rabbitmq", 4_000.0, 200.0),
        ];
        let report = Report::from_runs(&runs);
        assert_eq!(report.systems, ["heliograph", "rabbitmq"]);
        let rate = row(&report, "100 x 128: messages/s");
        assert_eq!(rate.figures[0].unwrap().median, 6_000.0);
        assert_eq!(rate.figures[1].unwrap().median, 3_000.0);
        assert_eq!(rate.ratios, [Some(1.0), Some(2.0)]);
        let kill = row(&report, "kill -9 until all accept, ms");
        assert_eq!(
            (kill.figures[0].unwrap().median, kill.figures[0].unwrap().highest),
            (250.0, 300.0)
        );
        let nodes = row(&report, "100 x 128: node CPU s / 100,000 messages");
        assert!((nodes.figures[0].unwrap().median - 100_000.0 / 6_000.0).abs() < 1e-9);
        let fresh = row(&report, "resident MiB per node, at startup");
        assert_eq!(fresh.figures[0].unwrap().median, 20.0);
        let table = report.to_markdown();
        assert!(table.contains("| 6000 (5000 to 9000) | 3000 (2000 to 4000) | 2.00 |"), "{table}");
    }

    #[test]
    fn aborted_run_is_included_and_reported() {
        let mut other = sample_run("rabbitmq", 2_000.0, 400.0);
        other.abort_reason = Some("kill 2 of 4: the node exited".to_owned());
        let report = Report::from_runs(&[sample_run("heliograph", 6_000.0, 300.0), other]);
        assert_eq!(row(&report, "100 x 128: messages/s").ratios[1], Some(3.0));
        let expected = "A run was aborted. rabbitmq: kill 2 of 4: the node exited.";
        assert!(report.to_markdown().contains(expected), "{}", report.to_markdown());
    }

    #[test]
    fn missing_measurements_are_left_blank() {
        let mut other = sample_run("nats", 1_000.0, 1.0);
        other.loads.clear();
        let report = Report::from_runs(&[sample_run("heliograph", 5_000.0, 1.0), other]);
        let rate = row(&report, "100 x 128: messages/s");
        assert_eq!((rate.figures[1], rate.ratios[1]), (None, None));
        assert!(report.to_markdown().contains("| 5000 | – | – |"));
        assert!(report.rows.iter().all(|row| !row.measure.contains("after the loads")));
        assert!(Report::from_runs(&[]).rows.is_empty());
    }
}
