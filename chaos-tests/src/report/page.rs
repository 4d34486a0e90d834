//! Renders a report as one HTML page that needs no scripts and no other files.
//!
//! The charts are SVG images that stretch to the page's width. Their labels are HTML, so that they
//! stay readable on a phone.

use std::{
    collections::BTreeMap,
    time::{Duration, UNIX_EPOCH},
};

use super::Report;
use crate::{
    checker::{
        AttackImpact, CheckResult, TestOutcome, Verdict, availability::stalls::Outage,
        format_duration,
    },
    svg::escape,
    timeline::{Event, EventSource, Sample},
};

const STYLE: &str = include_str!("page.css");
/// The size of a chart in its own coordinates.
const WIDTH: f64 = 1000.0;
const HEIGHT: f64 = 100.0;
/// The number of rows above which a table starts collapsed.
const MAX_OPEN_ROWS: usize = 60;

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
    let latency = &measurements.accept_latency;
    let measured = [
        ("Start", format!("{} UTC", utc(report, 0))),
        ("Duration", format_ms(measurements.duration_ms)),
        (
            "Messages",
            format!("{} accepted, {} delivered", measurements.accepted, measurements.delivered),
        ),
        (
            "Time to accept",
            format!(
                "median {:.0} ms, p99 {:.0} ms, max {:.0} ms",
                latency.p50_ms, latency.p99_ms, latency.max_ms
            ),
        ),
    ];
    let facts = measured.iter().chain(&report.facts);
    let facts: String = facts
        .map(|(name, value)| format!("<dt>{name}</dt><dd>{}</dd>", with_code(value)))
        .collect();
    let checks: String = results.checks.iter().map(check).collect();
    let page = format!(
        "<!doctype html><html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <title>Chaos test {name}: {verdict}</title><style>{STYLE}</style></head><body>\
         <header class=\"{verdict}\"><p>Heliograph chaos test {name}</p><h1>{verdict}</h1>\
         <p>{explanation}</p></header><main><ul class=\"checks\">{checks}</ul>\
         {timeline}{faults}{tables}<h2>Run</h2><dl>{facts}</dl></main></body></html>",
        name = escape(&report.name),
        timeline = timeline(report),
        faults = fault_tables(results),
        tables = tables(report),
    );
    page.replace('\n', " ")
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

/// Returns the time since the start as on a stopwatch, such as `2:05`.
fn stopwatch(ms: u64) -> String {
    match ms / 1000 {
        seconds @ ..3600 => format!("{}:{:02}", seconds / 60, seconds % 60),
        seconds => format!("{}:{:02}:{:02}", seconds / 3600, seconds / 60 % 60, seconds % 60),
    }
}

fn check(result: &CheckResult) -> String {
    let (name, outcome, summary) = (result.name, result.outcome(), result.summary());
    let items: String =
        result.findings().iter().map(|f| format!("<li>{}</li>", escape(f))).collect();
    format!(
        "<li class=\"{outcome}\"><h2>{name}</h2><strong>{outcome}</strong><p>{summary}</p>\
         <ul>{items}</ul></li>"
    )
}

fn marks(report: &Report) -> impl Iterator<Item = (usize, &Event)> {
    (1..).zip(report.measurements.events.iter().filter(|event| event.source == EventSource::Mark))
}

/// Returns the horizontal position of a moment in a chart.
fn x(report: &Report, at_ms: u64) -> f64 {
    (at_ms as f64 / report.measurements.duration_ms.max(1) as f64).min(1.0) * WIDTH
}

fn timeline(report: &Report) -> String {
    let measurements = &report.measurements;
    let seconds = measurements.timeline.interval_ms as f64 / 1000.0;
    let rate = |count: u64| count as f64 / seconds;
    let traffic = chart(
        report,
        "Messages per second: <span class=\"accepted\">accepted</span> and \
         <span class=\"delivered\">delivered</span>",
        &[("delivered", &|s| rate(s.delivered)), ("accepted", &|s| rate(s.accepted))],
        |max| format!("{max:.0}"),
    );
    let stalls = chart(
        report,
        "Longest wait of a sender or recipient",
        &[("stall", &|s| s.longest_stall_ms as f64)],
        |max| format_ms(max as u64),
    );
    let errors =
        chart(report, "Failed requests per second", &[("error", &|s| rate(s.errors))], |max| {
            format!("{max:.0}")
        });
    let labels: String = marks(report)
        .map(|(number, mark)| {
            let (left, title) = (x(report, mark.at_ms) / WIDTH * 100.0, escape(&mark.text));
            format!(
                "<a class=\"mark\" href=\"#mark-{number}\" style=\"left:{left:.1}%\" \
                 title=\"{title}\">{number}</a>"
            )
        })
        .collect();
    let ticks =
        [0, 1, 2, 3, 4].map(|quarter| stopwatch(report.measurements.duration_ms * quarter / 4));
    format!(
        "<h2>Timeline</h2><p class=\"note\">Red areas are outages, in which at least one mailbox \
         waited for 1 s or more.</p><div class=\"timeline\"><div class=\"marks\">{labels}</div>\
         {traffic}{stalls}{errors}{}<div class=\"axis\"><span>{}</span></div></div>",
        health(report),
        ticks.join("</span><span>")
    )
}

