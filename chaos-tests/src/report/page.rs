//! Renders a report as one HTML page that needs no scripts and no other files.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use heliograph_cluster_api::admin::ClusterHealth;

use super::{
    Fact, Report,
    chart::{Key, Line, TimeAxis, format_number, legend, stopwatch},
};
use crate::{
    checker::{AttackImpact, CheckResult, TestOutcome, Verdict, availability::stalls::Outage},
    history::{Maintenance, NodeUsage},
    text::{escape, format_duration},
    timeline::{
        EventSource, Measurements, NODE_SAMPLE_INTERVAL, NodeSample, NodeTotals, Sample,
        TimelineEvent,
    },
};

const STYLE: &str = include_str!("page.css");
/// The number of marks up to which the timeline describes each mark below the charts.
const MAX_DESCRIBED_MARKS: usize = 10;
/// The number of rows above which a table starts collapsed.
const MAX_OPEN_ROWS: usize = 60;
/// The name and the CSS class of each node's line.
const NODE_KEYS: [Key<'_>; 5] = [
    Key { name: "Node 1", class: "node-1" },
    Key { name: "Node 2", class: "node-2" },
    Key { name: "Node 3", class: "node-3" },
    Key { name: "Node 4", class: "node-4" },
    Key { name: "Node 5", class: "node-5" },
];
/// The title of each resource of a node, and the function that returns its value.
const RESOURCES: [(&str, ResourceValue); 6] = [
    ("Memory (MiB)", |usage| usage.memory as f64 / MIB),
    ("Disk (MiB)", |usage| usage.disk as f64 / MIB),
    ("Snapshots (MiB)", |usage| usage.snapshots as f64 / MIB),
    ("Open files", |usage| usage.open_fds as f64),
    ("Tasks", |usage| usage.tasks as f64),
    ("Threads", |usage| usage.threads as f64),
];
const MIB: f64 = 1024.0 * 1024.0;

type ResourceValue = fn(&NodeUsage) -> f64;

/// Returns the page as a single line.
pub(super) fn render(report: &Report) -> String {
    let Report { verdict, results, measurements, .. } = report;
    let explanation = match verdict {
        TestOutcome::Passed => "All checks passed.",
        TestOutcome::Failed => "The cluster violated at least one guarantee.",
        TestOutcome::Inconclusive => {
            "No violation was found, but the run produced too little evidence. This is not a pass."
        }
    };
    let checks: String = results.checks.iter().map(check).collect();
    let mut sections =
        [timeline(measurements), format!("<h2>Checks</h2><ul class=\"checks\">{checks}</ul>")];
    // The reader first needs to know why a run did not pass.
    if *verdict != TestOutcome::Passed {
        sections.reverse();
    }
    let start = ("Start", format!("{} UTC", utc(report, 0)));
    let page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <title>Chaos test {name}: {verdict}</title><style>{STYLE}</style></head><body>\
         <header class=\"{verdict}\"><p>Heliograph chaos test {name}</p><h1>{verdict}</h1>\
         <p>{explanation}</p></header><main><dl class=\"totals\">{totals}</dl>\
         {sections}{nodes}{faults}{tables}<h2>Run</h2><dl class=\"facts\">{facts}</dl>\
         </main></body></html>",
        name = escape(&report.name),
        totals = definitions(&totals(measurements)),
        sections = sections.concat(),
        nodes = node_tables(&measurements.nodes),
        faults = fault_tables(results),
        tables = tables(report),
        facts = definitions([&start].into_iter().chain(&report.facts)),
    );
    page.replace('\n', " ")
}

fn totals(measurements: &Measurements) -> [Fact; 4] {
    let Measurements { accepted, delivered, accept_latency: latency, stalls, .. } = measurements;
    let outages = match stalls.outages.len() as u64 + stalls.omitted_outages {
        0 => "None".to_owned(),
        count => format!("{count}, {} in total", format_ms(stalls.total_ms)),
    };
    let latency = match latency.count {
        0 => "No data".to_owned(),
        _ => {
            let [p50, p99, max] = [latency.p50_ms, latency.p99_ms, latency.max_ms]
                .map(|ms| format_ms(ms.ceil() as u64));
            format!("median {p50}, p99 {p99}, max {max}")
        }
    };
    [
        ("Duration", format_ms(measurements.duration_ms)),
        ("Outages", outages),
        ("Messages", format!("{accepted} accepted, {delivered} delivered")),
        ("Time to accept", latency),
    ]
}

