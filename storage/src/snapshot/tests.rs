//! Tests of writing, streaming, installing and corrupting snapshots, on both the file and memory
//! backends.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::{Error, GroupId, GroupState, MemoryStateDisk, MemoryStore, RowsRead, RowsWrite};

const GROUP: GroupId = GroupId(2);

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn state(disk: &MemoryStateDisk) -> GroupState {
    GroupState::open(Arc::new(MemoryStore::open(disk)), GROUP).unwrap()
}

fn put_rows(state: &GroupState, rows: std::ops::Range<u32>, applied: &str) {
    let mut write = state.write();
    for row in rows {
        let value = vec![row as u8; (row as usize * 97) % 5000];
        write.put(&Bytes::from(format!("key {row:06}")), value.into());
    }
    write.set_applied(bytes(applied));
}

fn write(snapshots: &SnapshotStore, state: &GroupState) -> SnapshotInfo {
    let frozen = state.write().freeze().unwrap();
    snapshots.write(state, frozen).unwrap()
}

fn all_rows(state: &GroupState) -> Vec<(Bytes, Bytes)> {
    state.read().scan(b"", &[0xff], usize::MAX).unwrap()
}

fn transfer_snapshot(
    from: &SnapshotStore,
    info: &SnapshotInfo,
    to: &SnapshotStore,
) -> SnapshotInfo {
    let mut receiver = to.receive(info.group, info.applied.clone(), info.bytes).unwrap();
    while receiver.offset() < info.bytes {
        let offset = receiver.offset();
        receiver.append(offset, from.read_chunk(info, offset, 100_001).unwrap()).unwrap();
        let duplicate = receiver.append(offset, bytes("x"));
        assert!(matches!(duplicate, Err(Error::OutOfOrder { .. })));
    }
    assert_eq!(from.read_chunk(info, info.bytes, 9).unwrap(), Bytes::new());
    receiver.finish().unwrap()
}

fn assert_installed_snapshot_replaces_all_rows(from: &SnapshotStore, to: &SnapshotStore) {
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..700, "at 7");
    let info = write(from, &source);
    assert_eq!(from.current(GROUP), Some(info.clone()));

    let target_disk = MemoryStateDisk::new();
    let target = state(&target_disk);
    put_rows(&target, 500..900, "at 3");
    let frozen = target.write().freeze().unwrap();
    target.commit(frozen).unwrap();
    put_rows(&target, 900..910, "at 4");
    let received = transfer_snapshot(from, &info, to);
    to.install(&target, &received).unwrap();
    assert_eq!(all_rows(&target), all_rows(&source));
    assert_eq!(target.applied(), Some(bytes("at 7")));
    assert_eq!(target.durable_applied(), Some(bytes("at 7")));

    let reopened = state(&target_disk);
    assert_eq!(all_rows(&reopened), all_rows(&source));
    let frozen = reopened.write().freeze().unwrap();
    reopened.commit(frozen).unwrap();
    assert_eq!(target_disk.rows().len(), 700 + 1, "the old generation's rows should be deleted");
}

#[test]
fn installing_streamed_memory_snapshot_replaces_all_rows() {
    let open = || SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    assert_installed_snapshot_replaces_all_rows(&open(), &open());
}

#[test]
fn installing_streamed_file_snapshot_replaces_all_rows() {
    let dirs = [tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap()];
    let [from, to] = dirs.each_ref().map(|dir| SnapshotStore::open(dir.path()).unwrap());
    assert_installed_snapshot_replaces_all_rows(&from, &to);
}

/// A snapshot store under test, with its temporary directory if it has one.
struct TestBackend {
    snapshots: SnapshotStore,
    _dir: Option<tempfile::TempDir>,
}

fn backends() -> [TestBackend; 2] {
    let dir = tempfile::tempdir().unwrap();
    let files = SnapshotStore::open(dir.path()).unwrap();
    let memory = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    [
        TestBackend { snapshots: files, _dir: Some(dir) },
        TestBackend { snapshots: memory, _dir: None },
    ]
}

#[test]
fn freeze_is_blocked_while_snapshot_is_written() {
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..10, "at 1");
    let frozen = source.write().freeze().unwrap();
    let pinned = source.commit_and_pin(frozen).unwrap();
    put_rows(&source, 10..20, "at 2");
    assert!(source.write().freeze().is_none());
    assert_eq!(pinned.rows_after(None, 99).unwrap().len(), 10);
    assert_eq!(pinned.applied(), Some(&bytes("at 1")));
    drop(pinned);
    assert!(source.write().freeze().is_some());
}

