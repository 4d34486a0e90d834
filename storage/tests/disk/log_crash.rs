//! Real processes that die: by `kill -9`, and by a power cut that leaves nothing but what was
//! synced (see `chaos-tests/preload/powercut.c`). What they said was durable must be there.
//!
//! The test starts its own binary as the process that writes; it tells of each durable write over
//! its standard output.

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

/// Tells the process that it is the one that writes, and where.
const DIR_ENV_VAR: &str = "HELIOGRAPH_TEST_LOG_DIR";
const GROUPS: u32 = 4;
/// How often a process dies on one directory.
const CRASHES: usize = 8;
/// Enough unanswered writes that every sync has a batch, and a kill always hits one.
const MAX_IN_FLIGHT_WRITES: u64 = 64;

fn config(dir: &Path) -> SegmentLogConfig {
    let mut config = SegmentLogConfig::new(dir, 17);
    // Small, so that the deaths also hit rolling, moving and removing.
    config.segment_bytes = 64 << 10;
    config.max_group_cache_bytes = 4 << 10;
    config
}

/// Not a test of its own: the process that the tests below kill.
#[test]
fn child() {
    let Ok(dir) = std::env::var(DIR_ENV_VAR) else { return };
    let (log, report) = SegmentLog::open(config(Path::new(&dir))).expect("it opens");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    let (permit_tx, permit_rx) = mpsc::channel();
    (0..MAX_IN_FLIGHT_WRITES).for_each(|_| permit_tx.send(()).expect("it is open"));
    let report_when_durable = |line: String| -> WriteCallback {
        let permit_tx = permit_tx.clone();
        Box::new(move |result| {
            result.expect("the disk is sound");
            let mut out = std::io::stdout().lock();
            writeln!(out, "{line}").and_then(|()| out.flush()).expect("somebody listens");
            // The writing loop may have ended.
            let _ = permit_tx.send(());
        })
    };
    for iteration in 0u64.. {
        permit_rx.recv_timeout(TIMEOUT).expect("writes are answered");
        let group = GroupId((iteration % u64::from(GROUPS)) as u32);
        let last = log.group(group).last.map_or(0, |last| last.index);
        match iteration % 37 {
            // Marks of the process's own, so that they grow from life to life too.
            36 => {
                let vote = Bytes::from(last.to_string());
                log.save_vote(
                    group,
                    vote,
                    report_when_durable(format!("told vote {} {last}", group.0)),
                );
            }
            35 if last > 60 => {
                let index = last - 60;
                let line = format!("told purge {} {index}", group.0);
                log.purge(group, LogPosition { term: 1, index }, report_when_durable(line));
            }
            _ => {
                let count = 1 + iteration % 3;
                let entries = (1..=count).map(|i| entry(group, 1, last + i, 200)).collect();
                log.append(
                    group,
                    entries,
                    report_when_durable(format!("told last {} {}", group.0, last + count)),
                );
            }
        }
    }
}

/// What a process said was durable.
#[derive(Debug, Default)]
struct AckedWrites {
    minimum: BTreeMap<(String, u32), u64>,
    lines: usize,
}

impl AckedWrites {
    fn record_line(&mut self, line: &str) {
        let mut words = line.trim().split(' ');
        // The test harness writes to the same output; a line cut by the kill was never told.
        if words.next() != Some("told") {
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

    /// What of it is missing in the log.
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
                _ => vote().expect("a vote as it was written"),
            };
            if actual < *minimum {
                missing.push(format!(
                    "group {group}: {kind} {minimum} was durable, {actual} is there"
                ));
            }
        }
        missing
    }
}

/// Starts the writing process.
fn spawn_child(dir: &Path, environment: &[(&str, &Path)]) -> (Child, BufReader<ChildStdout>) {
    let mut command = Command::new(std::env::current_exe().expect("this binary"));
    command.args(["--exact", "log_crash::child", "--nocapture", "--test-threads=1"]);
    command.env(DIR_ENV_VAR, dir).envs(environment.iter().copied());
    let mut child = command.stdout(Stdio::piped()).spawn().expect("the process starts");
    let output = BufReader::new(child.stdout.take().expect("it is piped"));
    (child, output)
}