fn definitions<'a>(facts: impl IntoIterator<Item = &'a Fact>) -> String {
    let definition =
        |(name, value): &Fact| format!("<div><dt>{name}</dt><dd>{}</dd></div>", with_code(value));
    facts.into_iter().map(definition).collect()
}

fn format_ms(ms: u64) -> String {
    format_duration(Duration::from_millis(ms))
}

/// Escapes `text`, and formats the parts between backticks as code.
fn with_code(text: &str) -> String {
    let format = |(index, part): (usize, &str)| match index % 2 {
        0 => escape(part),
        _ => format!("<code>{}</code>", escape(part)),
    };
    text.split('`').enumerate().map(format).collect()
}

/// Returns the date and time of a moment in the run, such as `2030-01-31 12:00:00`.
fn utc(report: &Report, at_ms: u64) -> String {
    let time = UNIX_EPOCH + Duration::from_secs(report.started_at + at_ms / 1000);
    humantime::format_rfc3339_seconds(time).to_string().replace('T', " ").replace('Z', "")
}

fn check(result: &CheckResult) -> String {
    let (name, outcome, summary) = (result.name, result.outcome(), result.summary());
    let items: String =
        result.findings().iter().map(|f| format!("<li>{}</li>", escape(f))).collect();
    format!(
        "<li class=\"{outcome}\"><h3>{name}</h3><strong>{outcome}</strong><p>{summary}</p>\
         <ul>{items}</ul></li>"
    )
}

fn timeline(measurements: &Measurements) -> String {
    let (interval_ms, samples) =
        (measurements.timeline.interval_ms, &measurements.timeline.samples);
    let marks = measurements.events.iter().filter(|event| event.source == EventSource::Mark);
    let axis = TimeAxis {
        duration_ms: measurements.duration_ms,
        interval_ms,
        outages: measurements.stalls.outages.iter().map(|it| it.start_ms..it.end_ms).collect(),
        marks: marks.clone().map(|mark| (mark.at_ms, mark.text.as_str())).collect(),
    };
    let line = |name, class, value: &dyn Fn(&Sample) -> Option<f64>| Line {
        key: Key { name, class },
        values: samples.iter().map(value).collect(),
    };
    let rate = |count: u64| Some(count as f64 * 1000.0 / interval_ms as f64);
    let accepted = line("Accepted", "accepted", &|sample| rate(sample.accepted));
    let delivered = line("Delivered", "delivered", &|sample| rate(sample.delivered));
    let stall = line("Longest wait of a sender or recipient", "stall", &|sample| {
        sample.longest_stall_ms.map(|ms| ms as f64)
    });
    let errors = line("Failed requests and broken connections", "error", &|s| rate(s.errors));
    let charts = [
        axis.mark_labels(),
        axis.chart("Messages per second", &[accepted, delivered], format_number),
        axis.chart("Latency", &[stall], format_wait),
        axis.chart("Errors per second", &[errors], format_number),
        health(&axis, samples),
        axis.time_labels(),
        node_charts(&axis, samples),
    ];
    let faults: String = match axis.marks.len() {
        ..=MAX_DESCRIBED_MARKS => {
            (1..).zip(marks).map(|(n, mark)| format!("<p>{}</p>", describe_mark(n, mark))).collect()
        }
        _ => "<p>The table of events describes each fault.</p>".to_owned(),
    };
    format!(
        "<h2>Timeline</h2><div class=\"timeline\">{}<div class=\"legend\">{faults}\
         <p class=\"note\">{}{}</p><p class=\"note\">A wait is drawn at the time when it ended. \
         A gap in the line means that no wait ended.</p></div></div>",
        charts.concat(),
        legend("line", [Key { name: "Fault", class: "marker" }]),
        legend("area", [Key { name: "Outage: a mailbox waited for 1 s or more", class: "outage" }]),
    )
}

fn format_wait(ms: f64) -> String {
    match ms {
        ..1000.0 => format!("{} ms", format_number(ms)),
        _ => format!("{} s", format_number(ms / 1000.0)),
    }
}

