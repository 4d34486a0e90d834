//! A minimal node that writes and recovers its stores in the same way as a real one.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use bytes::{Buf, BufMut, Bytes, BytesMut};
use heliograph_storage::{
    Error, GroupId, GroupState, Keyring, LogEntry, LogPosition, LogStore, RowsRead, RowsWrite,
    SegmentLog, SegmentLogConfig, SledConfig, SledStore, SnapshotStore, StateStore, StoreHealth,
    log_expectations,
};

use crate::{
    support::{block_on, callback_channel},
    test_rng::{TestRng, fill_distinct},
};

/// The groups that the test node writes to. There are few, so that an iteration takes tens of
/// milliseconds.
pub(crate) const GROUPS: [GroupId; 3] = [GroupId(0), GroupId(1), GroupId(5)];
/// A small segment size, so that the log has many segments.
const SEGMENT_BYTES: u64 = 16 << 10;
const KEYS: u64 = 300;
const VALUE_BYTES: u64 = 3000;

/// A group's rows, last log index and vote.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct GroupData {
    pub(crate) rows: BTreeMap<Bytes, Bytes>,
    pub(crate) last: u64,
    pub(crate) vote: Option<Bytes>,
}

/// Result of recovering one group at startup.
pub(crate) enum RecoveredGroup {
    Intact(GroupData),
    Corrupt(Error),
}

/// A test node's stores and their expected contents.
pub(crate) struct TestNode {
    log: SegmentLog,
    state: Arc<dyn StateStore>,
    snapshots: SnapshotStore,
    groups: BTreeMap<GroupId, GroupState>,
    pub(crate) expected: BTreeMap<GroupId, GroupData>,
}

fn encode_random_op(rng: &mut TestRng, out: &mut BytesMut) {
    let is_put = rng.below(3) > 0;
    out.put_u8(u8::from(is_put));
    out.put_u16(rng.below(KEYS) as u16);
    out.put_u16(rng.below(VALUE_BYTES) as u16);
    out.put_u8(rng.below(256) as u8);
}

/// Decodes an entry's operations and passes each row change to `rows`.
fn apply(mut payload: Bytes, rows: &mut dyn FnMut(Bytes, Option<Bytes>)) {
    while payload.len() >= 6 {
        let is_put = payload.get_u8() == 1;
        let key = Bytes::from(format!("key {:05}", payload.get_u16()));
        let len = usize::from(payload.get_u16());
        let fill = payload.get_u8();
        rows(key, is_put.then(|| Bytes::from(vec![fill; len])));
    }
}

fn decode_index(applied: &[u8]) -> u64 {
    applied.try_into().map(u64::from_be_bytes).unwrap_or(0)
}

fn corruption_error(reason: &'static str) -> Error {
    Error::Corruption { path: "group".into(), offset: 0, reason }
}

/// Opens the node's keyring, which generates a new key each time.
fn open_keys(dir: &Path) -> Result<Keyring, Error> {
    Keyring::open(&dir.join("keys"), Box::new(fill_distinct), 0)
}

fn open_log(dir: &Path, state: &dyn StateStore, keys: &Keyring) -> Result<SegmentLog, Error> {
    let mut config = SegmentLogConfig::new(dir.join("log"), 7);
    config.keys = keys.clone();
    config.segment_bytes = SEGMENT_BYTES;
    // Use a small cache so that older entries are read from disk.
    config.max_group_cache_bytes = 4 << 10;
    config.expectations = log_expectations(state)?;
    Ok(SegmentLog::open(config)?.0)
}

impl TestNode {
    pub(crate) fn open(dir: &Path, expected: BTreeMap<GroupId, GroupData>) -> Self {
        let keys = open_keys(dir).unwrap();
        let config = SledConfig::default();
        let (state, _) = SledStore::open_encrypted(&dir.join("state"), config, &keys).unwrap();
        let state: Arc<dyn StateStore> = state;
        let log = open_log(dir, &*state, &keys).unwrap();
        let snapshots = SnapshotStore::open_encrypted(&dir.join("snapshots"), keys).unwrap();
        let open = |group| (group, GroupState::open(Arc::clone(&state), group).unwrap());
        let groups = GROUPS.into_iter().map(open).collect();
        Self { log, state, snapshots, groups, expected }
    }

