//! Measures a long run interval by interval, while nodes may stop and restart.

use std::{collections::BTreeMap, fmt, time::Duration};

use anyhow::Result;
use serde::Serialize;
use tokio::time::Instant;

use super::{
    cost::{MessageCost, MetricsSnapshot},
    process_stats::ProcessStats,
    target::TargetCluster,
};
use crate::{
    cluster::{ProcessUsage, process_usage},
    histogram::LatencySummary,
    recorder::Recorder,
};

/// The measurements of one period of a run. Each cost per message is the sum for all nodes, divided
/// by the accepted messages. It includes the polls, deliveries and acknowledgements of the period.
#[derive(Clone, Debug, PartialEq, Serialize)]
pub struct Period {
    /// The end of the period, in seconds since the start of the traffic.
    pub end_seconds: f64,
    /// The number of accepted messages.
    pub accepted: u64,
    /// Messages accepted per second.
    pub accepted_per_second: f64,
    /// Messages delivered per second.
    pub delivered_per_second: f64,
    /// The number of failed requests and broken connections.
    pub errors: u64,
    /// The number of this run's accepted messages that had not arrived at the end of the period.
    pub backlog: u64,
    /// The time until a message was accepted, including retries.
    pub accept: LatencySummary,
    /// CPU time per message, in milliseconds.
    pub cpu_ms_per_message: f64,
    /// Bytes written to disk per message, counted in whole pages.
    pub written_bytes_per_message: f64,
    /// Read system calls per message.
    pub read_calls_per_message: f64,
    /// Bytes read per message, from disk or from the kernel's page cache.
    pub read_bytes_per_message: f64,
    /// The work per message according to the nodes' metrics. It is `None` if a node restarted or
    /// did not respond.
    pub per_message: Option<MessageCost>,
    /// The resource usage of the load generator.
    pub generator: ProcessStats,
    /// The resource usage of each node that was running at the end of the period.
    pub nodes: Vec<ProcessStats>,
}

/// A node id and a process id.
type NodeProcess = (u16, u32);

/// The counters of a run at one point in time.
#[derive(Debug)]
struct Reading {
    taken_at: Instant,
    accepted: u64,
    delivered: u64,
    errors: u64,
    backlog: u64,
    generator: ProcessUsage,
    /// The last known usage of each node process, including the processes that have exited.
    usage: BTreeMap<NodeProcess, ProcessUsage>,
    running: Vec<NodeProcess>,
    metrics: Option<MetricsSnapshot>,
}

/// Measures a cluster and its traffic.
#[derive(Debug)]
pub(super) struct Meter<'a> {
    target: &'a TargetCluster,
    recorder: Recorder,
    first: Reading,
    /// The reading at the end of the latest interval.
    latest: Option<Reading>,
}

impl<'a> Meter<'a> {
    /// Starts the first interval, and discards the recorder's earlier latencies and errors.
    pub(super) async fn start(target: &'a TargetCluster, recorder: Recorder) -> Result<Self> {
        recorder.observe(|seen, now| seen.timeline.measure(now..Duration::MAX));
        let first = Reading::take(target, &recorder, BTreeMap::new()).await?;
        Ok(Self { target, recorder, first, latest: None })
    }

    /// Ends the current interval. Returns its measurements, and those of all intervals together.
    pub(super) async fn end_interval(&mut self) -> Result<(Period, Period)> {
        let (recent, overall) = self.recorder.observe(|seen, _| {
            (seen.timeline.take_recent_latency(), seen.timeline.window_results().0)
        });
        let (first, previous) = (&self.first, self.latest.as_ref().unwrap_or(&self.first));
        let now = Reading::take(self.target, &self.recorder, previous.usage.clone()).await?;
        let periods = (
            now.since(previous, first.taken_at, recent),
            now.since(first, first.taken_at, overall),
        );
        self.latest = Some(now);
        Ok(periods)
    }
}

impl Reading {
    /// Reads the counters. `usage` comes from the previous reading.
    async fn take(
        target: &TargetCluster,
        recorder: &Recorder,
        mut usage: BTreeMap<NodeProcess, ProcessUsage>,
    ) -> Result<Self> {
        let (accepted, delivered, errors, backlog) = recorder.observe(|seen, _| {
            let (timeline, backlog) = (&seen.timeline, seen.messages.undelivered_count());
            (timeline.accepted, timeline.delivered, timeline.errors.values().sum(), backlog)
        });
        let (taken_at, mut running) = (Instant::now(), Vec::new());
        for node in target.current_nodes() {
            if let Ok(current) = process_usage(node.pid) {
                usage.insert((node.id, node.pid), current);
                running.push((node.id, node.pid));
            }
        }
        let generator = process_usage(std::process::id())?;
        let metrics = MetricsSnapshot::capture(target.endpoints()).await.ok();
        Ok(Self {
            taken_at,
            accepted,
            delivered,
            errors,
            backlog,
            generator,
            usage,
            running,
            metrics,
        })
    }

