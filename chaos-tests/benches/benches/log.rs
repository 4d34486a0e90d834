//! Benchmarks durable log appends per second by batch size, and the raw fsync rate of the same
//! disk.
//!
//! Run with `cargo bench --bench log`. Set `HELIOGRAPH_BENCH_DIR` to a directory on the disk to
//! measure.

use std::{
    fs::File,
    hint::black_box,
    os::unix::fs::FileExt,
    sync::{Arc, mpsc},
};

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use heliograph_storage::{
    WriteCallback, GroupId, LogEntry, LogStore, MemoryLogDisk, MemoryLog, LogPosition, SegmentLog,
    SegmentLogConfig,
};
use tempfile::TempDir;

/// Size of each log entry. The design's performance figures assume 1 KiB entries.
const ENTRY_BYTES: usize = 1024;
/// Number of shards in a default cluster. Each shard appends one batch per round.
const GROUPS: u32 = 16;
/// Number of entries that the benchmark appends to a Raft group between two purges of old log
/// entries. Purging limits the number of log files in a long run.
const RETAINED_ENTRIES: u64 = 100_000;

fn bench_dir() -> TempDir {
    let base = std::env::var_os("HELIOGRAPH_BENCH_DIR").unwrap_or_else(|| "target".into());
    std::fs::create_dir_all(&base).expect("failed to create the benchmark directory");
    TempDir::new_in(base).expect("failed to create the benchmark directory")
}

fn append(log: &dyn LogStore, group: GroupId, batch_size: u64, payload: &Bytes, callback: WriteCallback) {
    let last = log.group(group).last.map_or(0, |last| last.index);
    let entries = (last + 1..=last + batch_size)
        .map(|index| LogEntry { position: LogPosition { term: 1, index }, payload: payload.clone() });
    log.append(group, entries.collect(), callback);
    if last > RETAINED_ENTRIES && last % RETAINED_ENTRIES < batch_size {
        let upto = LogPosition { term: 1, index: last - RETAINED_ENTRIES / 2 };
        log.purge(group, upto, Box::new(|result| result.expect("failed to purge the log")));
    }
}

/// Appends one batch to each of `groups` Raft groups and waits until all batches are durable.
fn append_round(log: &dyn LogStore, groups: u32, batch_size: u64, payload: &Bytes) {
    let (sender, results) = mpsc::channel();
    for group in 0..groups {
        let sender = sender.clone();
        let callback = Box::new(move |result| sender.send(result).expect("the receiver lives until all appends complete"));
        append(log, GroupId(group), batch_size, payload, callback);
    }
    for _ in 0..groups {
        results.recv().expect("the log calls every append callback").expect("failed to append to the log");
    }
}

fn segment_log(criterion: &mut Criterion) {
    let payload = Bytes::from(vec![7; ENTRY_BYTES]);
    for groups in [1, GROUPS] {
        let mut group = criterion.benchmark_group(format!("segment_log_{groups}_groups"));
        for batch_size in [1u64, 16, 128, 1024] {
            let dir = bench_dir();
            let config = SegmentLogConfig::new(dir.path(), 1);
            let (log, _) = SegmentLog::open(config).expect("failed to open the log");
            group.throughput(Throughput::Elements(batch_size * u64::from(groups)));
            group.bench_function(BenchmarkId::from_parameter(batch_size), |bencher| {
                bencher.iter(|| append_round(&log, groups, batch_size, &payload));
            });
        }
    }
}

/// Benchmarks appends to the in-memory log, which shows the caller's overhead without disk I/O.
fn memory_log(criterion: &mut Criterion) {
    let payload = Bytes::from(vec![7; ENTRY_BYTES]);
    let log = Arc::new(MemoryLog::new(MemoryLogDisk::new(), Box::new(|| ())));
    let mut group = criterion.benchmark_group("memory_log");
    group.throughput(Throughput::Elements(16));
    group.bench_function("16", |bencher| {
        bencher.iter(|| {
            append(&*log, GroupId(0), 16, &payload, Box::new(|result| drop(black_box(result))));
            log.sync()
        });
    });
}

/// Benchmarks one page write and `fdatasync` on a preallocated file, the lower bound for a durable
/// append.
fn fdatasync(criterion: &mut Criterion) {
    let dir = bench_dir();
    let file = File::create(dir.path().join("plain")).expect("failed to create the benchmark file");
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, 1 << 30).expect("failed to preallocate the benchmark file");
    file.sync_all().expect("failed to sync the benchmark file");
    let (page, mut offset) = (vec![7; 4096], 0);
    criterion.bench_function("plain_write_and_fdatasync", |bencher| {
        bencher.iter(|| {
            file.write_all_at(&page, offset).expect("failed to write the benchmark file");
            file.sync_data().expect("failed to sync the benchmark file");
            offset = (offset + 4096) % (1 << 30);
        });
    });
}

criterion_group!(benches, fdatasync, segment_log, memory_log);
criterion_main!(benches);
