//! What a node tells about itself.

use serde::{Deserialize, Serialize};

/// What this node tells about itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct LogSection {
    /// What is logged: a level, or per module as in `info,heliograph_cluster=debug`.
    pub(crate) level: String,
    /// How.
    pub(crate) format: LogFormat,
}

impl Default for LogSection {
    fn default() -> Self {
        // openraft tells at info what we tell in our own words, and warns twice a second and group of
        // every peer that is away. That a Raft has ended, which its handle tells as an error of every
        // late call, we tell ourselves.
        // Refused changes of membership are repeated by the next leader.
        // ractor tells only that actors begin and end, and keeps a span of each of them, entered at every
        // step.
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

/// How single messages are followed, to see where their time goes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct TracesSection {
    /// Where a collector takes OTLP over HTTP; nothing is followed without one.
    pub(crate) collector_url: Option<String>,
    /// Which share of all messages is followed, 0 to 1; the same on every node.
    pub(crate) ratio: f64,
}

impl Default for TracesSection {
    fn default() -> Self {
        // A busy cluster has hundreds a second.
        Self { collector_url: None, ratio: 0.01 }
    }
}

/// How log lines look.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum LogFormat {
    /// Text for people, with colours on a terminal.
    #[default]
    Text,
    /// One JSON object a line.
    Json,
}
