//! A log store with slow reads, as on a busy disk.

use std::{ops::Range, pin::Pin, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_storage::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, MemoryLog, ScrubStep,
    StoreHealth, WriteCallback,
};

/// Wraps a log and delays each read by `read_delay` of simulated time.
pub(crate) struct SlowLog {
    pub(crate) log: Arc<MemoryLog>,
    pub(crate) read_delay: Duration,
}

impl LogStore for SlowLog {
    fn groups(&self) -> Vec<GroupId> {
        self.log.groups()
    }

    fn group(&self, group: GroupId) -> GroupLogState {
        self.log.group(group)
    }

    fn bytes_after(&self, group: GroupId, index: u64) -> u64 {
        self.log.bytes_after(group, index)
    }

    fn index_before_tail(&self, group: GroupId, bytes: u64) -> u64 {
        self.log.index_before_tail(group, bytes)
    }

    fn append(&self, group: GroupId, entries: Vec<LogEntry>, done: WriteCallback) {
        self.log.append(group, entries, done);
    }

    fn save_vote(&self, group: GroupId, vote: Bytes, done: WriteCallback) {
        self.log.save_vote(group, vote, done);
    }

    fn truncate_after(&self, group: GroupId, index: Option<u64>, done: WriteCallback) {
        self.log.truncate_after(group, index, done);
    }

    fn purge(&self, group: GroupId, up_to: LogPosition, done: WriteCallback) {
        self.log.purge(group, up_to, done);
    }

    fn drop_group(&self, group: GroupId, done: WriteCallback) {
        self.log.drop_group(group, done);
    }

    fn read(
        &self,
        group: GroupId,
        range: Range<u64>,
        max_bytes: usize,
    ) -> Pin<Box<dyn Future<Output = Result<Vec<LogEntry>, Error>> + Send>> {
        let entries = self.log.read(group, range, max_bytes);
        let read_delay = self.read_delay;
        Box::pin(async move {
            tokio::time::sleep(read_delay).await;
            entries.await
        })
    }

    fn corruption(&self, group: GroupId) -> Option<Error> {
        self.log.corruption(group)
    }

    fn scrub(&self, max_bytes: usize) -> Result<ScrubStep, Error> {
        self.log.scrub(max_bytes)
    }

    fn health(&self) -> StoreHealth {
        self.log.health()
    }

    fn close(&self) {
        self.log.close();
    }
}
