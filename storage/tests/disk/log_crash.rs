//! Tests that acknowledged writes to the Raft log survive `kill -9` and power loss in a real
//! process.
//!
//! Each test runs the test binary again as a child process, which prints a line for each durable
//! write. To simulate a power loss, the child runs with the library
//! `chaos-tests/preload/powercut.c`, which keeps only the data that was synced.

use std::{
    collections::BTreeMap,
    fs,
    io::{BufRead, BufReader, Write},
    path::{Path, PathBuf},
    process::{Child, ChildStdout, Command, Stdio},
    sync::mpsc,
    thread,
};

use crate::support::{TIMEOUT, entry, read_all};
use bytes::Bytes;
use heliograph_storage::{
    GroupId, LogPosition, LogStore, RecoveryReport, SegmentLog, SegmentLogConfig, WriteCallback,
};

/// Environment variable that makes the child process write to the log in the given directory.
const DIR_ENV_VAR: &str = "HELIOGRAPH_TEST_LOG_DIR";
const GROUPS: u32 = 4;
/// Number of crashes per test on the same log directory.
const CRASHES: usize = 8;
/// Maximum number of unacknowledged log writes in the child process. With this many, every sync
/// covers several writes, and killing the child always interrupts a write.
const MAX_IN_FLIGHT_WRITES: u64 = 64;

fn config(dir: &Path) -> SegmentLogConfig {
    let mut config = SegmentLogConfig::new(dir, 17);
    // Use small log segments, so that some crashes happen while a segment is being created,
    // compacted or deleted.
    config.segment_bytes = 64 << 10;
    config.max_group_cache_bytes = 4 << 10;
    config
}

/// Entry point of the child process that the crash tests kill.
#[test]
#[ignore = "runs only as a child process of other tests"]
fn child_process() {
    let Ok(dir) = std::env::var(DIR_ENV_VAR) else { return };
    let (log, report) = SegmentLog::open(config(Path::new(&dir))).expect("opening should succeed");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    let (permit_tx, permit_rx) = mpsc::channel();
    (0..MAX_IN_FLIGHT_WRITES)
        .for_each(|_| permit_tx.send(()).expect("the receiver should still exist"));
    let report_when_durable = |line: String| -> WriteCallback {
        let permit_tx = permit_tx.clone();
        Box::new(move |result| {
            result.expect("no disk fault is injected");
            let mut out = std::io::stdout().lock();
            writeln!(out, "{line}")
                .and_then(|()| out.flush())
                .expect("the parent should be reading stdout");
            // The write loop may have exited, so ignore send errors.
            let _ = permit_tx.send(());
        })
    };
    for iteration in 0..u64::MAX {
        permit_rx.recv_timeout(TIMEOUT).expect("writes should complete before the timeout");
        let group = GroupId((iteration % u64::from(GROUPS)) as u32);
        let last = log.group(group).last.map_or(0, |last| last.index);
        match iteration % 37 {
            // Save the group's last log index as its vote. The votes then keep increasing across
            // restarts, so the test can detect a lost vote.
            36 => {
                let vote = Bytes::from(last.to_string());
                log.save_vote(
                    group,
                    vote,
                    report_when_durable(format!("acked vote {} {last}", group.0)),
                );
            }
            35 if last > 60 => {
                let index = last - 60;
                let line = format!("acked purge {} {index}", group.0);
                log.purge(group, LogPosition { term: 1, index }, report_when_durable(line));
            }
            _ => {
                let count = 1 + iteration % 3;
                let entries = (1..=count).map(|i| entry(group, 1, last + i, 200)).collect();
                log.append(
                    group,
                    entries,
                    report_when_durable(format!("acked last {} {}", group.0, last + count)),
                );
            }
        }
    }
}

/// The writes that the child process reported as durable.
#[derive(Debug, Default)]
struct AckedWrites {
    minimum: BTreeMap<(String, u32), u64>,
    lines: usize,
}

