//! The thread that reads older entries from the files, so that no async thread waits for a disk.

use std::{
    sync::{Arc, mpsc},
    thread::JoinHandle,
};

use futures_channel::oneshot;

use super::{
    compaction::read_span,
    shared::{ReadPlan, Shared},
};
use crate::{Error, GroupId, LogEntry, metrics};

/// Reads that may wait: some for each group and peer. A call past it blocks.
const MAX_QUEUED_READS: usize = 1024;

/// What a read answers.
pub(super) type ReadResult = Result<Vec<LogEntry>, Error>;

/// A read that needs the files.
pub(super) struct ReadRequest {
    group: GroupId,
    plan: ReadPlan,
    result_tx: oneshot::Sender<ReadResult>,
}

/// The way to the reader's thread.
pub(super) struct Reader {
    requests: mpsc::SyncSender<ReadRequest>,
    thread: JoinHandle<()>,
}

impl Reader {
    /// Starts the thread.
    pub(super) fn spawn(shared: Arc<Shared>) -> std::io::Result<Reader> {
        let (requests, queue) = mpsc::sync_channel::<ReadRequest>(MAX_QUEUED_READS);
        let thread = std::thread::Builder::new().name("log-reader".into()).spawn(move || {
            for request in queue {
                let result = execute_read(&shared, request.group, request.plan);
                // A caller that no longer waits is no error.
                let _ = request.result_tx.send(result);
            }
        })?;
        Ok(Reader { requests, thread })
    }

    /// Queues a read.
    pub(super) fn read(&self, group: GroupId, plan: ReadPlan) -> oneshot::Receiver<ReadResult> {
        let (result_tx, receiver) = oneshot::channel();
        // Without a thread the sender is dropped, and the receiver answers that.
        let _ = self.requests.send(ReadRequest { group, plan, result_tx });
        receiver
    }

    /// Ends the thread after what is queued.
    pub(super) fn stop(self) {
        drop(self.requests);
        if self.thread.join().is_err() {
            tracing::error!("the log's reader panicked");
        }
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
                // What was truncated or dropped meanwhile costs nobody anything.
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
