//! Tests that checkpoints and snapshots survive repeated `SIGKILL` and power loss in a real
//! process.
//!
//! Everything reported as durable must be present, and the rows must match exactly one applied
//! position.

use std::{
    collections::BTreeMap,
    env, fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::Arc,
};

use bytes::Bytes;
use heliograph_storage::{
    GroupId, GroupState, MemoryStateDisk, MemoryStore, RowsRead, RowsWrite, SledConfig, SledStore,
    SnapshotStore, StateOpenOutcome, StateStore,
};

/// Name of the state store. Like `SNAPSHOTS`, it is used as a directory name and in the lines that
/// the child process prints.
const STATE: &str = "state";
const SNAPSHOTS: &str = "snapshots";

/// Environment variable that holds the child process's data directory.
const DIR_ENV_VAR: &str = "HELIOGRAPH_STATE_KILL_DIR";

const GROUPS: [GroupId; 2] = [GroupId(1), GroupId(2)];
const ROUNDS: u64 = 15;
/// Number of log entries that the test applies between two checkpoints.
const CHECKPOINT_ENTRIES: u64 = 25;
const SNAPSHOT_CHECKPOINTS: u64 = 7;

/// Returns the row change made by log entry `number`.
fn entry(number: u64) -> (Bytes, Option<Bytes>) {
    let key = Bytes::from(format!("key {:03}", number.wrapping_mul(7919) % 251));
    let value = vec![number as u8; (number * 131 % 6000) as usize];
    (key, (!number.is_multiple_of(3)).then(|| value.into()))
}

fn model(applied: u64) -> Vec<(Bytes, Bytes)> {
    let mut rows = BTreeMap::new();
    for (key, value) in (1..=applied).map(entry) {
        match value {
            Some(value) => rows.insert(key, value),
            None => rows.remove(&key),
        };
    }
    rows.into_iter().collect()
}

fn encode(applied: u64) -> Bytes {
    Bytes::copy_from_slice(&applied.to_be_bytes())
}

fn decode(applied: Option<Bytes>) -> u64 {
    applied.map_or(0, |applied| u64::from_be_bytes(applied[..].try_into().unwrap()))
}

fn all_rows(state: &GroupState) -> Vec<(Bytes, Bytes)> {
    state.read().scan(b"", &[0xff], usize::MAX).unwrap()
}

fn open(dir: &Path) -> (Arc<SledStore>, SnapshotStore) {
    let (store, opened) = SledStore::open(&dir.join("state"), SledConfig::default()).unwrap();
    assert_eq!(opened, StateOpenOutcome::Opened);
    (Arc::new(store), SnapshotStore::open(&dir.join("snapshots")).unwrap())
}

#[test]
#[ignore = "runs only as the child process of the kill tests"]
fn child_process() {
    let Some(dir) = env::var_os(DIR_ENV_VAR) else {
        return;
    };
    let (store, snapshots) = open(Path::new(&dir));
    let states = GROUPS.map(|group| GroupState::open(store.clone(), group).unwrap());
    for checkpoint in 0..u64::MAX {
        for state in &states {
            let first = decode(state.applied()) + 1;
            let last = first + CHECKPOINT_ENTRIES - 1;
            for number in first..=last {
                let mut write = state.write();
                match entry(number) {
                    (key, Some(value)) => write.put(&key, value),
                    (key, None) => write.delete(&key),
                }
                write.set_applied(encode(number));
            }
            let frozen = state.write().freeze().unwrap();
            if checkpoint % SNAPSHOT_CHECKPOINTS == 3 {
                snapshots.write(state, frozen).unwrap();
            } else {
                state.commit(frozen).unwrap();
            }
            let mut stdout = std::io::stdout().lock();
            if checkpoint % SNAPSHOT_CHECKPOINTS == 3 {
                writeln!(stdout, "{SNAPSHOTS} {} {last}", state.group().0).unwrap();
            }
            writeln!(stdout, "{STATE} {} {last}", state.group().0).unwrap();
            stdout.flush().unwrap();
        }
    }
}

fn command(dir: &Path) -> Command {
    let mut command = Command::new(env::current_exe().unwrap());
    command
        .args(["--exact", "state_kill::child_process", "--ignored", "--nocapture"])
        .env(DIR_ENV_VAR, dir);
    command
}

/// Runs the child process, and kills it after it has reported `reports` durable writes to the store
/// `store_name`. Returns the last log position that the child reported for each group.
fn run_and_kill(mut command: Command, store_name: &str, reports: usize) -> BTreeMap<u32, u64> {
    let mut child = command.stdout(Stdio::piped()).spawn().unwrap();
    let lines = BufReader::new(child.stdout.take().unwrap()).lines().map(|line| line.unwrap());
    let mut durable = BTreeMap::new();
    let mut report_count = 0;
    for line in lines {
        // Search the whole line for the child's report, because the test harness may have printed
        // other text at the start of the line.
        let Some((_, report)) = line.split_once(store_name) else {
            continue;
        };
        let (group, applied) = report.trim_start().split_once(' ').unwrap();
        durable.insert(group.parse().unwrap(), applied.parse().unwrap());
        report_count += 1;
        if report_count == reports {
            child.kill().unwrap();
        }
    }
    child.wait().unwrap();
    assert!(report_count >= reports, "the child exited before it was killed");
    durable
}