impl AckedWrites {
    fn record_line(&mut self, line: &str) {
        let mut words = line.trim().split(' ');
        // Ignore lines that are not complete write reports. Such lines come from the test harness,
        // or were cut off when the child process was killed.
        if words.next() != Some("acked") {
            return;
        }
        let (Some(kind), Some(group), Some(value)) = (words.next(), words.next(), words.next())
        else {
            return;
        };
        let (Ok(group), Ok(value)) = (group.parse::<u32>(), value.parse::<u64>()) else { return };
        let minimum = self.minimum.entry((kind.to_owned(), group)).or_default();
        *minimum = value.max(*minimum);
        self.lines += 1;
    }

    /// Checks that `log` contains every write that the child process reported as durable. Returns a
    /// description of each missing write.
    fn missing(&self, log: &SegmentLog) -> Vec<String> {
        let mut missing = Vec::new();
        for ((kind, group), minimum) in &self.minimum {
            let state = log.group(GroupId(*group));
            let index =
                |position: Option<LogPosition>| position.map_or(0, |position| position.index);
            let vote = || {
                state
                    .vote
                    .as_deref()
                    .map_or(Some(0), |vote| std::str::from_utf8(vote).ok()?.parse().ok())
            };
            let actual = match kind.as_str() {
                "last" => index(state.last),
                "purge" => index(state.purged),
                _ => vote().expect("the vote should be a decimal number"),
            };
            if actual < *minimum {
                missing.push(format!(
                    "group {group}: {kind} {minimum} was acknowledged, but the log has {actual}"
                ));
            }
        }
        missing
    }
}

/// Spawns the child process that writes to the log.
fn spawn_child(dir: &Path, environment: &[(&str, &Path)]) -> (Child, BufReader<ChildStdout>) {
    let mut command =
        Command::new(std::env::current_exe().expect("the test binary's path should be available"));
    command.args([
        "--exact",
        "log_crash::child_process",
        "--ignored",
        "--nocapture",
        "--test-threads=1",
    ]);
    command.env(DIR_ENV_VAR, dir).envs(environment.iter().copied());
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the child process should start");
    let output = BufReader::new(child.stdout.take().expect("stdout was configured as a pipe"));
    (child, output)
}

/// Kills the child process after it has reported `lines` durable writes. Adds all writes that the
/// child reported to `acked`.
fn kill_after(
    lines: usize,
    (mut child, mut output): (Child, BufReader<ChildStdout>),
    acked: &mut AckedWrites,
) {
    let (sender, received) = mpsc::channel();
    let reader = thread::spawn(move || {
        let mut line = String::new();
        while output.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
            // A line without a newline was truncated by the kill.
            if line.ends_with('\n') && sender.send(std::mem::take(&mut line)).is_err() {
                return;
            }
        }
    });
    let before = acked.lines;
    while acked.lines < before + lines {
        acked.record_line(&received.recv_timeout(TIMEOUT).expect("the child should report writes"));
    }
    child.kill().expect("killing the child should succeed");
    child.wait().expect("waiting for the child should succeed");
    reader.join().expect("the reader thread should exit with the child");
    received.try_iter().for_each(|line| acked.record_line(&line));
}

fn open(dir: &Path) -> (SegmentLog, RecoveryReport) {
    let (log, report) = SegmentLog::open(config(dir)).expect("opening should succeed");
    for group in log.groups().into_iter().filter(|group| !report.corrupt_groups.contains_key(group))
    {
        let first = log.group(group).purged.map_or(1, |purged| purged.index + 1);
        for actual in read_all(&log, group, first, u64::MAX) {
            assert_eq!(actual, entry(group, 1, actual.position.index, 200));
        }
    }
    (log, report)
}