    /// Returns the period from `earlier` until this reading, in a run that began at `started`.
    ///
    /// A new process counts with all its work. The work of a process between its last reading and
    /// its exit is unknown.
    fn since(&self, earlier: &Self, started: Instant, accept: LatencySummary) -> Period {
        let (elapsed, accepted) =
            (self.taken_at - earlier.taken_at, self.accepted - earlier.accepted);
        let per_second = |count: u64| count as f64 / elapsed.as_secs_f64();
        let before =
            |process: &NodeProcess| earlier.usage.get(process).copied().unwrap_or_default();
        let per_message = |counter: fn(&ProcessUsage) -> u64| {
            let increases = self
                .usage
                .iter()
                .map(|(process, now)| counter(now).saturating_sub(counter(&before(process))));
            increases.sum::<u64>() as f64 / accepted.max(1) as f64
        };
        let stats = |process: &NodeProcess| {
            ProcessStats::between(process.0, &before(process), &self.usage[process], elapsed)
        };
        let metrics = earlier.metrics.as_ref().zip(self.metrics.as_ref());
        // A restart resets a node's metrics.
        let metrics = metrics.filter(|_| self.running == earlier.running);
        Period {
            end_seconds: (self.taken_at - started).as_secs_f64(),
            accepted,
            accepted_per_second: per_second(accepted),
            delivered_per_second: per_second(self.delivered - earlier.delivered),
            errors: self.errors - earlier.errors,
            backlog: self.backlog,
            accept,
            cpu_ms_per_message: per_message(|usage| usage.cpu.as_millis() as u64),
            written_bytes_per_message: per_message(|usage| usage.written_bytes),
            read_calls_per_message: per_message(|usage| usage.read_calls),
            read_bytes_per_message: per_message(|usage| usage.read_bytes),
            per_message: metrics.map(|(earlier, now)| earlier.cost_of(accepted as f64, now)),
            generator: ProcessStats::between(0, &earlier.generator, &self.generator, elapsed),
            nodes: self.running.iter().map(stats).collect(),
        }
    }
}

impl fmt::Display for Period {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mib = |process: &ProcessStats| (process.resident_bytes >> 20).to_string();
        write!(
            f,
            "{:.0} sends/s, p99 {:.0} ms, {} errors, backlog {}; per message {:.3} ms CPU, \
             {:.1} kB written, {:.1} reads, {:.1} kB read; nodes {} MiB; \
             generator {:.2} cores, {} MiB",
            self.accepted_per_second,
            self.accept.p99_ms,
            self.errors,
            self.backlog,
            self.cpu_ms_per_message,
            self.written_bytes_per_message / 1000.0,
            self.read_calls_per_message,
            self.read_bytes_per_message / 1000.0,
            self.nodes.iter().map(mib).collect::<Vec<_>>().join("/"),
            self.generator.cores,
            mib(&self.generator),
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reading(taken_at: Instant, accepted: u64, read_calls: &[(NodeProcess, u64)]) -> Reading {
        let usage = |&(process, read_calls): &(NodeProcess, u64)| {
            (process, ProcessUsage { read_calls, ..ProcessUsage::default() })
        };
        Reading {
            taken_at,
            accepted,
            delivered: 0,
            errors: 0,
            backlog: 0,
            generator: ProcessUsage::default(),
            usage: read_calls.iter().map(usage).collect(),
            running: read_calls.iter().map(|(process, _)| *process).collect(),
            metrics: None,
        }
    }

    #[test]
    fn cost_includes_old_and_new_process_of_restarted_node() {
        let started = Instant::now();
        let first = reading(started, 10, &[((1, 100), 1_000), ((2, 200), 5_000)]);
        let calls = [((1, 100), 1_300), ((2, 200), 5_060), ((2, 201), 40)];
        let mut last = reading(started + Duration::from_secs(2), 110, &calls);
        last.running.remove(1);
        let period = last.since(&first, started, LatencySummary::default());
        assert_eq!((period.accepted_per_second, period.read_calls_per_message), (50.0, 4.0));
        assert_eq!(period.nodes.iter().map(|node| node.id).collect::<Vec<_>>(), [1, 2]);
    }
}
