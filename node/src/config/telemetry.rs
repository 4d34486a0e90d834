//! The `[log]` and `[traces]` configuration sections.

use serde::{Deserialize, Serialize};
use tracing::level_filters::LevelFilter;
use tracing_subscriber::filter::Targets;

/// Logging settings.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct LogSection {
    /// The log filter: a level, or per-module levels such as `info,heliograph_cluster=debug`.
    pub(crate) level: String,
    /// The output format of log lines.
    pub(crate) format: LogFormat,
}

impl Default for LogSection {
    fn default() -> Self {
        // The default filter hides log lines from dependencies that add no information:
        //
        // - openraft's info events repeat what Heliograph logs. For each unreachable peer, openraft
        //   also logs two warnings per second in every Raft group.
        // - openraft logs an error for every call to a stopped Raft instance. Heliograph already
        //   logs the stop.
        // - openraft logs rejected membership changes, but the next leader retries them.
        // - ractor logs only that actors start and stop, and it enters a tracing span for every
        //   step of an actor.
        Self {
            level: [
                "info",
                "openraft=error",
                "openraft::raft::raft_inner=off",
                "openraft::raft::api::management=off",
                "openraft::core::heartbeat=off",
                "ractor=error",
            ]
            .join(","),
            format: LogFormat::default(),
        }
    }
}

/// Settings for tracing individual messages with OpenTelemetry.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct TracesSection {
    /// The URL of an OTLP/HTTP collector. Tracing is disabled if unset.
    pub(crate) collector_url: Option<String>,
    /// Fraction of messages to trace, from 0 to 1. Must be the same on every node.
    pub(crate) sample_ratio: f64,
}

impl Default for TracesSection {
    fn default() -> Self {
        // By default, trace 1% of the messages. On a busy cluster, that is still hundreds of traces
        // per second.
        Self { collector_url: None, sample_ratio: 0.01 }
    }
}

/// The output format of log lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    /// Log lines are human-readable text, which is colored on a terminal.
    #[default]
    Text,
    /// Each log line is one JSON object.
    Json,
}

/// Parses a log filter. Returns `None` if it is invalid.
pub(crate) fn parse_log_filter(level: &str) -> Option<Targets> {
    // Reject a word in the filter that is not a log level or a Heliograph module. The parser would
    // take such a word, for example a misspelled level, as a module name and disable all other
    // logging.
    let is_valid = |part: &str| {
        part.contains('=') || part.starts_with("heliograph") || part.parse::<LevelFilter>().is_ok()
    };
    if level.trim().is_empty() || !level.split(',').all(is_valid) {
        return None;
    }
    level.parse().ok()
}
