//! Tests of log I/O failures. A failed write or sync is permanent and is never reported as success.

use std::{
    sync::{Arc, mpsc},
    task::{Context, Wake, Waker},
    time::Duration,
};

use bytes::Bytes;

use super::{
    sim_disk::SimDisk,
    support::{
        TIMEOUT, block_on, callback_channel, config, entry, open, read_group, write_and_wait,
    },
};
use crate::{
    Error, GroupId, LogPosition, LogStore, StoreHealth,
    log::{SegmentLog, recovery::open::open as open_files},
};

const A: GroupId = GroupId(1);

fn append(log: &SegmentLog, index: u64) -> Result<(), Error> {
    write_and_wait(log, |log, done| log.append(A, vec![entry(A, 1, index, 100)], done))
}

fn open_intact(disk: &SimDisk) -> SegmentLog {
    let (log, report) = open(disk).expect("no disk fault is injected");
    assert!(report.corruptions.is_empty(), "{report:?}");
    log
}

#[test]
fn sync_failure_is_permanent_but_reads_continue() {
    let disk = SimDisk::new(1);
    let log = open_intact(&disk);
    append(&log, 1).expect("the write should succeed");
    assert!(matches!(log.health(), StoreHealth::Healthy));
    disk.fail_next_sync();
    let failed = append(&log, 2);
    assert!(matches!(failed, Err(Error::Io { operation: "fdatasync", .. })), "{failed:?}");
    assert!(matches!(log.health(), StoreHealth::FailSafe(Error::Io { .. })));
    assert!(matches!(append(&log, 3), Err(Error::FailSafe)));
    let vote = write_and_wait(&log, |log, done| log.save_vote(A, Bytes::from_static(b"v"), done));
    assert!(matches!(vote, Err(Error::FailSafe)));
    let read = block_on(log.read(A, 1..9, 1 << 20)).expect("cached entries should be readable");
    assert_eq!(read, vec![entry(A, 1, 1, 100), entry(A, 1, 2, 100)]);
    log.close();
}

#[test]
fn sync_failure_fails_batch_and_queued_writes() {
    let disk = SimDisk::new(2);
    let log = open_intact(&disk);
    disk.block_syncs();
    disk.fail_next_sync();
    let (sender, results) = mpsc::channel();
    for index in 1..=50 {
        let sender = sender.clone();
        let done = Box::new(move |result| {
            sender.send((index, result)).expect("the receiver should still exist")
        });
        log.append(A, vec![entry(A, 1, index, 10)], done);
    }
    disk.unblock_syncs();
    for expected in 1..=50 {
        let (index, result) =
            results.recv_timeout(TIMEOUT).expect("the callback should run before the timeout");
        assert_eq!(index, expected);
        assert!(matches!(result, Err(Error::Io { .. } | Error::FailSafe)), "{result:?}");
    }
}

#[test]
fn tail_left_by_failed_sync_is_rewritten_on_open() {
    let disk = SimDisk::new(3);
    let log = open_intact(&disk);
    append(&log, 1).expect("the write should succeed");
    disk.fail_next_sync();
    append(&log, 2).expect_err("the sync should fail");
    drop(log);
    // Because the sync failed, log entry 2 is only in the page cache, and later syncs of the same
    // file would not write it to disk. Check that opening the log writes the entry again, so that
    // it survives a power loss.
    let log = open_intact(&disk);
    let contents = read_group(&log, A).expect("the read should succeed");
    assert_eq!(contents.entries.len(), 2);
    disk.crash_after(0);
    drop(log);
    disk.power_cut();
    assert_eq!(read_group(&open_intact(&disk), A).expect("readable"), contents);
}

#[test]
fn blocked_caller_is_released_when_log_fails() {
    let disk = SimDisk::new(4);
    let mut log_config = config(std::path::Path::new("/log"));
    log_config.max_queue_writes = 2;
    let (log, _) = SegmentLog::open_with_disk(std::sync::Arc::new(disk.clone()), log_config)
        .expect("opening should succeed");
    disk.block_syncs();
    disk.fail_next_sync();
    let (sender, results) = mpsc::channel();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            for index in 1..=20 {
                let sender = sender.clone();
                let done = Box::new(move |result| {
                    sender.send(result).expect("the receiver should still exist")
                });
                log.append(A, vec![entry(A, 1, index, 10)], done);
                assert!(
                    log.shared.inner.lock().queue.len() <= 2,
                    "the queue should stay within its limit"
                );
            }
        });
        // Check that no write completes while the disk's sync is stalled. One write is in progress,
        // and two more fill the queue.
        assert!(results.recv_timeout(Duration::from_millis(1)).is_err());
        disk.unblock_syncs();
        for _ in 1..=20 {
            let result =
                results.recv_timeout(TIMEOUT).expect("the callback should run before the timeout");
            assert!(matches!(result, Err(Error::Io { .. } | Error::FailSafe)), "{result:?}");
        }
    });
}

