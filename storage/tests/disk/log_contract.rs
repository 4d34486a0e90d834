//! Contract tests for `LogStore`, run against the segment log and the in-memory fake.

use std::{
    fs,
    sync::{Arc, Mutex, mpsc},
};

use crate::support::{self, block_on, callback_channel, entry, read_all};
use bytes::Bytes;
use heliograph_storage::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, MemoryLog, MemoryLogDisk,
    SegmentLog, SegmentLogConfig, StoreHealth,
};
use tempfile::TempDir;

const A: GroupId = GroupId(1);
const B: GroupId = GroupId(2);

/// An implementation under test, which can be closed and opened again.
trait Fixture {
    fn log(&self) -> &dyn LogStore;
    /// Syncs pending writes, for logs that do not sync on their own.
    fn flush(&self);
    fn reopen(self: Box<Self>) -> Box<dyn Fixture>;
}

struct OnDisk {
    log: SegmentLog,
    dir: TempDir,
}

fn open(dir: &TempDir) -> SegmentLog {
    let mut config = SegmentLogConfig::new(dir.path(), 7);
    // Use small size limits, so that a few writes are enough to start new log segments and to evict
    // cached entries.
    config.segment_bytes = 16 << 10;
    config.max_group_cache_bytes = 1 << 10;
    let (log, report) = SegmentLog::open(config).expect("the log should open");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    log
}

impl Fixture for OnDisk {
    fn log(&self) -> &dyn LogStore {
        &self.log
    }

    fn flush(&self) {}

    fn reopen(self: Box<Self>) -> Box<dyn Fixture> {
        let OnDisk { log, dir } = *self;
        log.close();
        drop(log);
        Box::new(OnDisk { log: open(&dir), dir })
    }
}

struct InMemory {
    log: MemoryLog,
    disk: Arc<MemoryLogDisk>,
}

impl Fixture for InMemory {
    fn log(&self) -> &dyn LogStore {
        &self.log
    }

    fn flush(&self) {
        self.log.sync();
    }

    fn reopen(self: Box<Self>) -> Box<dyn Fixture> {
        self.log.close();
        let log = MemoryLog::new(self.disk.clone(), Box::new(|| ()));
        Box::new(InMemory { log, disk: self.disk })
    }
}

fn for_each_log(test: impl Fn(Box<dyn Fixture>)) {
    let disk = MemoryLogDisk::new();
    test(Box::new(InMemory { log: MemoryLog::new(disk.clone(), Box::new(|| ())), disk }));
    let dir = crate::scratch::dir();
    test(Box::new(OnDisk { log: open(&dir), dir }));
}

/// Runs one write and waits until it is durable.
fn write_durably(
    fixture: &dyn Fixture,
    write: impl FnOnce(&dyn LogStore, heliograph_storage::WriteCallback),
) {
    let (done, result) = callback_channel();
    write(fixture.log(), done);
    fixture.flush();
    result
        .recv_timeout(support::TIMEOUT)
        .expect("the callback should run before the timeout")
        .expect("the write should succeed");
}

fn append(
    fixture: &dyn Fixture,
    group: GroupId,
    term: u64,
    indexes: std::ops::RangeInclusive<u64>,
) {
    let entries = indexes.map(|index| entry(group, term, index, 100)).collect();
    write_durably(fixture, |log, done| log.append(group, entries, done));
}

fn position(term: u64, index: u64) -> Option<LogPosition> {
    Some(LogPosition { term, index })
}

fn indexes(entries: &[LogEntry]) -> Vec<(u64, u64)> {
    entries.iter().map(|entry| (entry.position.term, entry.position.index)).collect()
}

#[test]
fn unknown_group_is_empty() {
    for_each_log(|fixture| {
        assert_eq!(fixture.log().groups(), vec![]);
        assert_eq!(fixture.log().group(A), GroupLogState::default());
        assert_eq!(
            block_on(fixture.log().read(A, 0..10, 100))
                .expect("reading an unknown group should succeed"),
            vec![]
        );
        write_durably(&*fixture, |log, done| log.truncate_after(A, None, done));
        write_durably(&*fixture, |log, done| log.drop_group(A, done));
        write_durably(&*fixture, |log, done| log.append(A, vec![], done));
        assert_eq!(fixture.log().groups(), vec![]);
        let fixture = fixture.reopen();
        assert_eq!(fixture.log().groups(), vec![]);
    });
}