/// Lets the process tell of `lines` writes, kills it, and reads what it had told until then.
fn kill_after(
    lines: usize,
    (mut child, mut output): (Child, BufReader<ChildStdout>),
    acked: &mut AckedWrites,
) {
    let (sender, received) = mpsc::channel();
    let reader = thread::spawn(move || {
        let mut line = String::new();
        while output.read_line(&mut line).is_ok_and(|bytes| bytes > 0) {
            // Without its end a line was cut by the kill.
            if line.ends_with('\n') && sender.send(std::mem::take(&mut line)).is_err() {
                return;
            }
        }
    });
    let before = acked.lines;
    while acked.lines < before + lines {
        acked.record_line(&received.recv_timeout(TIMEOUT).expect("the process writes"));
    }
    child.kill().expect("it is ours");
    child.wait().expect("it is ours");
    reader.join().expect("the reader ends with the process");
    received.try_iter().for_each(|line| acked.record_line(&line));
}

fn open(dir: &Path) -> (SegmentLog, RecoveryReport) {
    let (log, report) = SegmentLog::open(config(dir)).expect("it opens");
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
        assert_eq!(acked.missing(&log), Vec::<String>::new(), "death {crash}");
    }
    assert!(acked.minimum.len() == 3 * GROUPS as usize, "each kind of write was told: {acked:?}");
}

/// Builds the library that keeps what a power cut would leave.
fn library(out_dir: &Path) -> PathBuf {
    let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../chaos-tests/preload/powercut.c");
    let library = out_dir.join("powercut.so");
    let mut compiler = Command::new("cc");
    compiler.args(["-O2", "-Wall", "-shared", "-fPIC", "-o"]).arg(&library).arg(source);
    let status = compiler.args(["-ldl", "-lpthread"]).status().expect("a C compiler");
    assert!(status.success(), "the library does not compile");
    library
}

/// Puts what was durable in place of the directory.
fn cut_power(dir: &Path, shadow: &Path) {
    fs::remove_dir_all(dir).expect("it is ours");
    fs::create_dir(dir).expect("it is ours");
    let names = fs::read_to_string(shadow.join("names")).expect("the library has written it");
    // Directories begin with a `d`: this one has none that matter.
    for line in names.lines().filter(|line| !line.starts_with('d')) {
        let (number, name) = line.split_once(' ').expect("a number and a name");
        // A file that was never synced has its name at most.
        let bytes = fs::read(shadow.join(number)).unwrap_or_default();
        fs::write(dir.join(name), bytes).expect("it is ours");
    }
}

/// One life under the library, and the power cut at its end.
fn run_until_power_cut(base: &Path, run: usize, ignored_syscall: &str, acked: &mut AckedWrites) {
    let (dir, shadow) = (base.join("log"), base.join(format!("shadow-{run}")));
    fs::create_dir_all(&dir).expect("a directory");
    fs::create_dir(&shadow).expect("a directory");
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
fn power_loss_loses_no_acknowledged_writes() {
    let base = crate::scratch::dir();
    let mut acked = AckedWrites::default();
    for run in 0..CRASHES {
        run_until_power_cut(base.path(), run, "", &mut acked);
        let (log, report) = open(&base.path().join("log"));
        assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
        assert_eq!(acked.missing(&log), Vec::<String>::new(), "life {run}");
    }
    assert!(acked.minimum.len() == 3 * GROUPS as usize, "each kind of write was told: {acked:?}");
}

#[test]
fn power_loss_loses_writes_when_syncs_are_skipped() {
    /// One life may end where another sync has just written everything.
    const RUNS: usize = 8;
    let loses_writes = |run| {
        let base = crate::scratch::dir();
        let mut acked = AckedWrites::default();
        run_until_power_cut(base.path(), run, "fdatasync", &mut acked);
        let (log, _) = open(&base.path().join("log"));
        !acked.missing(&log).is_empty()
    };
    assert!((0..RUNS).any(loses_writes), "without syncs, all answers of {RUNS} lives held");
}
