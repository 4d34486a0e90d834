//! The values that the dashboard charts, and the formatting of numbers.

use heliograph_cluster_api::admin::{Backlog, ClusterStatus, Traffic};
use indicatif::HumanBytes;

use crate::clock::SECS_PER_DAY;

/// The text for a value that no node has reported.
pub(super) const UNKNOWN: &str = "-";

/// The current state of one chart.
pub(super) struct Reading {
    pub(super) title: &'static str,
    /// The value to plot, or `None` if it is unknown.
    pub(super) value: Option<u64>,
    /// The value with its unit.
    pub(super) text: String,
    /// Related values that have no chart of their own.
    pub(super) detail: String,
}

/// Returns the readings of all charts, in the order in which they are shown.
pub(super) fn readings(status: &ClusterStatus) -> [Reading; 6] {
    let reading = |title, value: Option<u64>, format: &dyn Fn(u64) -> String, detail| Reading {
        title,
        value,
        text: value.map_or(UNKNOWN.to_owned(), format),
        detail: Option::unwrap_or_default(detail),
    };
    let (traffic, backlog) = (status.traffic, status.backlog);
    let window = traffic.map_or(1, |traffic| traffic.window_seconds);
    let rate = |count| format!("{}/s", format_rate(count, window));
    let reporting = status.nodes.iter().filter(|node| node.traffic.is_some()).count();
    let nodes = format!("on {reporting} of {} nodes", status.nodes.len());
    let of = |field: fn(Traffic) -> u64| traffic.map(field);
    let rejected = of(|it| it.rejected).map(|count| format!("rejected {}", rate(count)));
    let expired = of(|it| it.expired).map(|count| format!("expired {}", rate(count)));
    let p50 = traffic.and_then(|it| Some(format!("p50 {}", format_latency(it.latency_p50_us?))));
    let p99 = traffic.and_then(|it| it.latency_p99_us);
    let size = backlog.map(|backlog| describe_backlog(backlog, status));
    [
        reading("Accepted", of(|it| it.accepted), &rate, rejected),
        reading("Delivered", of(|it| it.delivered), &rate, None),
        reading("Acknowledged", of(|it| it.acknowledged), &rate, expired),
        reading("Latency p99", p99, &format_latency, p50),
        reading("Waiting", backlog.map(|it| it.messages), &format_count, size),
        reading("Connections", of(|it| it.connections), &format_count, Some(nodes)),
    ]
}

fn describe_backlog(backlog: Backlog, status: &ClusterStatus) -> String {
    let shards = || status.groups.iter().filter(|group| group.id > 0);
    let (known, total) = (shards().filter(|it| it.backlog.is_some()).count(), shards().count());
    match backlog.messages {
        _ if known < total => format!("in {known} of {total} shards"),
        0 => String::new(),
        _ => {
            let age = format_age(backlog.oldest_age_seconds);
            format!("oldest {age}, {}", HumanBytes(backlog.bytes))
        }
    }
}

/// Formats the current readings as lines of text, for output that is not a terminal.
pub(super) fn format_summary(status: &ClusterStatus) -> String {
    let line = |Reading { title, text, detail, .. }| match detail.is_empty() {
        true => format!("{title:<14}{text}\n"),
        false => format!("{title:<14}{text} ({detail})\n"),
    };
    readings(status).map(line).concat()
}

/// Formats a count in at most 6 columns, such as `9999`, `12.3k` or `4.5M`.
pub(super) fn format_count(count: u64) -> String {
    match count {
        0..10_000 => count.to_string(),
        10_000..999_950 => format!("{:.1}k", count as f64 / 1e3),
        999_950..999_950_000 => format!("{:.1}M", count as f64 / 1e6),
        _ => format!("{:.1}G", count as f64 / 1e9),
    }
}

/// Formats `count` events in `seconds` as a rate per second, without the unit.
pub(super) fn format_rate(count: u64, seconds: u32) -> String {
    let rate = count as f64 / f64::from(seconds.max(1));
    match count > 0 && rate < 10.0 {
        true => format!("{rate:.1}"),
        false => format_count(rate.round() as u64),
    }
}

pub(super) fn format_latency(micros: u64) -> String {
    match micros {
        0..10_000 => format!("{:.1} ms", micros as f64 / 1e3),
        10_000..1_000_000 => format!("{} ms", micros / 1000),
        _ => format!("{:.1} s", micros as f64 / 1e6),
    }
}

/// Formats a duration in one unit, which is precise enough for an operator.
pub(super) fn format_age(seconds: u64) -> String {
    match seconds {
        0..120 => format!("{seconds} s"),
        120..7200 => format!("{} min", seconds / 60),
        _ if seconds < 2 * SECS_PER_DAY => format!("{} h", seconds / 3600),
        _ => format!("{} d", seconds / SECS_PER_DAY),
    }
}
