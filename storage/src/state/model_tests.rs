//! Property tests that compare `GroupState` with a model under random writes, checkpoints and
//! crashes.

use std::{collections::BTreeMap, sync::Arc};

use bytes::Bytes;
use proptest::prelude::*;

use super::{contract_tests::TestDisk, *};
use crate::{GroupId, RowsRead, RowsWrite};

type RowMap = BTreeMap<Bytes, Bytes>;

const GROUP: GroupId = GroupId(5);

#[derive(Clone, Debug)]
enum Step {
    Put(u8, u8),
    PutNew(u8, u8),
    Delete(u8),
    Take(u8),
    Freeze,
    DropFrozen,
    Commit,
    Crash,
    Scrub(usize),
    Scan(u8, u8, usize),
}

fn step() -> impl Strategy<Value = Step> {
    let key = 0..24_u8;
    prop_oneof![
        4 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Step::Put(key, value)),
        4 => (key.clone(), any::<u8>()).prop_map(|(key, value)| Step::PutNew(key, value)),
        3 => key.clone().prop_map(Step::Delete),
        3 => key.clone().prop_map(Step::Take),
        2 => Just(Step::Freeze),
        1 => Just(Step::DropFrozen),
        2 => Just(Step::Commit),
        1 => Just(Step::Crash),
        4 => (1..6_usize).prop_map(Step::Scrub),
        3 => (key.clone(), key, 0..30_usize).prop_map(|(from, to, limit)| Step::Scan(from, to, limit)),
    ]
}

/// The rows that the test expects: the latest rows, the rows of the pending checkpoint, and the
/// rows on disk.
#[derive(Default)]
struct Model {
    current: RowMap,
    applied: u64,
    frozen: Option<(RowMap, u64)>,
    durable: RowMap,
    durable_applied: u64,
}

struct Harness<'a> {
    disk: &'a dyn TestDisk,
    state: GroupState,
    frozen: Option<PendingCheckpoint>,
    model: Model,
}

fn key(index: u8) -> Bytes {
    // Generate keys of different lengths, so that the test also covers keys that are a prefix of
    // another key.
    Bytes::from(vec![index / 3; 1 + usize::from(index % 3)])
}

fn decode_applied(applied: Option<Bytes>) -> u64 {
    applied.map_or(0, |applied| u64::from_be_bytes(applied[..].try_into().unwrap()))
}

impl<'a> Harness<'a> {
    fn new(disk: &'a dyn TestDisk) -> Self {
        let state = GroupState::open(disk.open(), GROUP).unwrap();
        Self { disk, state, frozen: None, model: Model::default() }
    }

    fn write(&mut self, index: u8, value: Option<u8>, is_new: bool) {
        let key = key(index);
        self.model.applied += 1;
        let mut write = self.state.write();
        match value.map(|value| Bytes::from(vec![value; usize::from(value)])) {
            Some(_) if is_new && self.model.current.contains_key(&key) => {}
            Some(value) => {
                self.model.current.insert(key.clone(), value.clone());
                if is_new { write.put_new(&key, value) } else { write.put(&key, value) }
            }
            None => {
                self.model.current.remove(&key);
                write.delete(&key);
            }
        }
        write.set_applied(Bytes::copy_from_slice(&self.model.applied.to_be_bytes()));
    }

    fn take(&mut self, index: u8) {
        let key = key(index);
        self.model.applied += 1;
        let mut write = self.state.write();
        assert_eq!(write.take(&key).unwrap(), self.model.current.remove(&key));
        write.set_applied(Bytes::copy_from_slice(&self.model.applied.to_be_bytes()));
    }

    fn freeze(&mut self) {
        let frozen = self.state.write().freeze();
        assert_eq!(frozen.is_some(), self.frozen.is_none());
        if let Some(frozen) = frozen {
            let current = || (self.model.current.clone(), self.model.applied);
            let (_, applied) = self.model.frozen.get_or_insert_with(current);
            assert_eq!(decode_applied(frozen.applied()), *applied);
            self.frozen = Some(frozen);
        }
    }

