//! Measures the state store under a node's workload: bulk writes, checkpoints, startup time, memory
//! and churn.
//!
//! ```text
//! cargo run --release --example state_measure -- fill DIR MIB
//! cargo run --release --example state_measure -- open DIR CACHE_MIB
//! cargo run --release --example state_measure -- checkpoint DIR
//! cargo run --release --example state_measure -- churn DIR ROUNDS
//! cargo run --release --example state_measure -- relay DIR MIB BYTES
//! cargo run --release --example state_measure -- snapshot DIR
//! ```
//!
//! Each command prints one line per measurement. Running `open` in a new process shows a node's
//! startup cost. Rows model messages, with 36-byte keys spread over 10,000 mailboxes and 1 KiB
//! values. The `relay` command uses contents of `BYTES` bytes instead.

use std::{env, fs, path::Path, process::ExitCode, sync::Arc, time::Duration, time::Instant};

use bytes::{BufMut, Bytes, BytesMut};
use heliograph_storage::{
    Error, GroupId, GroupState, RowsRead, RowsWrite, SledConfig, SledStore,
    SnapshotStore, StateStore,
};
use rand_xoshiro::{
    SplitMix64,
    rand_core::{Rng as _, SeedableRng as _},
};

const GROUPS: u32 = 16;
const MAILBOXES: u64 = 10_000;
const VALUE_BYTES: usize = 1024;
/// Number of rows per checkpoint in the `fill` command.
const CHECKPOINT_ROWS: u64 = 10_000;

struct Node {
    store: Arc<SledStore>,
    groups: Vec<GroupState>,
    value: Vec<u8>,
}

impl Node {
    fn open(dir: &Path) -> Result<Self, Error> {
        Self::open_with(dir, SledConfig::default())
    }

    fn open_with(dir: &Path, config: SledConfig) -> Result<Self, Error> {
        let started = now();
        let (store, open_report) = SledStore::open(&dir.join("state"), config)?;
        let store = Arc::new(store);
        let groups = (1..=GROUPS).map(|group| GroupState::open(store.clone(), GroupId(group)));
        let groups = groups.collect::<Result<_, _>>()?;
        println!("open: {open_report:?} in {:?}, {}", started.elapsed(), memory_usage());
        // Use random bytes so that compression cannot affect the results.
        let mut random = SplitMix64::seed_from_u64(1);
        let value = (0..VALUE_BYTES).map(|_| random.next_u64() as u8).collect();
        Ok(Self { store, groups, value })
    }

    fn put(&self, group: usize, number: u64) {
        let mut value = self.value.clone();
        value[..8].copy_from_slice(&number.to_be_bytes());
        self.groups[group].write().put_new(&key(number), value.into());
    }

    fn checkpoint(&self, group: usize, applied: u64) -> Result<Duration, Error> {
        let state = &self.groups[group];
        let mut write = state.write();
        write.set_applied(Bytes::copy_from_slice(&applied.to_be_bytes()));
        let frozen = write.freeze().expect("no other checkpoint is in progress");
        drop(write);
        let started = now();
        state.commit(frozen)?;
        Ok(started.elapsed())
    }
}

/// Builds a key with the same layout as the key of a stored message. The parts are: slot (the hash
/// bucket that selects the shard), mailbox hash, row kind, priority and sequence number.
fn key(number: u64) -> Bytes {
    let mailbox = number % MAILBOXES;
    let hash = scramble(mailbox);
    let mut key = BytesMut::with_capacity(36);
    key.put_u16((hash >> 52) as u16);
    key.put_u64(hash);
    key.put_u64(hash.rotate_left(17));
    key.put_slice(b"m1");
    key.put_u64(number / MAILBOXES);
    key.put_u64(number);
    key.freeze()
}

/// Maps a number to a pseudo-random one.
fn scramble(number: u64) -> u64 {
    SplitMix64::seed_from_u64(number).next_u64()
}

#[allow(clippy::disallowed_methods, reason = "this program measures real elapsed time")]
fn now() -> Instant {
    Instant::now()
}

/// Returns the current and peak resident memory of this process as text.
fn memory_usage() -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap_or_default();
    let field = |name| status.lines().find(|line: &&str| line.starts_with(name)).unwrap_or("?");
    format!("{} {}", field("VmRSS"), field("VmHWM")).replace(['\t', ' '], "")
}

