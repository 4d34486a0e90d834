//! Measures how long log entries take to reach the disk, for message tracing
//! ([`crate::telemetry::traces`]).

use std::collections::VecDeque;

use heliograph_cluster_api::{AttributeValue, TraceStage};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    machine::Command,
    model::ShardId,
    telemetry::traces::{ActiveSpan, Tracer},
};

/// Maximum number of unapplied entries to track. Only a follower that is far behind has more.
const MAX_TRACKED_ENTRIES: usize = 1024;

struct TrackedEntry {
    index: u64,
    appended_at: Instant,
    durable_at: Option<Instant>,
    /// The trace spans of the sampled messages in this log entry. If the entry is applied before it
    /// is on this node's disk, the spans are kept here until the write completes.
    messages: Vec<ActiveSpan>,
}

/// Records a disk span for each traced message in a shard's log entries.
pub(crate) struct AppendTracer {
    tracer: Tracer,
    shard: ShardId,
    entries: Mutex<VecDeque<TrackedEntry>>,
}

impl AppendTracer {
    pub(crate) fn new(tracer: Tracer, shard: ShardId) -> Self {
        Self { tracer, shard, entries: Mutex::default() }
    }

    /// Records for tracing that the disk write of the log entry at `index` has started.
    pub(super) fn on_appended(&self, index: u64) {
        let mut entries = self.entries.lock();
        // This append may overwrite log entries of a previous leader. Stop tracking those entries.
        while entries.back().is_some_and(|entry| entry.index >= index) {
            entries.pop_back();
        }
        if entries.len() == MAX_TRACKED_ENTRIES {
            entries.pop_front();
        }
        let appended_at = Instant::now();
        entries.push_back(TrackedEntry {
            index,
            appended_at,
            durable_at: None,
            messages: Vec::new(),
        });
    }

    /// Records that all entries up to `index` are durable.
    pub(super) fn on_durable(&self, index: u64) {
        let now = Instant::now();
        let mut entries = self.entries.lock();
        let synced = entries.iter_mut().rev().skip_while(|entry| entry.index > index);
        for entry in synced.take_while(|entry| entry.durable_at.is_none()) {
            entry.durable_at = Some(now);
            self.emit_spans(entry);
        }
    }

    /// Records that the log entry at `index` was applied. Starts a trace span for each message in
    /// the entry that is selected for tracing.
    pub(super) fn on_applied(&self, index: u64, commands: &[Command]) {
        let mut entries = self.entries.lock();
        while entries.front().is_some_and(|entry| entry.index < index && entry.durable_at.is_some())
        {
            entries.pop_front();
        }
        let Some(entry) = entries.iter_mut().find(|entry| entry.index == index) else { return };
        let messages = commands.iter().filter_map(|command| {
            let trace = self.tracer.start_span(command.enqueue()?.fingerprint)?;
            Some(trace.with_attribute("shard", AttributeValue::Number(self.shard.0.into())))
        });
        entry.messages.extend(messages);
        self.emit_spans(entry);
    }

    /// Records a trace span for each traced message in a log entry. The span measures how long the
    /// entry took to reach the disk. Does nothing until the entry is both applied and on disk.
    fn emit_spans(&self, entry: &mut TrackedEntry) {
        let Some(durable_at) = entry.durable_at else { return };
        for trace in entry.messages.drain(..) {
            trace.record(TraceStage::Disk, durable_at - entry.appended_at, durable_at.elapsed());
        }
    }
}
