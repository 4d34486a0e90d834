//! Benchmarks the cost of encryption at rest, by writing the same log and snapshots with and
//! without storage keys.
//!
//! Run with `cargo bench --bench seal`. Set `HELIOGRAPH_BENCH_DIR` to a directory on the disk to
//! measure.

use std::sync::{Arc, mpsc};

use bytes::Bytes;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use heliograph_storage::{
    GroupId, GroupState, Keyring, LogEntry, LogStore, MemoryKeyDisk,
    MemoryStateDisk, MemoryStore, LogPosition, RowsWrite, SegmentLog, SegmentLogConfig, SnapshotStore,
};
use tempfile::TempDir;

/// Size of each log entry and row value. The design's performance figures assume 1 KiB.
const VALUE_BYTES: usize = 1024;
/// Number of shards in a default cluster. Each shard appends one batch per round.
const GROUPS: u32 = 16;
/// Number of entries that the benchmark appends to a Raft group between two purges of old log
/// entries. Purging limits the number of log files in a long run.
const RETAINED_ENTRIES: u64 = 20_000;
/// Number of rows in the snapshot, 64 MiB in total.
const ROWS: u32 = 64 * 1024;

fn bench_dir() -> TempDir {
    let base = std::env::var_os("HELIOGRAPH_BENCH_DIR").unwrap_or_else(|| "target".into());
    std::fs::create_dir_all(&base).expect("failed to create the benchmark directory");
    TempDir::new_in(base).expect("failed to create the benchmark directory")
}

fn keyrings() -> [(&'static str, Keyring); 2] {
    let entropy = Box::new(|bytes: &mut [u8]| bytes.fill(7));
    let encrypting = Keyring::open_memory(&MemoryKeyDisk::new(), entropy, 0);
    [("unsealed", Keyring::unencrypted()), ("sealed", encrypting.expect("the in-memory key disk cannot fail"))]
}

/// Appends one batch to each Raft group and waits until all batches are durable.
fn append_round(log: &SegmentLog, batch_size: u64, payload: &Bytes) {
    let (sender, results) = mpsc::channel();
    for group in (0..GROUPS).map(GroupId) {
        let sender = sender.clone();
        let last = log.group(group).last.map_or(0, |last| last.index);
        let entry =
            |index| LogEntry { position: LogPosition { term: 1, index }, payload: payload.clone() };
        let entries = (last + 1..=last + batch_size).map(entry).collect();
        let callback = Box::new(move |result| sender.send(result).expect("the receiver lives until all appends complete"));
        log.append(group, entries, callback);
        if last > RETAINED_ENTRIES && last % RETAINED_ENTRIES < batch_size {
            let upto = LogPosition { term: 1, index: last - RETAINED_ENTRIES / 2 };
            log.purge(group, upto, Box::new(|result| result.expect("failed to purge the log")));
        }
    }
    for _ in 0..GROUPS {
        results.recv().expect("the log calls every append callback").expect("failed to append to the log");
    }
}

fn log(criterion: &mut Criterion) {
    let payload = Bytes::from(vec![7; VALUE_BYTES]);
    for batch_size in [1u64, 16, 128] {
        let mut group = criterion.benchmark_group(format!("log_of_{batch_size}"));
        group.throughput(Throughput::Elements(batch_size * u64::from(GROUPS)));
        for (name, keys) in keyrings() {
            let dir = bench_dir();
            let config = SegmentLogConfig { keys, ..SegmentLogConfig::new(dir.path(), 1) };
            let (log, _) = SegmentLog::open(config).expect("failed to open the log");
            group.bench_function(BenchmarkId::from_parameter(name), |bencher| {
                bencher.iter(|| append_round(&log, batch_size, &payload));
            });
        }
    }
}

fn snapshot(criterion: &mut Criterion) {
    let store = MemoryStore::open(&MemoryStateDisk::new());
    let state = GroupState::open(Arc::new(store), GroupId(1)).expect("failed to open the empty state store");
    let mut writer = state.write();
    for row in 0..ROWS {
        writer.put(&Bytes::from(row.to_be_bytes().to_vec()), vec![7; VALUE_BYTES].into());
    }
    drop(writer);
    let mut group = criterion.benchmark_group("snapshot");
    group.throughput(Throughput::Bytes(u64::from(ROWS) * VALUE_BYTES as u64)).sample_size(10);
    for (name, keys) in keyrings() {
        let dir = bench_dir();
        let snapshots = SnapshotStore::open_encrypted(dir.path(), keys).expect("failed to open the snapshot store");
        group.bench_function(BenchmarkId::from_parameter(name), |bencher| {
            bencher.iter(|| {
                let frozen = state.write().freeze().expect("no other checkpoint is in progress");
                snapshots.write(&state, frozen).expect("failed to write the snapshot")
            });
        });
    }
}

criterion_group!(benches, log, snapshot);
criterion_main!(benches);
