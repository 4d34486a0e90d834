//! Corruption test for a state database whose internal sled log has several segments, all written
//! since sled was last opened.
//!
//! If a message in any segment except the last is unreadable, sled skips the message without an
//! error. sled then returns an older version of the affected page.

use std::{fs, path::Path, sync::Arc};

use bytes::Bytes;
use heliograph_storage::{
    GroupId, GroupState, RowsRead, RowsWrite, SledConfig, SledStore, StateOpenOutcome, StateStore,
};

use super::iteration_multiplier;
use crate::test_rng::TestRng;

const GROUP: GroupId = GroupId(4);
/// Each commit writes about 1 MiB to sled, so this fills three 8 MiB segments and starts a fourth.
const COMMITS: u8 = 24;
const ROWS: u32 = 4_000;
/// Long keys make sled grow quickly, because few rows fit in a page and sled stores one key per
/// page.
const KEY_BYTES: usize = 900;
const VALUE_BYTES: usize = 20;

type Rows = Vec<(Bytes, Bytes)>;

fn open(dir: &Path) -> (GroupState, StateOpenOutcome) {
    let (store, opened) = SledStore::open(dir, SledConfig::default()).unwrap();
    let store: Arc<dyn StateStore> = Arc::new(store);
    (GroupState::open(store, GROUP).unwrap(), opened)
}

fn rows(state: &GroupState) -> Rows {
    state.read().scan(b"", &[0xff], usize::MAX).unwrap()
}

fn fill(state: &GroupState) {
    for commit in 0..COMMITS {
        let mut write = state.write();
        for row in 0..ROWS {
            let key = Bytes::from(format!("{row:04}{:-<KEY_BYTES$}", ""));
            write.put(&key, Bytes::from(vec![commit; VALUE_BYTES + row as usize % 16]));
        }
        write.set_applied(Bytes::copy_from_slice(&[commit]));
        let frozen = write.freeze().unwrap();
        drop(write);
        state.commit(frozen).unwrap();
    }
}

fn copy_database(from: &Path, to: &Path) {
    fs::create_dir_all(to.join("blobs")).unwrap();
    for entry in fs::read_dir(from).unwrap().map(Result::unwrap) {
        if entry.file_type().unwrap().is_file() {
            fs::copy(entry.path(), to.join(entry.file_name())).unwrap();
        }
    }
}

#[test]
#[ignore = "slow"]
fn stale_pages_are_never_served_after_sled_corruption() {
    let dir = crate::scratch::dir();
    let intact_dir = dir.path().join("sound");
    let (state, _) = open(&intact_dir);
    fill(&state);
    let expected = rows(&state);
    assert_eq!(expected.len(), ROWS as usize);
    drop(state);
    let len = fs::metadata(intact_dir.join("db")).unwrap().len();
    assert!(len > 3 * (8 << 20), "the database should span several segments: {len} bytes");
    let mut rebuilt = 0;
    for seed in 0..4 * iteration_multiplier() {
        let mut rng = TestRng::new(seed);
        let corrupt_dir = dir.path().join("damaged");
        copy_database(&intact_dir, &corrupt_dir);
        let offset = rng.below(len) as usize;
        let mut content = fs::read(corrupt_dir.join("db")).unwrap();
        content[offset] ^= 1 << rng.below(8);
        fs::write(corrupt_dir.join("db"), content).unwrap();
        let (state, opened) = open(&corrupt_dir);
        match opened {
            StateOpenOutcome::Opened => {
                assert_eq!(rows(&state), expected, "seed {seed}: byte {offset}")
            }
            StateOpenOutcome::Rebuilt { moved_to } => {
                assert!(rows(&state).is_empty(), "seed {seed}: byte {offset}");
                rebuilt += 1;
                fs::remove_dir_all(moved_to).unwrap();
            }
        }
        drop(state);
        fs::remove_dir_all(&corrupt_dir).unwrap();
    }
    assert!(rebuilt > 0, "at least one bit flip should trigger a rebuild");
}
