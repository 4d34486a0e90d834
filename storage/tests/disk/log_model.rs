//! Property tests that compare the segment log and the in-memory fake with a model, across reopens
//! and kills.

use std::{collections::BTreeMap, fs, path::Path, sync::Arc};

use crate::support::{TIMEOUT, block_on, callback_channel, entry, read_all};
use bytes::Bytes;
use heliograph_storage::{
    Error, GroupId, GroupLogState, LogEntry, LogPosition, LogStore, MemoryLog, MemoryLogDisk,
    SegmentLog, SegmentLogConfig, WriteCallback,
};
use proptest::prelude::*;
use tempfile::TempDir;

#[derive(Clone, Debug)]
enum Step {
    Append {
        group: u32,
        term: u64,
        count: u64,
        bytes: usize,
    },
    Vote {
        group: u32,
        vote: u64,
    },
    Truncate {
        group: u32,
        back: u64,
    },
    TruncateAll {
        group: u32,
    },
    Purge {
        group: u32,
        ahead: u64,
    },
    Drop {
        group: u32,
    },
    Read {
        group: u32,
        from: u64,
        count: u64,
        max_bytes: usize,
    },
    /// A test step that closes the log normally and opens it again.
    Reopen,
    /// Simulates a process kill. All written data survives, even if it was not synced.
    Kill,
}

fn step() -> impl Strategy<Value = Step> {
    let group = 0..4u32;
    prop_oneof![
        10 => (group.clone(), 0..5u64, 1..20u64, 0..600usize)
            .prop_map(|(group, term, count, bytes)| Step::Append { group, term, count, bytes }),
        2 => (group.clone(), any::<u64>()).prop_map(|(group, vote)| Step::Vote { group, vote }),
        2 => (group.clone(), 0..30u64).prop_map(|(group, back)| Step::Truncate { group, back }),
        1 => group.clone().prop_map(|group| Step::TruncateAll { group }),
        4 => (group.clone(), 0..40u64).prop_map(|(group, ahead)| Step::Purge { group, ahead }),
        1 => group.clone().prop_map(|group| Step::Drop { group }),
        4 => (group, 0..100u64, 0..60u64, 0..5000usize)
            .prop_map(|(group, from, count, max_bytes)| Step::Read { group, from, count, max_bytes }),
        1 => Just(Step::Reopen),
        1 => Just(Step::Kill),
    ]
}

#[derive(Clone, Debug, Default)]
struct ModelGroup {
    state: GroupLogState,
    entries: BTreeMap<u64, LogEntry>,
}

impl ModelGroup {
    fn update_last(&mut self) {
        let last = self.entries.values().next_back().map(|entry| entry.position);
        self.state.last = last.or(self.state.purged);
    }
}

/// Wraps a log implementation for the tests, so that they can reopen the log or simulate a killed
/// process.
trait Fixture {
    fn log(&self) -> &dyn LogStore;
    fn flush(&self);
    fn reopen(&mut self);
    fn kill(&mut self);
}

struct OnDisk {
    log: Option<SegmentLog>,
    dir: TempDir,
}

fn open(dir: &Path) -> SegmentLog {
    let mut config = SegmentLogConfig::new(dir, 11);
    config.segment_bytes = 16 << 10;
    config.max_group_cache_bytes = 2 << 10;
    let (log, report) = SegmentLog::open(config).expect("opening should succeed");
    assert!(report.corruptions.is_empty() && report.corrupt_groups.is_empty(), "{report:?}");
    log
}

impl Fixture for OnDisk {
    fn log(&self) -> &dyn LogStore {
        self.log.as_ref().expect("the log should be open")
    }

    fn flush(&self) {}

    fn reopen(&mut self) {
        drop(self.log.take());
        self.log = Some(open(self.dir.path()));
    }