    /// Appends random entries to each group, and occasionally saves a vote.
    pub(crate) fn write_random_entries(&mut self, rng: &mut TestRng, rounds: u64) {
        for _ in 0..rounds {
            for group in GROUPS {
                let expected = self.expected.entry(group).or_default();
                let state = &self.groups[&group];
                let mut entries = Vec::new();
                for _ in 0..=rng.below(4) {
                    let mut payload = BytesMut::new();
                    (0..=rng.below(3)).for_each(|_| encode_random_op(rng, &mut payload));
                    // Append a few padding bytes so that the log entries vary in size. `apply`
                    // ignores the padding.
                    payload.extend_from_slice(&[9; 5][..rng.below(5) as usize]);
                    expected.last += 1;
                    let position = LogPosition { term: 1, index: expected.last };
                    let payload = payload.freeze();
                    let mut rows = state.write();
                    apply(payload.clone(), &mut |key, value| match value {
                        Some(value) => {
                            expected.rows.insert(key.clone(), value.clone());
                            rows.put(&key, value);
                        }
                        None => {
                            expected.rows.remove(&key);
                            rows.delete(&key);
                        }
                    });
                    rows.set_applied(expected.last.to_be_bytes().to_vec().into());
                    entries.push(LogEntry { position, payload });
                }
                self.write_durably(|log, done| log.append(group, entries, done));
                if rng.below(20) == 0 {
                    let vote = Bytes::from(format!("vote {}", rng.below(1000)));
                    self.expected.get_mut(&group).unwrap().vote = Some(vote.clone());
                    self.write_durably(|log, done| log.save_vote(group, vote, done));
                }
            }
        }
    }

    fn write_durably(&self, write: impl FnOnce(&SegmentLog, heliograph_storage::WriteCallback)) {
        let (done, result) = callback_channel();
        write(&self.log, done);
        result.recv().unwrap().unwrap();
    }

    pub(crate) fn checkpoint(&self) {
        for (group, state) in &self.groups {
            state.set_log_records(self.log.durable_record_count(*group));
            let frozen = state.write().freeze().unwrap();
            state.commit(frozen).unwrap();
        }
        // A real node builds segment indexes continuously in the background.
        while self.log.build_indexes(64 << 10).unwrap() > 0 {}
    }

    /// Snapshots every group and purges its log, keeping the last `retained_entries` entries.
    pub(crate) fn snapshot(&self, retained_entries: u64) {
        for (group, state) in &self.groups {
            state.set_log_records(self.log.durable_record_count(*group));
            let frozen = state.write().freeze().unwrap();
            let info = self.snapshots.write(state, frozen).unwrap();
            let up_to = LogPosition {
                term: 1,
                index: decode_index(&info.applied).saturating_sub(retained_entries),
            };
            self.write_durably(|log, done| log.purge(*group, up_to, done));
        }
    }

    /// Scrubs all stores once. Returns the number of corrupt or unreadable log locations, and the
    /// error of each corrupt group.
    pub(crate) fn scrub(&self) -> (u32, BTreeMap<GroupId, Error>) {
        let mut corruptions = 0;
        let mut corrupt_groups = BTreeMap::new();
        loop {
            let Ok(step) = self.log.scrub(5000) else { return (1, corrupt_groups) };
            corruptions += step.corruptions;
            if step.is_last {
                break;
            }
        }
        for (group, state) in &self.groups {
            let rows = loop {
                match state.scrub(50) {
                    Ok(step) if step.is_last => break Ok(()),
                    Ok(_) => {}
                    Err(error) => break Err(error),
                }
            };
            let log = self.log.corruption(*group).map_or(Ok(()), Err);
            let result = rows.and(log).and_then(|()| self.scrub_snapshot(*group));
            corrupt_groups.extend(result.err().map(|error| (*group, error)));
        }
        (corruptions, corrupt_groups)
    }

    pub(crate) fn check_log_files(&self) -> Result<(), Error> {
        self.log.check_files()
    }

    fn scrub_snapshot(&self, group: GroupId) -> Result<(), Error> {
        let Some(info) = self.snapshots.current(group) else { return Ok(()) };
        let mut offset = 0;
        loop {
            let step = self.snapshots.scrub(&info, offset, 64 << 10)?;
            offset += step.bytes;
            if step.is_last {
                return Ok(());
            }
        }
    }

    pub(crate) fn close(self) -> BTreeMap<GroupId, GroupData> {
        self.log.close();
        drop(self.groups);
        drop(self.state);
        self.expected
    }
}

