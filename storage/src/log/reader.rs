//! The reader thread, which loads uncached log entries so that async tasks never block on disk I/O.

use std::{
    sync::{Arc, mpsc},
    thread::JoinHandle,
};

use futures_channel::oneshot;

use super::{
    compaction::read_span,
    shared::{ReadPlan, Shared},
    writer::FailOnPanic,
};
use crate::{Error, GroupId, LogEntry, metrics};

/// Maximum number of queued reads, enough for a few per group and peer. Further calls block.
const MAX_QUEUED_READS: usize = 1024;

/// Result of reading log entries.
pub(super) type ReadResult = Result<Vec<LogEntry>, Error>;

/// A request to read log entries from disk.
pub(super) struct ReadRequest {
    group: GroupId,
    plan: ReadPlan,
    result_tx: oneshot::Sender<ReadResult>,
}

/// Handle to the log's reader thread.
pub(super) struct Reader {
    requests: mpsc::SyncSender<ReadRequest>,
    thread: JoinHandle<()>,
}

impl Reader {
    /// Spawns the reader thread.
    pub(super) fn spawn(shared: Arc<Shared>) -> std::io::Result<Reader> {
        let (requests, queue) = mpsc::sync_channel::<ReadRequest>(MAX_QUEUED_READS);
        let thread = std::thread::Builder::new().name("log-reader".into()).spawn(move || {
            let _guard = FailOnPanic(Arc::clone(&shared));
            for request in queue {
                let result = execute_read(&shared, request.group, request.plan);
                // The caller may have stopped waiting, which is not an error.
                let _ = request.result_tx.send(result);
            }
        })?;
        Ok(Reader { requests, thread })
    }

    /// Queues a read and returns a receiver for its result.
    pub(super) fn read(&self, group: GroupId, plan: ReadPlan) -> oneshot::Receiver<ReadResult> {
        let (result_tx, receiver) = oneshot::channel();
        // If the thread has exited, the sender is dropped and the receiver returns an error.
        let _ = self.requests.send(ReadRequest { group, plan, result_tx });
        receiver
    }

    /// Stops the reader thread after it finishes the queued reads.
    pub(super) fn stop(self) {
        drop(self.requests);
        // A panic of the thread has already been logged.
        drop(self.thread.join());
    }
}

fn execute_read(shared: &Shared, group: GroupId, plan: ReadPlan) -> ReadResult {
    metrics::log_file_read();
    let mut entries = Vec::new();
    for span in &plan.spans {
        match read_span(&shared.config.dir, group, span, &plan.keys)? {
            Ok(span_entries) => entries.extend(span_entries),
            Err(corruption) => {
                let mut inner = shared.inner.lock();
                let first = span.entries.first();
                let is_current = first.is_some_and(|(index, location)| {
                    inner.written.get(&group).and_then(|written| written.location(*index))
                        == Some(*location)
                });
                // Mark the Raft group as corrupt only if the unreadable entries are still part of
                // its log. The entries may have been removed while this read was in progress.
                if is_current {
                    inner.mark_group_corrupt(group, span.segment, &corruption);
                    shared.work_available.notify_one();
                }
                return Err(corruption.into());
            }
        }
    }
    entries.extend(plan.cached);
    Ok(entries)
}