#[test]
fn oversized_writes_are_rejected_and_log_stays_usable() {
    let disk = SimDisk::new(5);
    let log = open_intact(&disk);
    let large = entry(A, 1, 1, crate::log::MAX_APPEND_BYTES);
    let rejected = write_and_wait(&log, |log, done| log.append(A, vec![large], done));
    assert!(matches!(rejected, Err(Error::TooLarge { .. })), "{rejected:?}");
    let vote = Bytes::from(vec![0; crate::log::MAX_VOTE_BYTES + 1]);
    let rejected = write_and_wait(&log, |log, done| log.save_vote(A, vote, done));
    assert!(matches!(rejected, Err(Error::TooLarge { .. })), "{rejected:?}");
    append(&log, 1).expect("the write should succeed");
    assert_eq!(read_group(&log, A).expect("readable").entries.len(), 1);
}

#[test]
fn append_larger_than_segment_survives_reopen() {
    let disk = SimDisk::new(6);
    let log = open_intact(&disk);
    append(&log, 1).expect("the write should succeed");
    let large = entry(A, 1, 2, 100 << 10);
    write_and_wait(&log, |log, done| log.append(A, vec![large.clone()], done))
        .expect("the write should succeed");
    append(&log, 3).expect("the write should succeed");
    drop(log);
    let contents = read_group(&open_intact(&disk), A).expect("the read should succeed");
    assert_eq!(contents.entries, vec![entry(A, 1, 1, 100), large, entry(A, 1, 3, 100)]);
}

#[test]
fn compaction_relocates_slow_group_and_deletes_dead_segments() {
    assert_slow_group_pins_few_files(100, 8);
}

#[test]
fn segment_that_is_half_in_use_does_not_pin_all_later_segments() {
    assert_slow_group_pins_few_files(8000, 12);
}

/// Writes and purges about 20 segments after another group's entry of `entry_bytes`.
fn assert_slow_group_pins_few_files(entry_bytes: usize, max_files: usize) {
    let disk = SimDisk::new(7);
    let log = open_intact(&disk);
    let slow_group = GroupId(9);
    write_and_wait(&log, |log, done| {
        log.append(slow_group, vec![entry(slow_group, 1, 1, entry_bytes)], done)
    })
    .expect("the write should succeed");
    write_and_wait(&log, |log, done| log.save_vote(slow_group, Bytes::from_static(b"v"), done))
        .expect("the write should succeed");
    for index in 1..=2000 {
        append(&log, index).expect("the write should succeed");
        if index % 50 == 0 {
            let up_to = LogPosition { term: 1, index };
            write_and_wait(&log, |log, done| log.purge(A, up_to, done))
                .expect("the write should succeed");
        }
    }
    let log = {
        drop(log);
        open_intact(&disk)
    };
    assert!(disk.contents().len() <= max_files, "{} files are left", disk.contents().len());
    let contents = read_group(&log, slow_group).expect("the read should succeed");
    assert_eq!(contents.entries, vec![entry(slow_group, 1, 1, entry_bytes)]);
    assert_eq!(contents.state.vote, Some(Bytes::from_static(b"v")));
    assert_eq!(log.group(A).last, Some(LogPosition { term: 1, index: 2000 }));
}

#[test]
fn second_open_of_locked_directory_fails() {
    let dir = tempfile::TempDir::new().expect("creating a temporary directory should succeed");
    let (log, _) = SegmentLog::open(config(dir.path())).expect("opening should succeed");
    let second = SegmentLog::open(config(dir.path())).map(|_| ());
    assert!(matches!(second, Err(Error::Io { operation: "lock", .. })), "{second:?}");
    drop(log);
    SegmentLog::open(config(dir.path())).expect("the lock should have been released");
}

