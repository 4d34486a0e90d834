//! Summarizes the runs of each system, as a Markdown table and as TOML for the chart.

use crate::{
    cluster::NODES,
    results::{LoadResult, RunResult},
};

/// The groups of measurements, in the order of the report. `charts.py` uses the same names.
const GROUPS: [&str; 5] = [THROUGHPUT, LATENCY, FAILOVER, MEMORY, CLIENT_CPU];
const THROUGHPUT: &str = "Messages per second";
const LATENCY: &str = "Latency in ms";
const FAILOVER: &str = "Failover in ms";
const MEMORY: &str = "Memory per node in MiB";
const CLIENT_CPU: &str = "Load generator's share of the CPU time in %";
/// The report shows memory and CPU use only for these load tests, to keep the table short.
const RESOURCE_TESTS: [&str; 2] =
    ["100 mailboxes, 128 in flight", "1,000 mailboxes, 128 in flight"];
const MIB: f64 = (1 << 20) as f64;

/// One measured value of one run.
#[derive(Clone, Debug)]
struct Sample<'a> {
    system: &'a str,
    group: &'static str,
    row: String,
    value: f64,
    recipients_kept_up: bool,
}

/// Summary of one measurement over all runs of one system.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Summary {
    median: f64,
    lowest: f64,
    highest: f64,
    /// Whether the recipients fell behind the senders in at least half of the runs.
    fell_behind: bool,
}

/// The comparison of all systems.
#[derive(Clone, Debug)]
pub struct Report<'a> {
    runs: &'a [RunResult],
    samples: Vec<Sample<'a>>,
}

impl<'a> Report<'a> {
    /// Builds a report from the results of all runs.
    pub fn from_runs(runs: &'a [RunResult]) -> Self {
        Self { runs, samples: runs.iter().flat_map(samples).collect() }
    }

    /// Formats the medians as a Markdown table.
    pub fn to_markdown(&self) -> String {
        let systems = self.systems();
        let line =
            |first: &str, cells: Vec<String>| format!("| {first} | {} |\n", cells.join(" | "));
        let mut text = line("", systems.iter().map(|(system, _)| (*system).to_owned()).collect());
        text += &format!("|---|{}\n", "--:|".repeat(systems.len()));
        text +=
            &line("Version", systems.iter().map(|(_, version)| (*version).to_owned()).collect());
        for group in GROUPS {
            text += &line(&format!("**{group}**"), vec![String::new(); systems.len()]);
            for row in self.rows(group) {
                let cell = |(system, _): &(&str, &str)| match self.summary(group, row, system) {
                    Some(summary) if summary.fell_behind => format_number(summary.median) + " †",
                    Some(summary) => format_number(summary.median),
                    None => "–".to_owned(),
                };
                text += &line(row, systems.iter().map(cell).collect());
            }
        }
        text
    }

    /// Formats the conditions of the runs and the summary of each measurement as TOML.
    pub fn to_toml(&self) -> String {
        let runs = || self.runs.iter();
        let count = |count: fn(&LoadResult) -> u64| {
            runs().flat_map(|run| &run.loads).map(count).sum::<u64>()
        };
        let mut text = format!(
            "# Written by chaos-tests/comparison/run. charts.py draws the comparison chart from it.\n\
             machine = {:?}\nfdatasync_p50_ms = {:.2}\nmax_unrelated_cores = {:.2}\n\
             rejected = {}\nout_of_order = {}\n\n[versions]\n",
            runs().next().map_or("", |run| &run.machine),
            median(runs().map(|run| run.sync.p50_ms).collect()).unwrap_or_default(),
            runs().map(|run| run.unrelated_cores).fold(0.0, f64::max),
            count(|load| load.rejected),
            count(|load| load.out_of_order),
        );
        let systems = self.systems();
        for (system, version) in &systems {
            text += &format!("{system:?} = {version:?}\n");
        }
        for group in GROUPS {
            for row in self.rows(group) {
                text += &format!("\n[{group:?}.{row:?}]\n");
                for (system, _) in &systems {
                    let Some(summary) = self.summary(group, row, system) else { continue };
                    let Summary { median, lowest, highest, fell_behind } = summary;
                    let note = if fell_behind { ", fell_behind = true" } else { "" };
                    text += &format!(
                        "{system:?} = {{ median = {median:.1}, range = [{lowest:.1}, {highest:.1}]{note} }}\n"
                    );
                }
            }
        }
        text
    }

    /// Returns the name and version of each system.
    fn systems(&self) -> Vec<(&str, &str)> {
        distinct(self.runs.iter().map(|run| (&*run.system, &*run.version)))
    }

    fn rows(&self, group: &str) -> Vec<&str> {
        let samples = self.samples.iter().filter(|sample| sample.group == group);
        distinct(samples.map(|sample| &*sample.row))
    }