#[test]
fn snapshot_excludes_rows_written_after_freeze() {
    for TestBackend { snapshots, .. } in backends() {
        let source = state(&MemoryStateDisk::new());
        put_rows(&source, 0..10, "at 1");
        let frozen = source.write().freeze().unwrap();
        put_rows(&source, 10..20, "at 2");
        let info = snapshots.write(&source, frozen).unwrap();
        assert_eq!(info.applied, bytes("at 1"));
        let target = state(&MemoryStateDisk::new());
        snapshots.install(&target, &info).unwrap();
        assert_eq!(all_rows(&target).len(), 10);
        assert_eq!(all_rows(&source).len(), 20);
    }
}

#[test]
fn empty_snapshot_is_written_and_installed() {
    for TestBackend { snapshots, .. } in backends() {
        let source = state(&MemoryStateDisk::new());
        source.write().set_applied(bytes("at 1"));
        let info = write(&snapshots, &source);
        let target = state(&MemoryStateDisk::new());
        put_rows(&target, 0..3, "at 0");
        snapshots.install(&target, &info).unwrap();
        assert_eq!(all_rows(&target), []);
        assert_eq!(target.applied(), Some(bytes("at 1")));
    }
}

#[test]
fn replaced_snapshot_stays_readable_until_fully_read() {
    for TestBackend { snapshots, .. } in backends() {
        let source = state(&MemoryStateDisk::new());
        put_rows(&source, 0..100, "at 1");
        let first = write(&snapshots, &source);
        let head = snapshots.read_chunk(&first, 0, 100).unwrap();
        assert_eq!(head.len(), 100);
        put_rows(&source, 100..200, "at 2");
        let second = write(&snapshots, &source);
        assert_eq!(snapshots.current(GROUP), Some(second.clone()));
        snapshots.read_chunk(&first, 100, usize::MAX).unwrap();
        let result = snapshots.read_chunk(&first, 0, 100);
        assert!(matches!(result, Err(Error::SnapshotSuperseded)), "{result:?}");
        put_rows(&source, 200..300, "at 3");
        write(&snapshots, &source);
        let result = snapshots.read_chunk(&second, 0, 100);
        assert!(
            matches!(result, Err(Error::SnapshotSuperseded)),
            "a replaced snapshot without readers should be closed: {result:?}"
        );
    }
}

#[test]
fn received_snapshot_installs_after_newer_snapshot_is_written() {
    for TestBackend { snapshots, .. } in backends() {
        let source = state(&MemoryStateDisk::new());
        put_rows(&source, 0..50, "at 9");
        let peer = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
        let info = write(&peer, &source);
        let target = state(&MemoryStateDisk::new());
        put_rows(&target, 0..5, "at 3");
        let received = transfer_snapshot(&peer, &info, &snapshots);
        write(&snapshots, &target);
        snapshots.install(&target, &received).unwrap();
        assert_eq!(all_rows(&target), all_rows(&source));
    }
}

#[test]
fn memtable_frozen_before_install_is_discarded_on_commit() {
    for TestBackend { snapshots, .. } in backends() {
        let source = state(&MemoryStateDisk::new());
        put_rows(&source, 0..50, "at 9");
        let info = write(&snapshots, &source);
        let disk = MemoryStateDisk::new();
        let target = state(&disk);
        put_rows(&target, 60..70, "at 3");
        let frozen = target.write().freeze().unwrap();
        snapshots.install(&target, &info).unwrap();
        target.commit(frozen).unwrap();
        assert_eq!(all_rows(&target), all_rows(&source));
        let reopened = state(&disk);
        assert_eq!(all_rows(&reopened), all_rows(&source));
        assert_eq!(reopened.applied(), Some(bytes("at 9")));
    }
}

/// A crash at any commit of an install must leave either the old or the new rows, and the install
/// must be repeatable.
#[test]
fn crash_during_install_leaves_old_or_new_rows() {
    let snapshots = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    let source = state(&MemoryStateDisk::new());
    let mut write_rows = source.write();
    for row in 0..300_u32 {
        write_rows.put(&Bytes::from(format!("new {row:04}")), vec![1; 60_000].into());
    }
    write_rows.set_applied(bytes("at 9"));
    drop(write_rows);
    let info = write(&snapshots, &source);
    let mut seen = [0; 2];
    for outcome in [crate::CrashOutcome::Persisted, crate::CrashOutcome::Lost] {
        for commits in 0.. {
            let disk = MemoryStateDisk::new();
            let old = state(&disk);
            put_rows(&old, 0..40, "at 3");
            let frozen = old.write().freeze().unwrap();
            old.commit(frozen).unwrap();
            let old_rows = all_rows(&old);

            let store = Arc::new(MemoryStore::open(&disk));
            let target = GroupState::open(store.clone(), GROUP).unwrap();
            store.crash_after(commits, outcome);
            let is_done = snapshots.install(&target, &info).is_ok();
            let reopened = state(&disk);
            if reopened.applied() == Some(bytes("at 9")) {
                assert_eq!(all_rows(&reopened), all_rows(&source));
                seen[1] += 1;
            } else {
                assert_eq!(reopened.applied(), Some(bytes("at 3")));
                assert_eq!(all_rows(&reopened), old_rows);
                seen[0] += 1;
            }
            snapshots.install(&reopened, &info).unwrap();
            assert_eq!(all_rows(&reopened), all_rows(&source));
            if is_done {
                break;
            }
        }
    }
    assert!(seen[0] >= 4 && seen[1] >= 2, "{seen:?}");
}