#[test]
fn entries_and_votes_survive_reopen() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 0..=4);
        append(&*fixture, B, 3, 1..=2);
        write_durably(&*fixture, |log, done| log.save_vote(A, Bytes::from_static(b"me"), done));
        append(&*fixture, A, 2, 5..=5);
        let fixture = fixture.reopen();
        assert_eq!(fixture.log().groups(), vec![A, B]);
        let expected = GroupLogState {
            vote: Some(Bytes::from_static(b"me")),
            purged: None,
            last: position(2, 5),
        };
        assert_eq!(fixture.log().group(A), expected);
        assert_eq!(fixture.log().group(B).last, position(3, 2));
        let expected: Vec<LogEntry> =
            (0..=5).map(|index| entry(A, if index == 5 { 2 } else { 1 }, index, 100)).collect();
        assert_eq!(read_all(fixture.log(), A, 0, 6), expected);
    });
}

#[test]
fn writes_are_visible_before_durable() {
    for_each_log(|fixture| {
        let (done, result) = callback_channel();
        fixture.log().append(A, vec![entry(A, 1, 1, 10)], done);
        assert_eq!(fixture.log().group(A).last, position(1, 1));
        let read =
            block_on(fixture.log().read(A, 1..2, 100)).expect("cached entries should be readable");
        assert_eq!(indexes(&read), vec![(1, 1)]);
        fixture.flush();
        result
            .recv_timeout(support::TIMEOUT)
            .expect("the callback should run before the timeout")
            .expect("the write should succeed");
    });
}

#[test]
fn reads_are_bounded_and_make_progress() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=50);
        let read = |from, to, bytes| {
            block_on(fixture.log().read(A, from..to, bytes)).expect("the read should succeed")
        };
        assert_eq!(indexes(&read(7, 9, 1 << 20)), vec![(1, 7), (1, 8)]);
        assert_eq!(indexes(&read(7, 40, 0)), vec![(1, 7)]);
        assert_eq!(read(1, 51, 250).len(), 2);
        assert_eq!(read(45, 100, 1 << 20).len(), 6);
        assert_eq!(read(51, 100, 1 << 20), vec![]);
        #[expect(
            clippy::reversed_empty_ranges,
            reason = "tests a reversed range that a caller might pass by mistake"
        )]
        let reversed = block_on(fixture.log().read(A, 9..3, 100))
            .expect("a reversed range should read as empty");
        assert_eq!(reversed, vec![]);
        assert_eq!(read_all(fixture.log(), A, 1, 51).len(), 50);
    });
}

#[test]
fn truncated_entries_are_removed_and_can_be_rewritten() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=10);
        write_durably(&*fixture, |log, done| log.truncate_after(A, Some(4), done));
        assert_eq!(fixture.log().group(A).last, position(1, 4));
        append(&*fixture, A, 2, 5..=6);
        write_durably(&*fixture, |log, done| log.truncate_after(A, Some(20), done));
        let expected = vec![(1, 3), (1, 4), (2, 5), (2, 6)];
        assert_eq!(indexes(&read_all(fixture.log(), A, 3, 20)), expected);
        let fixture = fixture.reopen();
        assert_eq!(fixture.log().group(A).last, position(2, 6));
        assert_eq!(indexes(&read_all(fixture.log(), A, 3, 20)), expected);
        write_durably(&*fixture, |log, done| log.truncate_after(A, None, done));
        assert_eq!(fixture.log().group(A), GroupLogState::default());
        append(&*fixture, A, 5, 0..=0);
        let fixture = fixture.reopen();
        assert_eq!(indexes(&read_all(fixture.log(), A, 0, 20)), vec![(5, 0)]);
    });
}