#[test]
fn sigkill_loses_no_acknowledged_writes() {
    let dir = crate::scratch::dir();
    let mut acked = AckedWrites::default();
    for crash in 0..CRASHES {
        kill_after(150 + 37 * crash, spawn_child(dir.path(), &[]), &mut acked);
        let (log, report) = open(dir.path());
        assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
        assert_eq!(acked.missing(&log), Vec::<String>::new(), "crash {crash}");
    }
    assert!(
        acked.minimum.len() == 3 * GROUPS as usize,
        "every kind of write should be acknowledged: {acked:?}"
    );
}

/// Compiles the preload library that simulates power loss.
fn library(out_dir: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../chaos-tests/preload/powercut.c");
    let library = out_dir.join("powercut.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-Wall", "-shared", "-fPIC", "-o"]).arg(&library).arg(source);
    let status =
        compiler.args(["-ldl", "-lpthread"]).status().expect("a C compiler should be installed");
    assert!(status.success(), "the preload library should compile");
    library
}

/// Simulates a power loss by replacing the contents of `dir` with only the data that was synced. A
/// library preloaded into the child process has saved that data in the directory `shadow`.
fn cut_power(dir: &Path, shadow: &Path) {
    fs::remove_dir_all(dir).expect("the test directory should be writable");
    fs::create_dir(dir).expect("the test directory should be writable");
    let names = fs::read_to_string(shadow.join("names"))
        .expect("the preload library should have written the file list");
    // Restore the files in the saved directory listing. Skip lines that start with `d`, which are
    // subdirectories, because the log has none.
    for line in names.lines().filter(|line| !line.starts_with('d')) {
        let (number, name) =
            line.split_once(' ').expect("each line should have a number and a file name");
        // The preload library saves a file's contents only when the file is synced. Restore a file
        // that was never synced as empty.
        let bytes = fs::read(shadow.join(number)).unwrap_or_default();
        fs::write(dir.join(name), bytes).expect("the test directory should be writable");
    }
}

/// Runs the child with the preload library, kills it, and discards its unsynced data.
fn run_until_power_cut(base: &Path, run: usize, ignored_syscall: &str, acked: &mut AckedWrites) {
    let (dir, shadow) = (base.join("log"), base.join(format!("shadow-{run}")));
    fs::create_dir_all(&dir).expect("creating a temporary directory should succeed");
    fs::create_dir(&shadow).expect("creating a temporary directory should succeed");
    let library = library(base);
    let environment = [
        ("LD_PRELOAD", library.as_path()),
        ("POWERCUT_DIR", &dir),
        ("POWERCUT_SHADOW", &shadow),
        ("POWERCUT_SWALLOW", Path::new(ignored_syscall)),
    ];
    kill_after(120 + 41 * run, spawn_child(&dir, &environment), acked);
    cut_power(&dir, &shadow);
}

#[test]
#[ignore = "slow"]
fn power_loss_loses_no_acknowledged_writes() {
    let base = crate::scratch::dir();
    let mut acked = AckedWrites::default();
    for run in 0..CRASHES {
        run_until_power_cut(base.path(), run, "", &mut acked);
        let (log, report) = open(&base.path().join("log"));
        assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
        assert_eq!(acked.missing(&log), Vec::<String>::new(), "run {run}");
    }
    assert!(
        acked.minimum.len() == 3 * GROUPS as usize,
        "every kind of write should be acknowledged: {acked:?}"
    );
}

#[test]
fn power_loss_loses_writes_when_syncs_are_skipped() {
    /// Number of simulated power losses to try. A single run may lose no writes, if it ends just
    /// after another sync has persisted everything.
    const RUNS: usize = 8;
    let loses_writes = |run| {
        let base = crate::scratch::dir();
        let mut acked = AckedWrites::default();
        run_until_power_cut(base.path(), run, "fdatasync", &mut acked);
        let (log, _) = open(&base.path().join("log"));
        !acked.missing(&log).is_empty()
    };
    assert!(
        (0..RUNS).any(loses_writes),
        "skipping syncs lost no acknowledged write in {RUNS} runs"
    );
}
