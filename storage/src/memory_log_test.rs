//! What only the twin does: syncs and crashes by its owner's word.

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;

use super::{MemoryLog, MemoryLogDisk};
use crate::{Error, GroupId, LogEntry, LogPosition, LogStore, StoreHealth};

const GROUP: GroupId = GroupId(3);

fn entry(index: u64) -> LogEntry {
    LogEntry { position: LogPosition { term: 1, index }, payload: Bytes::from(index.to_string()) }
}

fn counting_callback(counter: &Arc<AtomicUsize>) -> crate::WriteCallback {
    let counter = counter.clone();
    Box::new(move |result| {
        result.expect("the write is durable");
        counter.fetch_add(1, Ordering::SeqCst);
    })
}

fn noop_notifier() -> crate::WriteNotifier {
    Box::new(|| ())
}

fn last(log: &MemoryLog) -> Option<u64> {
    log.group(GROUP).last.map(|last| last.index)
}

#[test]
fn callback_runs_only_after_explicit_sync() {
    let (disk, notifications, done) =
        (MemoryLogDisk::new(), Arc::new(AtomicUsize::new(0)), Arc::default());
    let counter = notifications.clone();
    let notify = Box::new(move || {
        counter.fetch_add(1, Ordering::SeqCst);
    });
    let log = MemoryLog::new(disk, notify);
    log.append(GROUP, vec![entry(1)], counting_callback(&done));
    log.append(GROUP, vec![entry(2)], counting_callback(&done));
    assert_eq!((log.pending(), notifications.load(Ordering::SeqCst)), (2, 2));
    assert_eq!((last(&log), done.load(Ordering::SeqCst)), (Some(2), 0));
    assert!(log.sync_next());
    assert_eq!((log.pending(), done.load(Ordering::SeqCst)), (1, 1));
    assert_eq!(log.sync(), 1);
    assert!(!log.sync_next());
    assert_eq!(done.load(Ordering::SeqCst), 2);
}

#[test]
fn crash_drops_unsynced_writes() {
    let (disk, done) = (MemoryLogDisk::new(), Arc::default());
    let log = MemoryLog::new(disk.clone(), noop_notifier());
    log.append(GROUP, vec![entry(1)], counting_callback(&done));
    log.sync();
    log.append(GROUP, vec![entry(2)], counting_callback(&done));
    log.save_vote(GROUP, Bytes::from_static(b"vote"), counting_callback(&done));
    log.crash(0);
    assert_eq!(done.load(Ordering::SeqCst), 1);
    log.append(GROUP, vec![], Box::new(|result| assert!(matches!(result, Err(Error::Closed)))));
    let log = MemoryLog::new(disk, noop_notifier());
    assert_eq!((last(&log), log.group(GROUP).vote), (Some(1), None));
}

#[test]
fn crash_can_retain_prefix_of_unsynced_writes() {
    let expected =
        [(0, None, None), (2, Some(2), None), (3, Some(3), None), (4, Some(3), Some("v"))];
    for (surviving_writes, index, vote) in expected {
        let (disk, done) = (MemoryLogDisk::new(), Arc::default());
        let log = MemoryLog::new(disk.clone(), noop_notifier());
        log.append(GROUP, vec![entry(1), entry(2), entry(3)], counting_callback(&done));
        log.save_vote(GROUP, Bytes::from_static(b"v"), counting_callback(&done));
        log.crash(surviving_writes);
        let log = MemoryLog::new(disk, noop_notifier());
        assert_eq!((last(&log), log.group(GROUP).vote), (index, vote.map(Bytes::from)));
    }
}

#[test]
fn disk_failure_fails_pending_writes_but_not_reads() {
    let log = MemoryLog::new(MemoryLogDisk::new(), noop_notifier());
    log.append(GROUP, vec![entry(1)], Box::new(|r| assert!(matches!(r, Err(Error::Closed)))));
    log.fail(Error::Closed);
    assert!(matches!(log.health(), StoreHealth::FailSafe(_)));
    log.append(GROUP, vec![entry(2)], Box::new(|r| assert!(matches!(r, Err(Error::FailSafe)))));
    assert_eq!(last(&log), Some(1));
}