#[test]
fn failed_install_preserves_rows_and_allows_checkpoints() {
    let snapshots = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..50, "at 9");
    let info = write(&snapshots, &source);
    let store = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
    let target = GroupState::open(store.clone(), GROUP).unwrap();
    put_rows(&target, 60..70, "at 3");
    store.fail_after(0, Error::Closed);
    snapshots.install(&target, &info).unwrap_err();
    assert_eq!(target.applied(), Some(bytes("at 3")));
    assert_eq!(all_rows(&target).len(), 10);
    assert!(target.write().freeze().is_some());
}

#[test]
fn crash_during_snapshot_write_preserves_previous_snapshot() {
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory(&disk).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..50, "at 1");
    let first = write(&snapshots, &source);
    snapshots.crash();
    put_rows(&source, 50..60, "at 2");
    let frozen = source.write().freeze().unwrap();
    assert!(matches!(snapshots.write(&source, frozen), Err(Error::Closed)));
    let reopened = SnapshotStore::open_memory(&disk).unwrap();
    assert_eq!(reopened.current(GROUP), Some(first));
}

#[test]
fn open_finds_latest_snapshot_and_removes_stale_files() {
    let dir = tempfile::tempdir().unwrap();
    let names = || {
        let entries = std::fs::read_dir(dir.path()).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    };
    let snapshots = SnapshotStore::open(dir.path()).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..50, "at 1");
    write(&snapshots, &source);
    let old = std::fs::read(dir.path().join("2-1.snapshot")).unwrap();
    put_rows(&source, 50..60, "at 2");
    let second = write(&snapshots, &source);
    assert_eq!(names(), ["2-2.snapshot"]);
    let unfinished = snapshots.receive(GROUP, bytes("at 5"), 10).unwrap();
    assert_eq!(names().len(), 2);
    drop(unfinished);
    assert_eq!(names(), ["2-2.snapshot"]);
    drop(snapshots);
    std::fs::write(dir.path().join("2-1.snapshot"), old).unwrap();
    std::fs::write(dir.path().join("7.part"), b"half").unwrap();
    std::fs::write(dir.path().join("note.txt"), b"not ours").unwrap();
    let snapshots = SnapshotStore::open(dir.path()).unwrap();
    assert_eq!(names(), ["2-2.snapshot", "note.txt"]);
    assert_eq!(snapshots.current(GROUP), Some(second.clone()));
    assert_eq!(snapshots.current(GroupId(9)), None);
    let target = state(&MemoryStateDisk::new());
    snapshots.install(&target, &second).unwrap();
    assert_eq!(all_rows(&target).len(), 60);
}

/// A corrupt or truncated file must never be installed or accepted by a peer.
#[test]
fn corrupt_or_truncated_snapshot_is_rejected() {
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory(&disk).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..120, "at 1");
    let info = write(&snapshots, &source);
    drop(snapshots);
    let name = "2-1.snapshot";
    let intact = disk.files()[name].to_vec();
    let len = intact.len();
    assert!(len > 3 * 65_536, "the snapshot should span several blocks");
    let flips = (0..len).step_by(1_777).chain([0, 8, 12, 16, 65_535, 65_536, len - 1]);
    let mut cases: Vec<Vec<u8>> = flips
        .map(|offset| {
            let mut flipped = intact.clone();
            flipped[offset] ^= 1;
            flipped
        })
        .collect();
    cases.extend([0, 1, 4, 5, 65_536, 2 * 65_536, len - 1].map(|offset| intact[..offset].to_vec()));
    let swapped = [&intact[..65_536], &intact[131_072..196_608], &intact[65_536..131_072]].concat();
    cases.push([&swapped[..], &intact[196_608..]].concat());
    cases.push([&intact[..], &[0; 100]].concat());
    for content in cases {
        disk.wipe();
        disk.overwrite(name, content.clone().into());
        let reopened = SnapshotStore::open_memory(&disk).unwrap();
        let Some(found) = reopened.current(GROUP) else {
            assert!(disk.files().contains_key("2-1.damaged"));
            continue;
        };
        let target = state(&MemoryStateDisk::new());
        put_rows(&target, 0..3, "at 0");
        let result = reopened.install(&target, &found);
        assert!(matches!(result, Err(Error::Corruption { .. })), "{result:?}");
        assert_eq!(all_rows(&target).len(), 3);
        assert_eq!(target.applied(), Some(bytes("at 0")));

        let peer = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
        let bytes = content.len() as u64;
        let mut receiver = peer.receive(GROUP, info.applied.clone(), bytes).unwrap();
        receiver.append(0, content.into()).unwrap();
        assert!(matches!(receiver.finish(), Err(Error::Corruption { .. })));
        assert_eq!(peer.current(GROUP), None);
    }
}