#[test]
fn checkpoints_and_snapshots_survive_kill() {
    let dir = crate::scratch::dir();
    for round in 0..ROUNDS {
        let durable = run_and_kill(command(dir.path()), STATE, 1 + (round * 7 % 23) as usize);
        let (store, snapshots) = open(dir.path());
        assert!(matches!(store.health(), heliograph_storage::StoreHealth::Healthy));
        for group in GROUPS {
            let state = GroupState::open(store.clone(), group).unwrap();
            let applied = decode(state.durable_applied());
            let reported = durable.get(&group.0).copied().unwrap_or(0);
            assert!(
                applied >= reported,
                "round {round}: recovered position {applied} is behind the reported {reported}"
            );
            assert_eq!(applied % CHECKPOINT_ENTRIES, 0);
            assert_eq!(all_rows(&state), model(applied), "round {round}");

            let Some(info) = snapshots.current(group) else {
                continue;
            };
            let copy = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
            let copy = GroupState::open(copy, group).unwrap();
            snapshots.install(&copy, &info).unwrap();
            assert_eq!(all_rows(&copy), model(decode(Some(info.applied))), "round {round}");
        }
        let files = fs::read_dir(dir.path().join("snapshots")).unwrap().count();
        assert!(files <= GROUPS.len(), "{files} snapshot files");
    }
}

/// Compiles the chaos tests' preload library that simulates power loss.
fn build_preload(dir: &Path) -> PathBuf {
    let source = concat!(env!("CARGO_MANIFEST_DIR"), "/../chaos-tests/preload/powercut.c");
    let library = dir.join("powercut.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-shared", "-fPIC", "-o"]).arg(&library).arg(source).arg("-ldl");
    assert!(compiler.status().unwrap().success(), "compiling {source} should succeed");
    library
}

/// Runs and kills the child, then replaces the store's directory with only the data that was
/// synced.
fn run_until_power_cut(
    dir: &Path,
    preload: &Path,
    store_name: &str,
    reports: usize,
    ignored_syscall: &str,
) -> BTreeMap<u32, u64> {
    let (state, shadow) = (dir.join(store_name), dir.join("shadow"));
    fs::create_dir_all(&state).unwrap();
    fs::create_dir_all(&shadow).unwrap();
    let mut command = command(dir);
    command.env("LD_PRELOAD", preload);
    command.env("POWERCUT_DIR", &state).env("POWERCUT_SHADOW", &shadow);
    command.env("POWERCUT_SWALLOW", ignored_syscall);
    let durable = run_and_kill(command, store_name, reports);
    fs::remove_dir_all(&state).unwrap();
    fs::create_dir(&state).unwrap();
    let names = fs::read_to_string(shadow.join("names")).unwrap();
    // Restore the files in the saved directory listing. Skip lines that start with `d`, which are
    // subdirectories, because sled recreates those itself.
    for line in names.lines().filter(|line| !line.starts_with('d')) {
        let (number, name) = line.split_once(' ').unwrap();
        // The preload library saves a file's contents only when the file is synced. Restore a file
        // that was never synced as empty.
        let content = fs::read(shadow.join(number)).unwrap_or_default();
        fs::write(state.join(name), content).unwrap();
    }
    fs::remove_dir_all(&shadow).unwrap();
    durable
}

#[test]
#[ignore = "slow"]
fn checkpoints_survive_power_loss() {
    let dir = crate::scratch::dir();
    let preload = build_preload(dir.path());
    for round in 0..ROUNDS {
        let reports = 1 + (round * 11 % 29) as usize;
        let durable = run_until_power_cut(dir.path(), &preload, STATE, reports, "");
        let (store, _) = open(dir.path());
        for group in GROUPS {
            let state = GroupState::open(store.clone(), group).unwrap();
            let applied = decode(state.durable_applied());
            let reported = durable.get(&group.0).copied().unwrap_or(0);
            assert!(
                applied >= reported,
                "round {round}: recovered position {applied} is behind the reported {reported}"
            );
            assert_eq!(all_rows(&state), model(applied), "round {round}");
        }
    }
}

/// Verifies that the power loss test would detect a missing sync.
#[test]
fn unsynced_checkpoints_are_lost_on_power_loss() {
    let dir = crate::scratch::dir();
    let preload = build_preload(dir.path());
    let durable = run_until_power_cut(dir.path(), &preload, STATE, 20, "fdatasync");
    let (store, _) = SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap();
    let state = GroupState::open(Arc::new(store), GROUPS[0]).unwrap();
    assert!(decode(state.durable_applied()) < durable[&GROUPS[0].0]);
}

/// Checks that a snapshot survives a power loss once it has been reported as written. A node relies
/// on this when it purges its log up to the snapshot.
#[test]
fn snapshots_survive_power_loss() {
    let dir = crate::scratch::dir();
    let preload = build_preload(dir.path());
    for round in 0..3 {
        let durable = run_until_power_cut(dir.path(), &preload, SNAPSHOTS, 2 + round, "");
        let (_, snapshots) = open(dir.path());
        for (group, reported) in durable {
            let info = snapshots.current(GroupId(group)).expect("a reported snapshot should exist");
            let applied = decode(Some(info.applied.clone()));
            assert!(
                applied >= reported,
                "round {round}: recovered position {applied} is behind the reported {reported}"
            );
            snapshots.verify(&info).unwrap();
        }
    }
}