#[test]
fn reading_purged_entries_fails() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=10);
        write_durably(&*fixture, |log, done| log.purge(A, LogPosition { term: 1, index: 4 }, done));
        write_durably(&*fixture, |log, done| log.purge(A, LogPosition { term: 1, index: 2 }, done));
        let check = |log: &dyn LogStore| {
            assert_eq!(
                log.group(A),
                GroupLogState { vote: None, purged: position(1, 4), last: position(1, 10) }
            );
            let rejected = block_on(log.read(A, 4..8, 1 << 20));
            assert!(matches!(rejected, Err(Error::Purged { purged: 4 })), "{rejected:?}");
            assert_eq!(indexes(&read_all(log, A, 5, 7)), vec![(1, 5), (1, 6)]);
        };
        check(fixture.log());
        let fixture = fixture.reopen();
        check(fixture.log());
        write_durably(&*fixture, |log, done| log.truncate_after(A, Some(1), done));
        assert_eq!(fixture.log().group(A).last, position(1, 4));
    });
}

#[test]
fn purge_can_extend_past_last_entry() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=3);
        write_durably(&*fixture, |log, done| {
            log.purge(A, LogPosition { term: 4, index: 100 }, done)
        });
        write_durably(&*fixture, |log, done| log.purge(B, LogPosition { term: 4, index: 9 }, done));
        assert_eq!(fixture.log().group(A).last, position(4, 100));
        append(&*fixture, A, 4, 101..=102);
        let fixture = fixture.reopen();
        assert_eq!(
            fixture.log().group(A),
            GroupLogState { vote: None, purged: position(4, 100), last: position(4, 102) }
        );
        assert_eq!(
            fixture.log().group(B),
            GroupLogState { vote: None, purged: position(4, 9), last: position(4, 9) }
        );
        assert_eq!(read_all(fixture.log(), A, 101, 200).len(), 2);
    });
}

#[test]
fn dropped_group_restarts_empty() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=30);
        append(&*fixture, B, 1, 1..=3);
        write_durably(&*fixture, |log, done| log.drop_group(A, done));
        assert_eq!(fixture.log().groups(), vec![B]);
        append(&*fixture, A, 9, 1..=2);
        let fixture = fixture.reopen();
        assert_eq!(fixture.log().groups(), vec![A, B]);
        assert_eq!(
            fixture.log().group(A),
            GroupLogState { vote: None, purged: None, last: position(9, 2) }
        );
        assert_eq!(indexes(&read_all(fixture.log(), A, 1, 50)), vec![(9, 1), (9, 2)]);
    });
}

#[test]
fn group_callbacks_run_in_call_order() {
    for_each_log(|fixture| {
        let call_order = Arc::new(Mutex::new(Vec::new()));
        let (sender, finished) = mpsc::channel();
        for index in 1..=200 {
            let (call_order, sender) = (call_order.clone(), sender.clone());
            let done = Box::new(move |result: Result<(), Error>| {
                result.expect("the write should succeed");
                call_order.lock().expect("the lock should not be poisoned").push(index);
                sender.send(()).expect("the receiver should still exist");
            });
            match index % 4 {
                0 => fixture.log().save_vote(A, Bytes::from_static(b"v"), done),
                1 => fixture.log().append(A, vec![], done),
                _ => fixture.log().truncate_after(A, None, done),
            }
        }
        fixture.flush();
        for _ in 1..=200 {
            finished
                .recv_timeout(support::TIMEOUT)
                .expect("the callback should run before the timeout");
        }
        assert_eq!(
            *call_order.lock().expect("the lock should not be poisoned"),
            (1..=200).collect::<Vec<_>>()
        );
    });
}

#[test]
fn closed_log_returns_closed_error() {
    for_each_log(|fixture| {
        let (first, first_result) = callback_channel();
        fixture.log().append(A, vec![entry(A, 1, 1, 10)], first);
        fixture.log().close();
        fixture.log().close();
        first_result
            .recv_timeout(support::TIMEOUT)
            .expect("the callback should run before the timeout")
            .expect("a write queued before close should succeed");
        let (late, late_result) = callback_channel();
        fixture.log().append(A, vec![entry(A, 1, 2, 10)], late);
        assert!(matches!(late_result.recv_timeout(support::TIMEOUT), Ok(Err(Error::Closed))));
        assert!(matches!(block_on(fixture.log().read(A, 1..2, 10)), Err(Error::Closed)));
        assert_eq!(fixture.log().group(A).last, position(1, 1));
        assert!(matches!(fixture.log().health(), StoreHealth::Healthy));
    });
}