#[test]
fn read_chunk_fails_on_corrupt_block() {
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory(&disk).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..120, "at 1");
    write(&snapshots, &source);
    let mut content = disk.files()["2-1.snapshot"].to_vec();
    content[70_000] ^= 1;
    disk.overwrite("2-1.snapshot", content.into());
    let snapshots = SnapshotStore::open_memory(&disk).unwrap();
    let info = snapshots.current(GROUP).unwrap();
    assert!(matches!(snapshots.verify(&info), Err(Error::Corruption { offset: 65_536, .. })));
    assert_eq!(snapshots.read_chunk(&info, 0, 65_536).unwrap().len(), 65_536);
    let result = snapshots.read_chunk(&info, 60_000, 6_000);
    assert!(matches!(result, Err(Error::Corruption { offset: 65_536, .. })), "{result:?}");
    assert_eq!(snapshots.read_chunk(&info, 131_072, 10).unwrap().len(), 10);
}

#[test]
fn received_snapshot_with_mismatched_metadata_is_rejected() {
    let peer = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..20, "at 1");
    let info = write(&peer, &source);
    let content = peer.read_chunk(&info, 0, usize::MAX).unwrap();
    for TestBackend { snapshots, .. } in backends() {
        let receive = |group, applied, bytes| snapshots.receive(group, to_bytes(applied), bytes);
        for (group, applied) in [(GroupId(3), "at 1"), (GROUP, "at 2")] {
            let mut receiver = receive(group, applied, info.bytes).unwrap();
            receiver.append(0, content.clone()).unwrap();
            assert!(matches!(receiver.finish(), Err(Error::Corruption { .. })));
        }
        let mut short = receive(GROUP, "at 1", info.bytes + 1).unwrap();
        short.append(0, content.clone()).unwrap();
        let Err(Error::OutOfOrder { expected, actual }) = short.finish() else {
            panic!("finishing an incomplete transfer should fail as out of order")
        };
        assert_eq!((expected, actual), (info.bytes, info.bytes + 1));
        let mut long = receive(GROUP, "at 1", info.bytes - 1).unwrap();
        assert!(matches!(long.append(0, content.clone()), Err(Error::TooLarge { .. })));
        let huge = snapshots.receive(GROUP, vec![0; 1 << 20].into(), 9);
        assert!(matches!(huge, Err(Error::TooLarge { .. })));
        assert_eq!(snapshots.current(GROUP), None);
    }
}

fn to_bytes(text: &str) -> Bytes {
    bytes(text)
}

#[test]
fn remove_deletes_snapshot_file() {
    let dir = tempfile::tempdir().unwrap();
    let snapshots = SnapshotStore::open(dir.path()).unwrap();
    let source = state(&MemoryStateDisk::new());
    put_rows(&source, 0..20, "at 1");
    let info = write(&snapshots, &source);
    snapshots.verify(&info).unwrap();
    snapshots.remove(GROUP);
    assert_eq!(snapshots.current(GROUP), None);
    assert!(matches!(snapshots.verify(&info), Err(Error::SnapshotSuperseded)));
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn format_is_stable() {
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory(&disk).unwrap();
    let source = state(&MemoryStateDisk::new());
    let mut rows = source.write();
    rows.put(&bytes("a"), bytes("1"));
    rows.put(&bytes("bc"), Bytes::new());
    rows.set_applied(bytes("at 7"));
    drop(rows);
    write(&snapshots, &source);
    let hex: String =
        disk.files()["2-1.snapshot"].iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = concat!(
        "48454c494f534e50", // magic bytes `HELIOSNP`
        "00000001",         // format version
        "00000002",         // id of the Raft group
        "00000004",         // length of the applied log position, in bytes
        "61742037",         // applied position "at 7"
        "01",
        "0001",
        "00000001",
        "61",
        "31", // row with key "a" and value "1"
        "01",
        "0002",
        "00000000",
        "6263", // row with key "bc" and an empty value
        "00",
        "0000000000000002", // trailer with a row count of 2
        "1959f8b6"          // CRC-32C of block 0
    );
    assert_eq!(hex, expected);
}
