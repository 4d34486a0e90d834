//! The JSON report of a load run.

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;
use serde::Serialize;

use super::{
    cost::MessageCost,
    leadership::LeadershipChanges,
    process_stats::ProcessStats,
    target::TargetCluster,
    traffic::{self, ClientTransport, LoadModel, LoadProfile, TrafficConfig},
    window::{WindowStats, measure_window},
};
use crate::{histogram::LatencySummary, recorder::Recorder};

/// The results of one load run.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct LoadReport {
    /// Whether the senders waited for responses before sending more (closed loop) or sent at a
    /// fixed rate (open loop).
    pub mode: LoadModel,
    /// The transport that the clients used.
    pub transport: ClientTransport,
    /// The amount of load. In a closed-loop benchmark, it is the number of sent messages that wait
    /// for a response at the same time. In an open-loop benchmark, it is the number of messages
    /// sent per second.
    pub load: u32,
    /// The number of sending devices. Each has one WebSocket connection, or one REST connection per
    /// message in flight.
    pub senders: u32,
    /// The number of recipient mailboxes.
    pub mailboxes: u32,
    /// The message size in bytes, before Base64 encoding.
    pub content_bytes: usize,
    /// The duration of the measurement in seconds, excluding the warm-up.
    pub seconds: f64,
    /// The number of messages accepted during the measurement.
    pub accepted: u64,
    /// Messages accepted per second.
    pub accepted_per_second: f64,
    /// Messages delivered per second.
    pub delivered_per_second: f64,
    /// The number of failed requests during the whole run, by error. After a failure, a sender
    /// waits briefly and retries the same message.
    pub rejected: BTreeMap<String, u64>,
    /// The time in seconds from sending the last message until all messages were delivered and
    /// acknowledged.
    pub drain_seconds: f64,
    /// The time from sending a message until the relay accepted it. A benchmark with a fixed send
    /// rate measures from the message's scheduled send time.
    pub accept: LatencySummary,
    /// The end-to-end latency from send to delivery. An open loop measures from the scheduled send
    /// time.
    pub deliver: LatencySummary,
    /// Average CPU usage per node, in cores.
    pub cores_per_node: f64,
    /// Total CPU time of all nodes per 100,000 accepted messages, in seconds.
    pub nodes_cpu_seconds_per_100k: f64,
    /// Bytes that all nodes wrote to disks, per accepted message.
    pub written_bytes_per_message: f64,
    /// The work that the cluster did per accepted message.
    pub per_message: MessageCost,
    /// Leadership changes during the measurement.
    pub leadership: LeadershipChanges,
    /// The resource usage of the load generator.
    pub generator: ProcessStats,
    /// The resource usage of each node.
    pub nodes: Vec<ProcessStats>,
}

impl LoadReport {
    /// Runs and measures steady traffic.
    pub(super) async fn measure(target: &TargetCluster, profile: LoadProfile) -> Result<Self> {
        let mut driver = profile.start(target.endpoints()).await?;
        let window = measure_window(target, driver.recorder(), &profile.traffic).await?;
        let drain_time = traffic::finish(&mut driver).await?;
        Ok(Self::new(&profile, driver.recorder(), window, drain_time))
    }

    /// Builds the report of a finished run.
    pub(super) fn new(
        profile: &LoadProfile,
        recorder: &Recorder,
        window: WindowStats,
        drain_time: Duration,
    ) -> Self {
        let TrafficConfig { transport, mailboxes, content_bytes, duration, .. } = profile.traffic;
        let seconds = duration.as_secs_f64();
        let (accept, deliver, rejected) =
            recorder.observe(|seen, _| seen.timeline.window_results());
        let (accepted, delivered) = (accept.count, deliver.count);
        let sum = |metric: fn(&ProcessStats) -> f64| window.nodes.iter().map(metric).sum::<f64>();
        let per_message = |per_second: f64| per_second * seconds / accepted.max(1) as f64;
        Self {
            mode: profile.mode,
            transport,
            load: profile.load,
            senders: profile.senders,
            mailboxes,
            content_bytes,
            seconds,
            accepted,
            accepted_per_second: accepted as f64 / seconds,
            delivered_per_second: delivered as f64 / seconds,
            rejected,
            drain_seconds: drain_time.as_secs_f64(),
            accept,
            deliver,
            cores_per_node: sum(|node| node.cores) / window.nodes.len().max(1) as f64,
            nodes_cpu_seconds_per_100k: per_message(sum(|node| node.cores)) * 100_000.0,
            written_bytes_per_message: per_message(sum(|node| node.written_bytes_per_second)),
            per_message: window.cost,
            leadership: window.leadership,
            generator: window.generator,
            nodes: window.nodes,
        }
    }
}

/// Returns the median, or NaN if there are no values. For an even count, returns the upper of the
/// two middle values.
pub fn median(values: impl IntoIterator<Item = f64>) -> f64 {
    let mut values: Vec<f64> = values.into_iter().collect();
    values.sort_by(f64::total_cmp);
    values.get(values.len() / 2).copied().unwrap_or(f64::NAN)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn process_stats(id: u16, cores: f64) -> ProcessStats {
        ProcessStats {
            id,
            cores,
            resident_bytes: 8_192,
            anonymous_bytes: 4_096,
            written_bytes_per_second: cores * 200_000.0,
        }
    }

    /// The `comparison` crate, which is outside the workspace, depends on the report's JSON keys.
    #[test]
    fn report_json_matches_comparison_fixture() {
        let latency = LatencySummary {
            count: 9,
            p50_ms: 1.0,
            p90_ms: 1.5,
            p99_ms: 2.0,
            p999_ms: 2.5,
            max_ms: 3.0,
        };
        let generator = ProcessStats {
            resident_bytes: 4_096,
            written_bytes_per_second: 0.0,
            ..process_stats(0, 0.25)
        };
        let rejected = [("mailbox_full", 3), ("unavailable", 1)];
        let report = LoadReport {
            mode: LoadModel::Closed,
            transport: ClientTransport::Ws,
            load: 128,
            senders: 12,
            mailboxes: 100,
            content_bytes: 256,
            seconds: 2.0,
            accepted: 200,
            accepted_per_second: 100.0,
            delivered_per_second: 99.0,
            rejected: rejected.map(|(code, latency)| (code.to_owned(), latency)).into(),
            drain_seconds: 0.5,
            accept: latency,
            deliver: latency,
            cores_per_node: 0.375,
            nodes_cpu_seconds_per_100k: 750.0,
            written_bytes_per_message: 1_500.0,
            per_message: MessageCost {
                proposals: 1.5,
                entries: 0.25,
                rpcs: 2.0,
                log_bytes: 1_200.0,
            },
            leadership: LeadershipChanges { elections: 0, terms: Some(0) },
            generator,
            nodes: vec![process_stats(1, 0.5), process_stats(2, 0.25)],
        };
        let actual = serde_json::to_string_pretty(&report).unwrap();
        let expected = include_str!("../../comparison/fixtures/load_report.json");
        assert_eq!(
            actual,
            expected.trim_end(),
            "the JSON should match the fixture that the comparison crate reads"
        );
    }

    #[test]
    fn median_returns_upper_middle_value_or_nan() {
        assert_eq!(median([3.0, 1.0, 2.0]), 2.0);
        assert_eq!(median([4.0, 1.0]), 4.0);
        assert!(median([]).is_nan());
    }
}