/// Recovers all groups in `dir` as a starting node would, and restarts once if the state database
/// turns out corrupt. Returns an error if the stores cannot be opened.
pub(crate) fn recover_all(dir: &Path) -> Result<BTreeMap<GroupId, RecoveredGroup>, Error> {
    let (recovered, health) = recover_once(dir)?;
    if matches!(health, StoreHealth::Healthy) {
        return Ok(recovered);
    }
    let (recovered, health) = recover_once(dir)?;
    assert!(
        matches!(health, StoreHealth::Healthy),
        "the state store should be healthy after a second startup: {health:?}"
    );
    Ok(recovered)
}

fn recover_once(dir: &Path) -> Result<(BTreeMap<GroupId, RecoveredGroup>, StoreHealth), Error> {
    let keys = open_keys(dir)?;
    let config = SledConfig::default();
    let (state, _) = SledStore::open_encrypted(&dir.join("state"), config, &keys)?;
    let state: Arc<dyn StateStore> = state;
    let log = open_log(dir, &*state, &keys)?;
    let snapshots = SnapshotStore::open_encrypted(&dir.join("snapshots"), keys)?;
    let groups = GROUPS.into_iter().map(|group| {
        let recovered = match recover_group(&log, &state, &snapshots, group) {
            Ok(expected) => RecoveredGroup::Intact(expected),
            Err(error) => RecoveredGroup::Corrupt(error),
        };
        (group, recovered)
    });
    let recovered = groups.collect();
    Ok((recovered, state.health()))
}

fn recover_group(
    log: &SegmentLog,
    store: &Arc<dyn StateStore>,
    snapshots: &SnapshotStore,
    group: GroupId,
) -> Result<GroupData, Error> {
    if let Some(corruption) = log.corruption(group) {
        return Err(corruption);
    }
    let state = GroupState::open(Arc::clone(store), group)?;
    let mut applied = state.applied().map_or(0, |applied| decode_index(&applied));
    let log_state = log.group(group);
    let snapshot = snapshots.current(group);
    let snapshot_index = snapshot.as_ref().map_or(0, |info| decode_index(&info.applied));
    if let Some(info) = snapshot {
        snapshots.verify(&info)?;
        if snapshot_index > applied {
            snapshots.install(&state, &info)?;
            applied = snapshot_index;
        }
    }
    let purged = log_state.purged.map_or(0, |purged| purged.index);
    if purged > applied || purged > snapshot_index {
        return Err(corruption_error(
            "the log is purged past the applied position or the snapshot",
        ));
    }
    let last = log_state.last.map_or(0, |last| last.index);
    if last < applied {
        return Err(corruption_error("the log ends before the applied position"));
    }
    let mut next = applied + 1;
    while next <= last {
        let entries = block_on(log.read(group, next..last + 1, 64 << 10))?;
        if entries.is_empty() {
            return Err(corruption_error("entries are missing"));
        }
        for entry in entries {
            assert_eq!(entry.position.index, next, "entries should be read in order");
            next += 1;
            let mut rows = state.write();
            apply(entry.payload, &mut |key, value| match value {
                Some(value) => rows.put(&key, value),
                None => rows.delete(&key),
            });
        }
    }
    // Also read the log entries that are already applied. They must be intact too, because
    // followers that are behind may need them.
    let mut next = purged + 1;
    while next <= last {
        let entries = block_on(log.read(group, next..last + 1, 64 << 10))?;
        next =
            entries.last().ok_or_else(|| corruption_error("entries are missing"))?.position.index
                + 1;
    }
    let rows = state.read().scan(b"", &[0xff], usize::MAX)?;
    Ok(GroupData { rows: rows.into_iter().collect(), last, vote: log_state.vote })
}

/// Reads all files under `dir`, indexed by relative path.
pub(crate) fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut contents = BTreeMap::new();
    let mut dirs = vec![dir.to_path_buf()];
    while let Some(next) = dirs.pop() {
        for entry in fs::read_dir(next).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                dirs.push(path);
            } else {
                let name = path.strip_prefix(dir).unwrap().to_path_buf();
                // A running node may remove a file that was just listed.
                contents.extend(fs::read(path).ok().map(|content| (name, content)));
            }
        }
    }
    contents
}

/// Writes `files` under `dir`, creating the store directories first.
pub(crate) fn write_files(files: &BTreeMap<PathBuf, Vec<u8>>, dir: &Path) {
    for sub in ["log", "state/blobs", "snapshots", "keys"] {
        fs::create_dir_all(dir.join(sub)).unwrap();
    }
    for (name, content) in files {
        fs::write(dir.join(name), content).unwrap();
    }
}