fn disk_usage(node: &Node) -> String {
    format!("{} MiB on disk", node.store.disk_bytes() >> 20)
}

fn fill(dir: &Path, mib: u64) -> Result<(), Error> {
    let node = Node::open(dir)?;
    let rows = mib * 1024 * 1024 / VALUE_BYTES as u64;
    let started = now();
    for first in (0..rows).step_by(CHECKPOINT_ROWS as usize) {
        let group = (first / CHECKPOINT_ROWS) as usize % GROUPS as usize;
        (first..rows.min(first + CHECKPOINT_ROWS)).for_each(|number| node.put(group, number));
        node.checkpoint(group, first)?;
    }
    let elapsed = started.elapsed();
    println!("fill: {rows} rows in {elapsed:?}, {}, {}", disk_usage(&node), memory_usage());
    Ok(())
}

fn open(dir: &Path, cache_mib: u64) -> Result<(), Error> {
    let node =
        Node::open_with(dir, SledConfig { cache_bytes: cache_mib << 20, ..SledConfig::default() })?;
    println!("open: {}", disk_usage(&node));
    let started = now();
    let mut found = 0;
    let mut random = SplitMix64::seed_from_u64(7);
    for _ in 0..20_000 {
        let number = random.next_u64() % 1_000_000;
        let group = (number / CHECKPOINT_ROWS) as usize % GROUPS as usize;
        found += usize::from(node.groups[group].read().get(&key(number))?.is_some());
    }
    let elapsed = started.elapsed() / 20_000;
    println!("read: {elapsed:?} per random row, {found} of 20000 found, {}", memory_usage());
    Ok(())
}

fn checkpoint(dir: &Path) -> Result<(), Error> {
    let node = Node::open(dir)?;
    let mut number = 1 << 40;
    for rows in [10, 1_000, 10_000, 100_000] {
        (0..rows).for_each(|_| {
            node.put(0, number);
            number += 1;
        });
        println!("checkpoint: memtable {} KiB", node.groups[0].memtable_bytes() >> 10);
        let done = std::sync::atomic::AtomicBool::new(false);
        std::thread::scope(|scope| {
            let reader = scope.spawn(|| max_read_latency(&node, &done));
            let elapsed = node.checkpoint(0, number);
            done.store(true, std::sync::atomic::Ordering::Relaxed);
            let max_latency = reader.join().expect("the reader thread does not panic");
            println!("checkpoint: {rows} rows in {elapsed:?}, longest read {max_latency:?}, {}", memory_usage());
        });
    }
    Ok(())
}

/// Reads from a second Raft group until `done` is set, and returns the highest read latency.
fn max_read_latency(node: &Node, done: &std::sync::atomic::AtomicBool) -> Duration {
    let mut max_latency = Duration::ZERO;
    let mut random = SplitMix64::seed_from_u64(3);
    while !done.load(std::sync::atomic::Ordering::Relaxed) {
        let started = now();
        let _ = node.groups[1].read().get(&key(random.next_u64() % 1_000_000));
        max_latency = max_latency.max(started.elapsed());
    }
    max_latency
}

/// Writes new rows and deletes older ones in each round, so that the live data size stays constant.
fn churn(dir: &Path, rounds: u64) -> Result<(), Error> {
    let node = Node::open(dir)?;
    let rows = 10_000;
    let first = 1 << 41;
    for round in 0..rounds {
        let group = round as usize % GROUPS as usize;
        for number in 0..rows {
            node.put(group, first + round * rows + number);
            if round >= u64::from(GROUPS) {
                let old = first + (round - u64::from(GROUPS)) * rows + number;
                node.groups[group].write().delete(&key(old));
            }
        }
        let elapsed = node.checkpoint(group, round)?;
        if round % 16 == 15 {
            println!("churn: round {round} took {elapsed:?}, {}, {}", disk_usage(&node), memory_usage());
        }
    }
    Ok(())
}