#[test]
fn callback_can_write_when_queue_is_full() {
    let disk = SimDisk::new(8);
    let mut log_config = config(std::path::Path::new("/log"));
    log_config.max_queue_writes = 1;
    let log = SegmentLog::open_with_disk(std::sync::Arc::new(disk), log_config)
        .expect("opening should succeed")
        .0;
    let log = std::sync::Arc::new(log);
    let (first_done, first_rx) = callback_channel();
    let (second_done, second_rx) = callback_channel();
    let nested_log = log.clone();
    let outer_done = Box::new(move |result: Result<(), Error>| {
        result.expect("the write should succeed");
        nested_log.save_vote(A, Bytes::from_static(b"1"), first_done);
        nested_log.save_vote(A, Bytes::from_static(b"2"), second_done);
    });
    log.save_vote(A, Bytes::from_static(b"0"), outer_done);
    first_rx
        .recv_timeout(TIMEOUT)
        .expect("the callback should run before the timeout")
        .expect("the write should succeed");
    second_rx
        .recv_timeout(TIMEOUT)
        .expect("the callback should run before the timeout")
        .expect("the write should succeed");
}

#[test]
fn busy_log_delays_next_sync_until_it_is_closed() {
    let mut log_config = config(std::path::Path::new("/log"));
    log_config.min_sync_interval = 10 * TIMEOUT;
    let (log, _) = SegmentLog::open_with_disk(Arc::new(SimDisk::new(1)), log_config)
        .expect("opening should succeed");
    let log = Arc::new(log);
    let (batch_done, batch_result) = callback_channel();
    let nested_log = log.clone();
    // A callback runs on the writer thread, so all of its writes form one batch.
    let write_batch = Box::new(move |_: Result<(), Error>| {
        for _ in 0..50 {
            nested_log.save_vote(A, Bytes::from_static(b"1"), Box::new(|_| ()));
        }
        nested_log.save_vote(A, Bytes::from_static(b"2"), batch_done);
    });
    log.save_vote(A, Bytes::from_static(b"0"), write_batch);
    assert!(matches!(batch_result.recv_timeout(TIMEOUT), Ok(Ok(()))));
    let (done, result) = callback_channel();
    log.save_vote(A, Bytes::from_static(b"3"), done);
    assert!(result.recv_timeout(Duration::from_millis(100)).is_err(), "the sync should wait");
    log.close();
    assert!(matches!(result.recv_timeout(TIMEOUT), Ok(Ok(()))));
}

#[test]
fn open_syncs_all_files_before_returning() {
    let disk = SimDisk::new(10);
    let log = open_intact(&disk);
    for index in 1..=300 {
        append(&log, index).expect("the write should succeed");
    }
    let file_count = disk.contents().len();
    drop(log);
    let before = disk.sync_count();
    let mut log_config = config(std::path::Path::new("/log"));
    let load_expectations = Box::new(|| Ok(crate::LogExpectations::default()));
    open_files(&disk, &mut log_config, load_expectations)
        .map(|_| ())
        .expect("opening should succeed");
    assert!(
        disk.sync_count() - before > file_count as u64,
        "every existing file and the new segment should be synced"
    );
}

#[test]
fn probe_of_idle_log_syncs_without_adding_record() {
    let disk = SimDisk::new(1);
    let log = open_intact(&disk);
    disk.block_syncs();
    let (callback, result) = callback_channel();
    log.probe(callback);
    let early = result.recv_timeout(Duration::from_millis(200));
    disk.unblock_syncs();
    assert!(early.is_err(), "the probe completed although the disk was stalled");
    result
        .recv_timeout(TIMEOUT)
        .expect("the probe should complete")
        .expect("the sync should succeed");
    log.close();
    assert_eq!(open_intact(&disk).groups(), []);
}

#[test]
fn panic_in_writer_thread_fails_log() {
    let log = open_intact(&SimDisk::new(1));
    log.append(A, vec![entry(A, 1, 1, 100)], Box::new(|_| panic!("injected panic")));
    // Closing the log waits for its threads.
    log.close();
    assert!(matches!(log.health(), StoreHealth::FailSafe(Error::FailSafe)));
}

/// A waker that panics on the thread that completes a read.
struct PanickingWaker;

impl Wake for PanickingWaker {
    fn wake(self: Arc<Self>) {
        panic!("injected panic");
    }
}

#[test]
fn panic_in_reader_thread_fails_log() {
    let log = open_intact(&SimDisk::new(1));
    // Write enough to evict the first entry from the cache.
    (1..=50).try_for_each(|index| append(&log, index)).expect("the writes should succeed");
    let waker = Waker::from(Arc::new(PanickingWaker));
    // The waker is called only if the read is still pending when it is polled.
    let pending_read = (0..10_000).find_map(|_| {
        let mut read = log.read(A, 1..2, 1 << 20);
        read.as_mut().poll(&mut Context::from_waker(&waker)).is_pending().then_some(read)
    });
    assert!(pending_read.is_some(), "the entry should be read on the reader thread");
    log.close();
    assert!(matches!(log.health(), StoreHealth::FailSafe(Error::FailSafe)));
}