#[test]
fn append_with_index_gap_panics() {
    for_each_log(|fixture| {
        append(&*fixture, A, 1, 1..=3);
        let appended = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| {
            fixture.log().append(A, vec![entry(A, 1, 5, 10)], Box::new(|_| ()));
        }));
        assert!(appended.is_err());
        assert_eq!(fixture.log().group(A).last, position(1, 3));
        append(&*fixture, A, 1, 4..=4);
        let fixture = fixture.reopen();
        assert_eq!(fixture.log().group(A).last, position(1, 4));
    });
}

#[test]
fn size_queries_count_only_retained_entries() {
    for_each_log(|fixture| {
        assert_eq!(
            (fixture.log().bytes_after(A, 0), fixture.log().index_before_tail(A, 0)),
            (0, 0)
        );
        append(&*fixture, A, 1, 1..=9);
        append(&*fixture, B, 1, 1..=50);
        let sizes = |log: &dyn LogStore| {
            let after: Vec<_> = (0..12).map(|index| log.bytes_after(A, index)).collect();
            let before =
                [0, 101, 102, 250, 612, 613, 10_000].map(|bytes| log.index_before_tail(A, bytes));
            (after, before)
        };
        let bytes = |count: u64| count * entry(A, 1, 1, 100).payload.len() as u64;
        let before_purge: Vec<_> =
            (0..12u64).map(|index| bytes(9u64.saturating_sub(index))).collect();
        assert_eq!(sizes(fixture.log()), (before_purge, [9, 9, 8, 7, 3, 3, 0]));
        write_durably(&*fixture, |log, done| log.purge(A, LogPosition { term: 1, index: 3 }, done));
        let fixture = fixture.reopen();
        let after_purge: Vec<_> = (0..12u64).map(|index| bytes(9 - index.clamp(3, 9))).collect();
        assert_eq!(sizes(fixture.log()), (after_purge, [9, 9, 8, 7, 0, 0, 0]));
    });
}

#[test]
fn write_to_deleted_or_replaced_segment_fails() {
    for is_replaced in [false, true] {
        let dir = crate::scratch::dir();
        let log = open(&dir);
        let files = fs::read_dir(dir.path()).unwrap().map(|file| file.unwrap().path());
        for path in files.collect::<Vec<_>>() {
            let content = fs::read(&path).unwrap();
            fs::remove_file(&path).unwrap();
            if is_replaced {
                fs::write(&path, content).unwrap();
            }
        }
        let (done, result) = callback_channel();
        log.append(A, vec![entry(A, 1, 1, 100)], done);
        assert!(matches!(result.recv_timeout(support::TIMEOUT), Ok(Err(Error::Io { .. }))));
        assert!(matches!(log.health(), StoreHealth::FailSafe(_)));
    }
}

#[test]
fn long_history_stays_readable() {
    for_each_log(|mut fixture| {
        for round in 0..20u64 {
            append(&*fixture, A, round, round * 40 + 1..=round * 40 + 40);
            append(&*fixture, B, round, round * 2 + 1..=round * 2 + 2);
            if round % 3 == 2 {
                let purged = LogPosition { term: round, index: round * 40 + 10 };
                write_durably(&*fixture, |log, done| log.purge(A, purged, done));
            }
            if round % 5 == 4 {
                fixture = fixture.reopen();
            }
            let first = fixture.log().group(A).purged.map_or(1, |purged| purged.index + 1);
            let last = fixture.log().group(A).last.expect("entries").index;
            let read = read_all(fixture.log(), A, first, u64::MAX);
            assert_eq!(read.len() as u64, last + 1 - first);
            assert!(read.iter().all(
                |actual| *actual == entry(A, actual.position.term, actual.position.index, 100)
            ));
            assert_eq!(read_all(fixture.log(), B, 1, u64::MAX).len() as u64, round * 2 + 2);
        }
    });
}