    fn summary(&self, group: &str, row: &str, system: &str) -> Option<Summary> {
        let matches = |it: &&Sample<'_>| (it.group, &*it.row, it.system) == (group, row, system);
        let samples: Vec<_> = self.samples.iter().filter(matches).collect();
        let values = || samples.iter().map(|sample| sample.value);
        let behind = samples.iter().filter(|sample| !sample.recipients_kept_up).count();
        Some(Summary {
            median: median(values().collect())?,
            lowest: values().reduce(f64::min)?,
            highest: values().reduce(f64::max)?,
            fell_behind: behind * 2 >= samples.len(),
        })
    }
}

/// Formats a number with thousands separators, or with one decimal if it is a fraction below 100.
pub fn format_number(value: f64) -> String {
    if value < 100.0 && value.fract() != 0.0 {
        return format!("{value:.1}");
    }
    match value.round() as u64 {
        whole @ 0..1_000 => whole.to_string(),
        whole => format!("{},{:03}", format_number((whole / 1_000) as f64), whole % 1_000),
    }
}

/// Returns the values of a run that the report shows.
fn samples(run: &RunResult) -> Vec<Sample<'_>> {
    let mut samples = Vec::new();
    let mut add = |group, row: &str, value, recipients_kept_up| {
        let (system, row) = (&*run.system, row.to_owned());
        samples.push(Sample { system, group, row, value, recipients_kept_up });
    };
    for load in &run.loads {
        let (name, kept_up) = (&*load.name, load.recipients_kept_up());
        if load.fixed_rate {
            add(LATENCY, &format!("{name}, p50"), load.deliver.p50_ms, kept_up);
            add(LATENCY, &format!("{name}, p99"), load.deliver.p99_ms, kept_up);
        } else {
            add(THROUGHPUT, name, load.throughput().round(), kept_up);
        }
        if RESOURCE_TESTS.contains(&name) {
            add(MEMORY, name, (load.resident_bytes as f64 / NODES as f64 / MIB).round(), true);
            let share = load.generator_cores / (load.generator_cores + load.nodes_cores);
            add(CLIENT_CPU, name, (share * 100.0).round(), true);
        }
    }
    if let Some(millis) = run.failover_ms {
        add(FAILOVER, "After kill -9", millis.round(), true);
    }
    samples
}

fn median(mut values: Vec<f64>) -> Option<f64> {
    values.sort_by(f64::total_cmp);
    let last = values.len().checked_sub(1)?;
    Some(values[last / 2].midpoint(values[last.div_ceil(2)]))
}

/// Returns the distinct items in order of first appearance.
fn distinct<T: PartialEq>(items: impl Iterator<Item = T>) -> Vec<T> {
    let mut found = Vec::new();
    for item in items {
        if !found.contains(&item) {
            found.push(item);
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(system: &str, accepted_per_second: f64, delivered_per_second: f64) -> RunResult {
        let load = LoadResult {
            name: "test".to_owned(),
            accepted_per_second,
            delivered_per_second,
            ..LoadResult::default()
        };
        RunResult { system: system.to_owned(), loads: vec![load], ..RunResult::default() }
    }

    #[test]
    fn report_shows_median_of_each_system() {
        let runs = [("a", 6_000.0), ("b", 2_000.0), ("a", 5_000.0), ("b", 4_000.0), ("a", 9_000.0)];
        let runs = runs.map(|(system, rate)| run(system, rate, rate));
        let report = Report::from_runs(&runs);
        let (table, toml) = (report.to_markdown(), report.to_toml());
        assert!(table.contains("| test | 6,000 | 3,000 |"), "{table}");
        assert!(toml.contains(r#""a" = { median = 6000.0, range = [5000.0, 9000.0] }"#), "{toml}");
    }

    #[test]
    fn lagging_recipients_limit_the_rate_and_are_marked() {
        let runs = [run("a", 1_000.0, 950.0), run("b", 9_000.0, 800.0)];
        let table = Report::from_runs(&runs).to_markdown();
        assert!(table.contains("| test | 950 | 800 † |"), "{table}");
    }

    #[test]
    fn missing_measurement_is_left_blank() {
        let runs =
            [RunResult { failover_ms: Some(70.2), ..run("a", 1.0, 1.0) }, run("b", 1.0, 1.0)];
        let table = Report::from_runs(&runs).to_markdown();
        assert!(table.contains("| After kill -9 | 70 | – |"), "{table}");
    }

    #[test]
    fn numbers_have_separators_or_one_decimal() {
        let texts = [2.34, 12.0, 999.6, 1_024.0, 1_000_005.0].map(format_number);
        assert_eq!(texts, ["2.3", "12", "1,000", "1,024", "1,000,005"]);
    }
}