/// Returns the charts that have a line for each node, or nothing if no node was sampled.
fn node_charts(axis: &TimeAxis<'_>, samples: &[Sample]) -> String {
    // In a short run, a node's sample lasts for several intervals of the chart.
    let age = (NODE_SAMPLE_INTERVAL.as_millis() as u64 / axis.interval_ms) as usize;
    let lines = |value: &dyn Fn(&NodeSample) -> Option<f64>| {
        let line = |(node, key)| {
            let latest = |index: usize| {
                let mut recent = samples[index.saturating_sub(age)..=index].iter().rev();
                recent.find_map(|sample| sample.nodes.get(&node)).and_then(value)
            };
            let values: Vec<_> = (0..samples.len()).map(latest).collect();
            values.iter().any(Option::is_some).then_some(Line { key, values })
        };
        (1..).zip(NODE_KEYS).filter_map(line).collect::<Vec<_>>()
    };
    if samples.iter().all(|sample| sample.nodes.is_empty()) {
        return String::new();
    }
    let resources = RESOURCES.map(|(title, value)| {
        axis.chart(title, &lines(&|sample| Some(value(&sample.usage))), format_number)
    });
    let latency = lines(&|sample| Some(sample.latency_micros? as f64 / 1000.0));
    resources.concat()
        + &axis.chart("Mean time to accept", &latency, format_wait)
        + &axis.time_labels()
}

/// Returns the tables that exist only in a soak test.
fn node_tables(nodes: &BTreeMap<u16, NodeTotals>) -> String {
    if nodes.is_empty() {
        return String::new();
    }
    let at_rest = |(node, totals): (&u16, &NodeTotals)| {
        let last = totals.at_rest.len().saturating_sub(1);
        let shown = totals.at_rest.iter().enumerate().filter(|(at, _)| *at <= 1 || *at == last);
        let cells = RESOURCES.map(|(_, value)| {
            let values =
                shown.clone().map(|(_, usage)| format_number((value(usage) * 10.0).round() / 10.0));
            values.collect::<Vec<_>>().join(" → ")
        });
        format!("<td>{node}<td>{}", cells.join("<td>"))
    };
    let maintenance = |(node, totals): (&u16, &NodeTotals)| {
        let Maintenance { snapshots, key_rotations, scrubs, expired_messages } = totals.maintenance;
        format!("<td>{node}<td>{snapshots}<td>{key_rotations}<td>{scrubs}<td>{expired_messages}")
    };
    let resources = [&["Node"][..], &RESOURCES.map(|(title, _)| title)].concat();
    let work = ["Node", "Snapshots", "Key rotations", "Scrubs", "Expired messages"];
    let title = "Usage at the start, and after the first and last round";
    table(title, &resources, nodes.iter().map(at_rest).collect(), 0)
        + &table("Maintenance", &work, nodes.iter().map(maintenance).collect(), 0)
}

/// Returns the number and the text of a mark, and its effect on the clients.
fn describe_mark(number: usize, mark: &TimelineEvent) -> String {
    let effect = match mark.longest_stall_ms {
        None | Some(0) => "no outage".to_owned(),
        Some(stall_ms) => format!("longest wait {}", format_ms(stall_ms)),
    };
    format!(
        "<span class=\"mark\">{number}</span> <strong>{}</strong> <small>{effect}</small>",
        escape(&mark.text)
    )
}

/// Returns a strip that shows the reported health, or nothing without admin access.
fn health(axis: &TimeAxis<'_>, samples: &[Sample]) -> String {
    let key = |health| match health {
        ClusterHealth::Healthy => Key { name: "Healthy", class: "healthy" },
        ClusterHealth::Degraded => Key { name: "Degraded", class: "degraded" },
        ClusterHealth::Unavailable => Key { name: "Unavailable", class: "unavailable" },
    };
    let mut states: Vec<_> = samples.iter().map(|sample| sample.health.map(key)).collect();
    if states.iter().all(Option::is_none) {
        return String::new();
    }
    // A status request takes time, so a single sample without a response is not a gap.
    for index in 2..states.len() {
        if states[index].is_some() {
            states[index - 1] = states[index - 1].or(states[index - 2]);
        }
    }
    let keys = [ClusterHealth::Healthy, ClusterHealth::Degraded, ClusterHealth::Unavailable];
    axis.strip("Cluster status", &keys.map(key), &states)
}