    fn commit(&mut self) {
        if let Some(frozen) = self.frozen.take() {
            self.state.commit(frozen).unwrap();
            (self.model.durable, self.model.durable_applied) = self.model.frozen.take().unwrap();
        }
    }

    fn crash(self) -> Self {
        drop(self.frozen);
        drop(self.state);
        let current = self.model.durable;
        let state = GroupState::open(self.disk.open(), GROUP).unwrap();
        let model = Model {
            durable: current.clone(),
            durable_applied: self.model.durable_applied,
            current,
            applied: self.model.durable_applied,
            frozen: None,
        };
        Self { disk: self.disk, state, frozen: None, model }
    }

    fn scan(&self, from: &[u8], to: &[u8], limit: usize) {
        let rows = self.state.read().scan(from, to, limit).unwrap();
        let in_range =
            self.model.current.iter().filter(|(key, _)| from <= &key[..] && &key[..] < to);
        let expected: Vec<_> =
            in_range.take(limit).map(|(key, value)| (key.clone(), value.clone())).collect();
        assert_eq!(rows, expected);
    }

    fn step(mut self, step: Step) -> Self {
        match step {
            Step::Put(key, value) => self.write(key, Some(value), false),
            Step::PutNew(key, value) => self.write(key, Some(value), true),
            Step::Delete(key) => self.write(key, None, false),
            Step::Take(key) => self.take(key),
            Step::Freeze => self.freeze(),
            Step::DropFrozen => self.frozen = None,
            Step::Commit => self.commit(),
            Step::Crash => return self.crash(),
            // A scrub must never report corruption in intact rows, however it interleaves with
            // checkpoints.
            Step::Scrub(rows) => self.state.scrub(rows).map(drop).unwrap(),
            Step::Scan(from, to, limit) => self.scan(&key(from), &key(to), limit),
        }
        self
    }

    fn assert_matches_model(&self) {
        self.scan(b"", &[0xff], usize::MAX);
        for index in 0..24 {
            let key = key(index);
            assert_eq!(self.state.read().get(&key).unwrap(), self.model.current.get(&key).cloned());
        }
        assert_eq!(decode_applied(self.state.applied()), self.model.applied);
        assert_eq!(decode_applied(self.state.durable_applied()), self.model.durable_applied);
    }
}

fn run(disk: &dyn TestDisk, steps: Vec<Step>) {
    let mut run = Harness::new(disk);
    for step in steps {
        run = run.step(step);
        run.assert_matches_model();
    }
    run.crash().assert_matches_model();
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 400, ..ProptestConfig::default() })]
    #[test]
    #[ignore = "slow"]
    fn group_state_matches_model_on_memory_store(steps in prop::collection::vec(step(), 1..120)) {
        run(&MemoryStateDisk::new(), steps);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 12, ..ProptestConfig::default() })]
    #[test]
    fn group_state_matches_model_on_sled_store(steps in prop::collection::vec(step(), 1..120)) {
        run(&tempfile::tempdir().unwrap(), steps);
    }

    /// A crash during a commit must leave the rows of either the previous or the new checkpoint,
    /// with the matching applied position.
    #[test]
    fn interrupted_commit_leaves_rows_consistent_with_applied_position(
        steps in prop::collection::vec(step(), 1..80),
        is_persisted in any::<bool>(),
    ) {
        let disk = MemoryStateDisk::new();
        let store = Arc::new(MemoryStore::open(&disk));
        let state = GroupState::open(store.clone(), GROUP).unwrap();
        let mut run = Harness { disk: &disk, state, frozen: None, model: Model::default() };
        for step in steps.into_iter().filter(|step| !matches!(step, Step::Crash)) {
            run = run.step(step);
        }
        // Complete any checkpoint that the random test steps left pending. The test can then start
        // a new checkpoint and simulate a crash during its commit.
        run.freeze();
        run.commit();
        run.write(0, Some(1), false);
        run.freeze();
        store.crash_after(0, if is_persisted { CrashOutcome::Persisted } else { CrashOutcome::Lost });
        run.state.commit(run.frozen.take().unwrap()).unwrap_err();
        if is_persisted {
            (run.model.durable, run.model.durable_applied) = run.model.frozen.take().unwrap();
        }
        run.crash().assert_matches_model();
    }
}