    fn kill(&mut self) {
        // Simulate a kill by copying the files of the open log. Retry if a file is created or
        // deleted during the copy.
        let dir = loop {
            let copy = crate::scratch::dir();
            let list = || {
                let names = fs::read_dir(self.dir.path()).expect("the read should succeed");
                let mut names: Vec<_> = names
                    .map(|name| name.expect("the directory entry should have a name").path())
                    .collect();
                // Sort the files so that the watermark file is copied before the log segments. That
                // file records how far the log is synced. If it were copied last, it could refer to
                // data that the copied segments do not have, which cannot happen after a real kill.
                names.sort_by_key(|path| (path.extension().is_some(), path.clone()));
                names
            };
            let before = list();
            let copied = before.iter().all(|path| {
                fs::copy(
                    path,
                    copy.path()
                        .join(path.file_name().expect("the directory entry should have a name")),
                )
                .is_ok()
            });
            if copied && list() == before {
                break copy;
            }
        };
        drop(self.log.take());
        self.dir = dir;
        self.log = Some(open(self.dir.path()));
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

    fn reopen(&mut self) {
        self.log.close();
        self.log = MemoryLog::new(self.disk.clone(), Box::new(|| ()));
    }

    fn kill(&mut self) {
        self.log.crash(0);
        self.log = MemoryLog::new(self.disk.clone(), Box::new(|| ()));
    }
}

fn write_durably(fixture: &dyn Fixture, write: impl FnOnce(&dyn LogStore, WriteCallback)) {
    let (done, result) = callback_channel();
    write(fixture.log(), done);
    fixture.flush();
    result
        .recv_timeout(TIMEOUT)
        .expect("the callback should run before the timeout")
        .expect("the write should succeed");
}

fn apply_step(fixture: &mut dyn Fixture, model: &mut BTreeMap<GroupId, ModelGroup>, step: &Step) {
    match *step {
        Step::Append { group, term, count, bytes } => {
            let group = GroupId(group);
            let model_group = model.entry(group).or_default();
            let next = model_group.state.last.map_or(1, |last| last.index + 1);
            let entries: Vec<LogEntry> =
                (next..next + count).map(|index| entry(group, term, index, bytes)).collect();
            model_group
                .entries
                .extend(entries.iter().map(|entry| (entry.position.index, entry.clone())));
            model_group.update_last();
            write_durably(fixture, |log, done| log.append(group, entries, done));
        }
        Step::Vote { group, vote } => {
            let (group, vote) = (GroupId(group), Bytes::from(vote.to_string()));
            model.entry(group).or_default().state.vote = Some(vote.clone());
            write_durably(fixture, |log, done| log.save_vote(group, vote, done));
        }
        Step::Truncate { group, back } => {
            let last = model.get(&GroupId(group)).and_then(|model_group| model_group.state.last);
            let index = last.map(|last| last.index.saturating_sub(back));
            truncate(fixture, model, GroupId(group), index);
        }
        Step::TruncateAll { group } => truncate(fixture, model, GroupId(group), None),
        Step::Purge { group, ahead } => {
            let group = GroupId(group);
            let model_group = model.entry(group).or_default();
            let index = model_group.state.purged.map_or(0, |purged| purged.index) + ahead;
            let up_to = LogPosition { term: 77, index };
            if model_group.state.purged.is_none_or(|purged| purged.index < index) {
                model_group.entries = model_group.entries.split_off(&(index + 1));
                model_group.state.purged = Some(up_to);
                model_group.update_last();
            }
            write_durably(fixture, |log, done| log.purge(group, up_to, done));
        }
        Step::Drop { group } => {
            model.remove(&GroupId(group));
            write_durably(fixture, |log, done| log.drop_group(GroupId(group), done));
        }
        Step::Read { group, from, count, max_bytes } => {
            check_read(fixture, model, GroupId(group), from..from + count, max_bytes);
        }
        Step::Reopen => fixture.reopen(),
        Step::Kill => fixture.kill(),
    }
}

fn truncate(
    fixture: &dyn Fixture,
    model: &mut BTreeMap<GroupId, ModelGroup>,
    group: GroupId,
    index: Option<u64>,
) {
    if let Some(model_group) = model.get_mut(&group) {
        model_group
            .entries
            .retain(|entry_index, _| index.is_some_and(|index| *entry_index <= index));
        model_group.update_last();
    }
    write_durably(fixture, |log, done| log.truncate_after(group, index, done));
}

fn check_read(
    fixture: &dyn Fixture,
    model: &BTreeMap<GroupId, ModelGroup>,
    group: GroupId,
    range: std::ops::Range<u64>,
    max_bytes: usize,
) {
    let model_group = model.get(&group).cloned().unwrap_or_default();
    let actual = block_on(fixture.log().read(group, range.clone(), max_bytes));
    let last = model_group.state.last.map_or(0, |last| last.index);
    let purged = model_group.state.purged.map(|purged| purged.index);
    if let Some(purged) =
        purged.filter(|p| range.start <= *p && range.start < range.end.min(last + 1))
    {
        assert!(
            matches!(actual, Err(Error::Purged { purged: reported }) if reported == purged),
            "{actual:?}"
        );
        return;
    }
    let actual = actual.expect("the read should succeed");
    let expected: Vec<LogEntry> =
        model_group.entries.range(range).map(|(_, entry)| entry.clone()).collect();
    assert!(expected.starts_with(&actual), "{actual:?} is not the start of {expected:?}");
    assert_eq!(actual.is_empty(), expected.is_empty());
    let bytes_after_first: usize = actual.iter().skip(1).map(|entry| entry.payload.len()).sum();
    assert!(bytes_after_first <= max_bytes, "{bytes_after_first} bytes after the first entry");
    if let Some(next) = expected.get(actual.len()) {
        let total_bytes: usize = actual.iter().map(|entry| entry.payload.len()).sum();
        assert!(
            total_bytes + next.payload.len() > max_bytes,
            "the read stopped before reaching max_bytes"
        );
    }
}

fn assert_matches_model(log: &dyn LogStore, model: &BTreeMap<GroupId, ModelGroup>) {
    assert_eq!(log.groups(), model.keys().copied().collect::<Vec<_>>());
    for (group, model_group) in model {
        assert_eq!(log.group(*group), model_group.state);
        let first = model_group.entries.keys().next().copied().unwrap_or(u64::MAX);
        let expected: Vec<LogEntry> = model_group.entries.values().cloned().collect();
        assert_eq!(read_all(log, *group, first, u64::MAX), expected);
    }
}

fn run(fixture: &mut dyn Fixture, steps: &[Step]) {
    let mut model = BTreeMap::new();
    for step in steps {
        apply_step(fixture, &mut model, step);
        if matches!(step, Step::Reopen | Step::Kill) {
            assert_matches_model(fixture.log(), &model);
        }
    }
    assert_matches_model(fixture.log(), &model);
    fixture.reopen();
    assert_matches_model(fixture.log(), &model);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]

    #[test]
    fn segment_log_matches_model(steps in prop::collection::vec(step(), 1..120)) {
        let dir = crate::scratch::dir();
        let log = Some(open(dir.path()));
        run(&mut OnDisk { log, dir }, &steps);
    }

    #[test]
    fn memory_log_matches_model(steps in prop::collection::vec(step(), 1..120)) {
        let disk = MemoryLogDisk::new();
        let log = MemoryLog::new(disk.clone(), Box::new(|| ()));
        run(&mut InMemory { log, disk }, &steps);
    }
}