/// A line of a chart: its CSS class, and its value in a sample.
type Series<'a> = (&'a str, &'a dyn Fn(&Sample) -> f64);

fn chart(report: &Report, title: &str, lines: &[Series<'_>], label: fn(f64) -> String) -> String {
    let (measurements, samples) = (&report.measurements, &report.measurements.timeline.samples);
    let values = lines.iter().flat_map(|(_, value)| samples.iter().map(value));
    let max = values.fold(1.0, f64::max).ceil();
    let mut svg = String::new();
    for outage in &measurements.stalls.outages {
        svg += &band(report, "outage", outage.start_ms, outage.end_ms, "");
    }
    for (_, mark) in marks(report) {
        svg += &format!("<path class=\"marker\" d=\"M{:.1} 0V{HEIGHT}\"/>", x(report, mark.at_ms));
    }
    for (class, value) in lines {
        let step = |(end, sample): (u64, &Sample)| {
            let y = HEIGHT * (1.0 - value(sample) / max);
            format!("V{y:.0}H{:.0}", x(report, end * measurements.timeline.interval_ms))
        };
        let steps: String = (1..).zip(samples).map(step).collect();
        svg += &format!("<path class=\"{class}\" d=\"M0 {HEIGHT}{steps}\"/>");
    }
    figure(&format!("<span>{title}</span><small>0 to {}</small>", label(max)), "chart", &svg)
}

fn figure(caption: &str, class: &str, svg: &str) -> String {
    format!(
        "<figure><figcaption>{caption}</figcaption><svg class=\"{class}\" role=\"img\" \
         aria-label=\"Chart over time\" viewBox=\"0 0 {WIDTH} {HEIGHT}\" \
         preserveAspectRatio=\"none\">{svg}</svg></figure>"
    )
}

fn band(report: &Report, class: &str, start_ms: u64, end_ms: u64, title: &str) -> String {
    let (left, right) = (x(report, start_ms), x(report, end_ms));
    format!(
        "<rect class=\"{class}\" x=\"{left:.1}\" width=\"{:.1}\" height=\"{HEIGHT}\">\
         <title>{title}</title></rect>",
        (right - left).max(2.0)
    )
}

/// Returns a strip that shows the reported health, or nothing without admin access.
fn health(report: &Report) -> String {
    let timeline = &report.measurements.timeline;
    let mut healths: Vec<_> = timeline.samples.iter().map(|sample| sample.health).collect();
    // A status request takes time, so a single sample without a response is not a gap.
    for index in (1..healths.len()).rev() {
        healths[index] = healths[index].or(healths[index - 1]);
    }
    let (mut svg, mut start_ms) = (String::new(), 0);
    for period in healths.chunk_by(|a, b| a == b) {
        let end_ms = start_ms + period.len() as u64 * timeline.interval_ms;
        if let Some(name) = period[0].map(|health| health.to_string()) {
            svg += &band(report, &name, start_ms, end_ms, &name);
        }
        start_ms = end_ms;
    }
    let caption = "<span>Cluster status: <span class=\"healthy\">healthy</span>, \
                   <span class=\"degraded\">degraded</span>, \
                   <span class=\"unavailable\">unavailable</span> or no response</span>";
    if svg.is_empty() { svg } else { figure(caption, "strip", &svg) }
}

/// Returns the tables that exist only if the test injected the faults itself.
fn fault_tables(results: &Verdict) -> String {
    let mut by_kind: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
    for downtime in &results.downtimes {
        by_kind.entry(downtime.fault.kind()).or_default().push(downtime.worst_mailbox);
    }
    let downtime = |(kind, mut times): (&str, Vec<Duration>)| {
        times.sort();
        let at = |percent| format_duration(times[(times.len() - 1) * percent / 100]);
        format!("<td>{kind}<td>{}<td>{}<td>{}<td>{}", times.len(), at(50), at(99), at(100))
    };
    let attack = |impact: &AttackImpact| {
        let AttackImpact { attack, sends, errors, .. } = impact;
        let [p50, p99, quiet] = [impact.p50, impact.p99, impact.quiet_p99].map(format_duration);
        format!(
            "<td>{attack}<td>{sends} sends with {errors} errors; median {p50}, p99 {p99} \
             (quiet: {quiet})<td>{}",
            escape(&impact.responses)
        )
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
    let event = |event: &Event| {
        let (time, text) = (time(event.at_ms), escape(&event.text));
        let Some(stall_ms) = event.longest_stall_ms else { return format!("<td>{time}<td>{text}") };
        number += 1;
        let effect = match stall_ms {
            0 => "no outage".to_owned(),
            _ => format!("longest stall {}", format_ms(stall_ms)),
        };
        format!(
            "<td>{time}<td><span class=\"mark\" id=\"mark-{number}\">{number}</span> \
             <strong>{text}</strong> <small>{effect}</small>"
        )
    };
    let mut errors: Vec<_> = measurements.errors.iter().collect();
    errors.sort_by_key(|(_, count)| std::cmp::Reverse(**count));
    let errors = errors.iter().map(|(text, count)| format!("<td>{count}<td>{}", escape(text)));
    let outages = measurements.stalls.outages.iter().map(outage).collect();
    let events = measurements.events.iter().map(event).collect();
    let outage_columns = ["Start", "Duration", "Longest stall", "Stalled mailboxes"];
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
