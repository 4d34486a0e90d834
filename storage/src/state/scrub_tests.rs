//! Tests that detect stale or missing rows whose individual checksums are valid.

use std::sync::Arc;

use bytes::Bytes;

use super::{contract_tests::bytes, *};
use crate::{Error, GroupId, MemorySnapshotDisk, RowsRead, RowsWrite, SnapshotStore};

const GROUP: GroupId = GroupId(3);
const ROWS: u32 = 40;

fn key(row: u32) -> Bytes {
    bytes(&format!("key {row:03}"))
}

/// Returns a group whose rows are all in the store, with empty memtables.
fn populated_state(disk: &MemoryStateDisk) -> GroupState {
    let state = GroupState::open(Arc::new(MemoryStore::open(disk)), GROUP).unwrap();
    for value in ["old", "new"] {
        let mut write = state.write();
        (0..ROWS).for_each(|row| write.put(&key(row), bytes(value)));
        write.set_applied(bytes(value));
        let frozen = write.freeze().unwrap();
        drop(write);
        state.commit(frozen).unwrap();
    }
    state
}

fn scrub_all(state: &GroupState, rows: usize) -> Result<u64, Error> {
    let mut bytes = 0;
    loop {
        let step = state.scrub(rows)?;
        bytes += step.bytes;
        if step.is_last {
            return Ok(bytes);
        }
    }
}

/// Returns the full key under which the row `key` is stored on `disk`, including the prefix that
/// the store adds.
fn stored_key(disk: &MemoryStateDisk, key: &Bytes) -> Bytes {
    let rows = disk.rows();
    rows.iter().map(|(key, _)| key).find(|stored_key| stored_key.ends_with(key)).unwrap().clone()
}

/// Returns three row changes that simulate reading an outdated page from disk: a row has an old
/// value, a row is missing, and a deleted row reappears.
fn stale_writes(disk: &MemoryStateDisk) -> [(Bytes, Option<Bytes>); 3] {
    let store_key = stored_key(disk, &key(17));
    let mut deleted_key = store_key.to_vec();
    deleted_key.push(b'x');
    [
        (store_key.clone(), Some(bytes("old"))),
        (store_key, None),
        (deleted_key.into(), Some(bytes("deleted since"))),
    ]
}

#[test]
fn intact_rows_pass_scrub() {
    let disk = MemoryStateDisk::new();
    let state = populated_state(&disk);
    for rows in [1, 7, ROWS as usize, 1000] {
        assert!(scrub_all(&state, rows).unwrap() > u64::from(ROWS) * 10);
    }
}

#[test]
fn scrub_detects_stale_row() {
    for kind in 0..3 {
        let disk = MemoryStateDisk::new();
        let state = populated_state(&disk);
        let (store_key, value) = stale_writes(&disk)[kind].clone();
        disk.overwrite(&store_key, value);
        assert!(matches!(scrub_all(&state, 7), Err(Error::Corruption { .. })), "kind {kind}");
        let mut write = state.write();
        write.put(&key(1), bytes("newer"));
        let frozen = write.freeze().unwrap();
        drop(write);
        assert!(
            matches!(state.commit(frozen), Err(Error::FailSafe)),
            "kind {kind}: commits should fail after corruption"
        );
        assert!(
            matches!(scrub_all(&state, 100), Err(Error::Corruption { .. })),
            "kind {kind}: a second scrub should also fail"
        );
    }
}

#[test]
fn snapshot_write_fails_on_stale_rows() {
    for kind in 0..3 {
        let disk = MemoryStateDisk::new();
        let state = populated_state(&disk);
        let (store_key, value) = stale_writes(&disk)[kind].clone();
        disk.overwrite(&store_key, value);
        let files = MemorySnapshotDisk::new();
        let snapshots = SnapshotStore::open_memory(&files).unwrap();
        let frozen = state.write().freeze().unwrap();
        let result = snapshots.write(&state, frozen);
        assert!(matches!(result, Err(Error::Corruption { .. })), "kind {kind}: {result:?}");
        assert!(files.files().is_empty());
    }
}

#[test]
fn database_with_stale_rows_is_rebuilt_on_open() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("state");
    // Verify all rows at startup. The modified rows have valid checksums and the index matches its
    // digest, so only the digests over all rows can detect the changes.
    let config = SledConfig { verify_rows: true, ..SledConfig::default() };
    let open = || SledStore::open(&path, config.clone()).unwrap();
    for kind in 0..5 {
        let (store, _) = open();
        let store: Arc<dyn StateStore> = Arc::new(store);
        let state = GroupState::open(Arc::clone(&store), GROUP).unwrap();
        let mut write = state.write();
        (0..ROWS).for_each(|row| write.put(&key(row), bytes("new")));
        write.set_applied(bytes("at 1"));
        let frozen = write.freeze().unwrap();
        drop(write);
        state.commit(frozen).unwrap();
        drop((state, store));
        let (store, outcome) = open();
        assert_eq!(outcome, StateOpenOutcome::Opened, "kind {kind}");
        let rows = store.scan(&[0, 0, 0x30, 1], &[0, 0, 0x30, 2], 99).unwrap();
        let group = [0, 0, 0, 0, 0, 0, 0, 3];
        match kind {
            0 => store.overwrite(&rows[5].0, Some(b"old")),
            1 => store.overwrite(&rows[5].0, None),
            2 => store.overwrite(&[&rows[5].0[..], b"x"].concat(), Some(b"deleted since")),
            // Cases 3 and 4 corrupt the Raft group's metadata row. Case 3 deletes the row, and case
            // 4 replaces the row with an outdated version.
            3 => store.overwrite(&group, None),
            _ => {
                let row = keys::GroupMetaRow::decode(GROUP, &store.get(&group).unwrap().unwrap());
                let row = keys::GroupMetaRow { applied: Some(bytes("at 0")), ..row.unwrap() };
                store.overwrite(&group, Some(&row.encode()));
            }
        }
        drop(store);
        let (store, outcome) = open();
        assert!(matches!(outcome, StateOpenOutcome::Rebuilt { .. }), "kind {kind}: {outcome:?}");
        assert!(store.scan(b"", &[0xff], 99).unwrap().len() < 2);
    }
}

#[test]
fn erase_deletes_corrupt_rows() {
    let dir = tempfile::tempdir().unwrap();
    let (store, _) = SledStore::open(&dir.path().join("state"), SledConfig::default()).unwrap();
    let store = Arc::new(store);
    let state = GroupState::open(store.clone(), GROUP).unwrap();
    let mut write = state.write();
    // Use a value that is large enough to be stored outside its page of rows. The test can then
    // corrupt only this value. Corrupting the page itself would make the whole database fail.
    write.put(&bytes("a"), vec![1; 9_000].into());
    write.set_applied(bytes("at 1"));
    let frozen = write.freeze().unwrap();
    drop(write);
    state.commit(frozen).unwrap();
    let path = dir.path().join("state/values.00000001");
    let mut content = std::fs::read(&path).unwrap();
    content[5_000] ^= 1;
    std::fs::write(&path, content).unwrap();
    state.erase().unwrap();
    let state = GroupState::open(store, GROUP).unwrap();
    assert_eq!(state.applied(), None);
    assert_eq!(state.read().scan(b"", &[0xff], 9).unwrap(), []);
    assert!(scrub_all(&state, 9).is_ok());
}