/// Returns the tables that exist only if the test injected the faults itself.
fn fault_tables(results: &Verdict) -> String {
    let mut by_kind: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for downtime in &results.downtimes {
        by_kind.entry(downtime.fault.name()).or_default().push(downtime.worst_mailbox);
    }
    let downtime = |(kind, mut times): (&str, Vec<Duration>)| {
        times.sort();
        let at = |percent: usize| format_duration(times[(times.len() * percent).div_ceil(100) - 1]);
        format!("<td>{kind}<td>{}<td>{}<td>{}<td>{}", times.len(), at(50), at(99), at(100))
    };
    let attack = |impact: &AttackImpact| {
        let AttackImpact { attack, sends, errors, .. } = impact;
        let [p50, p99, quiet] = [impact.p50, impact.p99, impact.quiet_p99].map(format_duration);
        let latency = match sends {
            0 => String::new(),
            _ => format!("; median {p50}, p99 {p99} (quiet: {quiet})"),
        };
        let responses = escape(&impact.responses);
        format!("<td>{attack}<td>{sends} sends with {errors} errors{latency}<td>{responses}")
    };
    let downtimes = by_kind.into_iter().map(downtime).collect::<Vec<_>>();
    let attacks = results.attacks.iter().map(attack).collect();
    [
        (
            "Downtime of the worst mailbox",
            &["After", "Count", "Median", "p99", "Max"][..],
            downtimes,
        ),
        ("Attacks", &["Attack", "Honest clients", "Responses to the attacker"], attacks),
    ]
    .into_iter()
    .filter(|(.., rows)| !rows.is_empty())
    .map(|(title, columns, rows)| table(title, columns, rows, 0))
    .collect()
}

fn tables(report: &Report) -> String {
    let measurements = &report.measurements;
    let time = |at_ms| {
        let utc = utc(report, at_ms);
        let clock = utc.split_once(' ').unwrap_or_default().1;
        format!("{} <small title=\"{utc} UTC\">{clock} UTC</small>", stopwatch(at_ms))
    };
    let outage = |outage: &Outage| {
        format!(
            "<td>{}<td>{}<td>{}<td>{}",
            time(outage.start_ms),
            format_ms(outage.end_ms - outage.start_ms),
            format_ms(outage.longest_stall_ms),
            outage.mailboxes.len(),
        )
    };
    let mut number = 0;
    let event = |event: &TimelineEvent| {
        let time = time(event.at_ms);
        if event.source != EventSource::Mark {
            return format!("<td>{time}<td>{}", escape(&event.text));
        }
        number += 1;
        format!("<td>{time}<td id=\"mark-{number}\">{}", describe_mark(number, event))
    };
    let mut errors: Vec<_> = measurements.errors.iter().collect();
    errors.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let errors = errors.iter().map(|(text, count)| format!("<td>{count}<td>{}", escape(text)));
    let outages = measurements.stalls.outages.iter().map(outage).collect();
    let events = measurements.events.iter().map(event).collect();
    let outage_columns = ["Start", "Duration", "Longest wait", "Mailboxes"];
    table("Outages", &outage_columns, outages, measurements.stalls.omitted_outages)
        + &table("Events", &["Time", "Event"], events, measurements.omitted_events)
        + &table("Failed requests", &["Count", "Error"], errors.collect(), 0)
}

fn table(title: &str, columns: &[&str], rows: Vec<String>, omitted: u64) -> String {
    if rows.is_empty() {
        return format!("<h2>{title}</h2><p class=\"note\">None were recorded.</p>");
    }
    let open = if rows.len() <= MAX_OPEN_ROWS { " open" } else { "" };
    let note = match omitted {
        0 => String::new(),
        _ => format!("<p class=\"note\">{omitted} more are not listed.</p>"),
    };
    format!(
        "<details{open}><summary><h2>{title} ({})</h2></summary><table><tr><th>{}<tr>{}</table>\
         {note}</details>",
        rows.len(),
        columns.join("<th>"),
        rows.join("<tr>")
    )
}
