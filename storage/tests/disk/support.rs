//! Shared helpers for the log integration tests.

use std::{
    future::Future,
    pin::pin,
    sync::{Arc, mpsc},
    task::{Context, Poll, Wake, Waker},
    thread::Thread,
    time::Duration,
};

use bytes::Bytes;
use heliograph_storage::{Error, GroupId, LogEntry, LogPosition, LogStore, WriteCallback};

/// Test timeout, far longer than any step should take.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

struct Unpark(Thread);

impl Wake for Unpark {
    fn wake(self: Arc<Self>) {
        self.0.unpark();
    }
}

/// Waits for a future on this thread.
pub(crate) fn block_on<F: Future>(future: F) -> F::Output {
    let waker = Waker::from(Arc::new(Unpark(std::thread::current())));
    let mut future = pin!(future);
    loop {
        match future.as_mut().poll(&mut Context::from_waker(&waker)) {
            Poll::Ready(output) => return output,
            Poll::Pending => std::thread::park_timeout(TIMEOUT),
        }
    }
}

/// Returns a write callback and a receiver for its result.
pub(crate) fn callback_channel() -> (WriteCallback, mpsc::Receiver<Result<(), Error>>) {
    let (sender, receiver) = mpsc::channel();
    let done = Box::new(move |result| {
        // The test may have stopped waiting, which is not an error.
        let _ = sender.send(result);
    });
    (done, receiver)
}

/// Creates an entry whose payload repeats its group, term and index until it is at least `bytes`
/// long.
pub(crate) fn entry(group: GroupId, term: u64, index: u64, bytes: usize) -> LogEntry {
    let mut payload = format!("{}/{term}/{index};", group.0).into_bytes();
    let fill = payload.clone();
    while payload.len() < bytes {
        payload.extend_from_slice(&fill);
    }
    LogEntry { position: LogPosition { term, index }, payload: Bytes::from(payload) }
}

/// Reads all of the Raft group's log entries with `from <= index < to`. Repeats the read call as
/// often as needed.
pub(crate) fn read_all(log: &dyn LogStore, group: GroupId, from: u64, to: u64) -> Vec<LogEntry> {
    let mut entries: Vec<LogEntry> = Vec::new();
    loop {
        let next = entries.last().map_or(from, |last| last.position.index + 1);
        let read =
            block_on(log.read(group, next..to, 256 << 10)).expect("the range should be readable");
        if read.is_empty() {
            return entries;
        }
        entries.extend(read);
    }
}