/// Writes the relay's rows for messages to 1,000 mailboxes in round-robin order, without reading or
/// deleting any.
///
/// Each Raft group is checkpointed whenever its memtable is full.
fn relay(dir: &Path, mib: u64, content_bytes: usize) -> Result<(), Error> {
    let node = Node::open(dir)?;
    let content = &node.value[..content_bytes.clamp(8, VALUE_BYTES)];
    let messages = (mib << 20) / content.len() as u64;
    let started = now();
    let mut checkpoints = [0; GROUPS as usize];
    let mut parts = [0; GROUPS as usize];
    for number in 0..messages {
        let mailbox = number % 1_000;
        let hash = scramble(mailbox);
        let group = (hash >> 52) as usize % GROUPS as usize;
        let random = scramble(number);
        let row = |kind: &[u8], rest: &[u8]| {
            let slot = ((hash >> 52) as u16).to_be_bytes();
            Bytes::from([&slot[..], kind, &hash.to_be_bytes(), &random_bytes(hash), rest].concat())
        };
        {
            let mut write = node.groups[group].write();
            let mut value = content.to_vec();
            value[..8].copy_from_slice(&number.to_be_bytes());
            value.extend_from_slice(&[7; 110]);
            let position = [&[0xfe][..], &(number / 1_000).to_be_bytes()].concat();
            write.put_new(&row(&[4], &position), value.into());
            write.put(&row(&[3], &[]), Bytes::from(vec![number as u8; 40]));
            let due = [&[0xff, 0xff, 1][..], &number.to_be_bytes(), &random_bytes(random), &position];
            write.put_new(&due.concat(), Bytes::from_static(&[1]));
        }
        parts[group] += 1;
        if node.groups[group].memtable_bytes() > 8 << 20 {
            let mut write = node.groups[group].write();
            let (first, last) = (checkpoints[group] / 1_024, parts[group] / 1_024);
            for part in first..=last {
                let entries = if part == last { parts[group] % 1_024 } else { 1_024 };
                let key = [&[0xff, 0xff, 2][..], &(part as u64).to_be_bytes()].concat();
                write.put(&key, vec![part as u8; 53 * entries as usize].into());
            }
            drop(write);
            checkpoints[group] = parts[group];
            node.checkpoint(group, number)?;
        }
    }
    let elapsed = started.elapsed();
    println!("relay: {messages} messages in {elapsed:?}, {}, {}", disk_usage(&node), memory_usage());
    Ok(())
}

fn random_bytes(seed: u64) -> [u8; 8] {
    scramble(seed).to_be_bytes()
}

fn snapshot(dir: &Path) -> Result<(), Error> {
    let node = Node::open(dir)?;
    let snapshots = SnapshotStore::open(&dir.join("snapshots"))?;
    for (number, state) in node.groups.iter().enumerate().take(2) {
        let frozen = state.write().freeze().expect("no other checkpoint is in progress");
        let started = now();
        let info = snapshots.write(state, frozen)?;
        println!("snapshot: {} MiB in {:?}, {}", info.bytes >> 20, started.elapsed(), memory_usage());
        let started = now();
        snapshots.install(state, &info)?;
        println!(
            "install: group {number} in {:?}, {}, {}",
            started.elapsed(),
            disk_usage(&node),
            memory_usage()
        );
    }
    Ok(())
}

fn main() -> ExitCode {
    let arguments: Vec<String> = env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let number = |text: &str| text.parse().unwrap_or(0);
    let result = match arguments[..] {
        ["fill", dir, mib] => fill(Path::new(dir), number(mib)),
        ["open", dir, cache_mib] => open(Path::new(dir), number(cache_mib)),
        ["checkpoint", dir] => checkpoint(Path::new(dir)),
        ["relay", dir, mib, bytes] => relay(Path::new(dir), number(mib), number(bytes) as usize),
        ["churn", dir, rounds] => churn(Path::new(dir), number(rounds)),
        ["snapshot", dir] => snapshot(Path::new(dir)),
        _ => {
            eprintln!(
                "usage: state_measure fill DIR MIB | open DIR CACHE_MIB | checkpoint DIR | \
                 churn DIR ROUNDS | relay DIR MIB BYTES | snapshot DIR"
            );
            return ExitCode::FAILURE;
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("{error}");
            ExitCode::FAILURE
        }
    }
}
