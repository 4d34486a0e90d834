//! Tests of encrypted snapshots: no plaintext on disk, unchanged bytes for peers, and key
//! retirement.

use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::{
    Error, GroupId, GroupState, Keyring, MemoryKeyDisk, MemoryStateDisk, MemoryStore,
    RetirementProgress, RowsRead, RowsWrite,
};

const GROUP: GroupId = GroupId(2);
const FILE_NAME: &str = "2-1.snapshot";

fn keys(disk: &MemoryKeyDisk, fill: u8) -> Keyring {
    Keyring::open_memory(disk, Box::new(move |bytes| bytes.fill(fill)), 0).unwrap()
}

fn state() -> GroupState {
    let store = MemoryStore::open(&MemoryStateDisk::new());
    GroupState::open(Arc::new(store), GROUP).unwrap()
}

fn source(rows: u32, marker: &str) -> GroupState {
    let state = state();
    let mut write = state.write();
    for row in 0..rows {
        let value = format!("{marker} {row} ").repeat(200);
        write.put(&Bytes::from(format!("key {row:06}")), value.into());
    }
    write.set_applied(Bytes::from(format!("at {rows}")));
    drop(write);
    state
}

fn write(snapshots: &SnapshotStore, state: &GroupState) -> SnapshotInfo {
    let frozen = state.write().freeze().unwrap();
    snapshots.write(state, frozen).unwrap()
}

fn content(from: &SnapshotStore, info: &SnapshotInfo, chunk: usize) -> Vec<u8> {
    let mut out = Vec::new();
    while (out.len() as u64) < info.bytes {
        out.extend_from_slice(&from.read_chunk(info, out.len() as u64, chunk).unwrap());
    }
    out
}

fn contains(bytes: &[u8], text: &[u8]) -> bool {
    bytes.windows(text.len()).any(|window| window == text)
}

fn all_rows(state: &GroupState) -> Vec<(Bytes, Bytes)> {
    state.read().scan(b"", &[0xff], usize::MAX).unwrap()
}

#[test]
fn encrypted_snapshot_hides_plaintext_and_streams_decrypted_bytes() {
    let source = source(300, "secret");
    let plain = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    let expected = write(&plain, &source);
    let disk = MemorySnapshotDisk::new();
    let encrypted =
        SnapshotStore::open_memory_encrypted(&disk, keys(&MemoryKeyDisk::new(), 7)).unwrap();
    let info = write(&encrypted, &source);
    assert_eq!(info.bytes, expected.bytes);
    assert!(info.bytes > 5 * 65_536);
    let bytes = content(&plain, &expected, 99_991);
    for chunk in [1_000, 65_536, 65_560, 1 << 20] {
        assert_eq!(content(&encrypted, &info, chunk), bytes, "chunks of {chunk}");
    }
    assert!(contains(&bytes, b"secret") && !contains(&disk.files()[FILE_NAME], b"secret"));
    encrypted.verify(&info).unwrap();

    let dir = tempfile::tempdir().unwrap();
    let local = keys(&MemoryKeyDisk::new(), 9);
    let peer = SnapshotStore::open_encrypted(dir.path(), local).unwrap();
    let mut receiver = peer.receive(GROUP, info.applied.clone(), info.bytes).unwrap();
    for (index, chunk) in bytes.chunks(50_001).enumerate() {
        receiver.append(index as u64 * 50_001, Bytes::copy_from_slice(chunk)).unwrap();
    }
    let received = receiver.finish().unwrap();
    let target = state();
    peer.install(&target, &received).unwrap();
    assert_eq!(all_rows(&target), all_rows(&source));
    assert_eq!(content(&peer, &received, 7_777), bytes);
    assert!(!contains(&std::fs::read(dir.path().join(FILE_NAME)).unwrap(), b"secret"));
}

/// Checks that an encrypted snapshot is rejected if it is corrupt or truncated. One case replaces a
/// block with a block from another snapshot of the same group and key.
#[test]
fn corrupt_truncated_or_swapped_block_is_rejected() {
    let key_disk = MemoryKeyDisk::new();
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory_encrypted(&disk, keys(&key_disk, 7)).unwrap();
    write(&snapshots, &source(90, "older"));
    let older = disk.files()[FILE_NAME].to_vec();
    snapshots.remove(GROUP);
    let info = write(&snapshots, &source(90, "newer"));
    let intact = disk.files()[FILE_NAME].to_vec();
    assert_eq!(intact.len(), older.len());
    let len = intact.len();
    let flip = |offset: usize| {
        let mut flipped = intact.clone();
        flipped[offset] ^= 1;
        flipped
    };
    let boundaries = [0, 7, 8, 12, 16, 31, 32, 39, 40, 65_591, 65_592, len - 5, len - 1];
    let mut cases: Vec<Vec<u8>> = (0..len).step_by(4_001).chain(boundaries).map(flip).collect();
    cases.extend([0, 31, 32, 33, 60, 65_592, len - 1].map(|offset| intact[..offset].to_vec()));
    let block = 32 + 65_560..32 + 2 * 65_560;
    let mut swapped = intact.clone();
    swapped[block.clone()].copy_from_slice(&older[block.clone()]);
    assert_ne!(swapped, intact);
    cases.push(swapped.clone());
    cases.push([&intact[..32], &intact[block], &intact[32..]].concat());
    for (case, content) in cases.into_iter().enumerate() {
        disk.wipe();
        disk.overwrite(FILE_NAME, content.into());
        let reopened = SnapshotStore::open_memory_encrypted(&disk, keys(&key_disk, 7)).unwrap();
        let Some(found) = reopened.current(GROUP) else { continue };
        let result = reopened.install(&state(), &found);
        assert!(matches!(result, Err(Error::Corruption { .. })), "{case}: {result:?} {info:?}");
    }
    // Check that a scrub reports the exact file offset of the block that came from another
    // snapshot.
    disk.overwrite(FILE_NAME, swapped.into());
    let reopened = SnapshotStore::open_memory_encrypted(&disk, keys(&key_disk, 7)).unwrap();
    let found = reopened.current(GROUP).unwrap();
    assert!(reopened.scrub(&found, 0, 65_536).is_ok());
    let scrubbed = reopened.scrub(&found, 65_536, 65_536);
    assert!(matches!(scrubbed, Err(Error::Corruption { offset: 65_592, .. })), "{scrubbed:?}");
}

fn retire_old_keys(keys: &Keyring) {
    while keys.retire_step().unwrap() != RetirementProgress::Complete {}
}

#[test]
fn snapshot_stays_readable_while_reencrypted_with_new_key() {
    let dir = tempfile::tempdir().unwrap();
    let source = source(200, "secret");
    let info = write(&SnapshotStore::open(dir.path()).unwrap(), &source);
    let file = dir.path().join(FILE_NAME);
    assert!(contains(&std::fs::read(&file).unwrap(), b"secret"));

    let key_disk = MemoryKeyDisk::new();
    let keyring = keys(&key_disk, 7);
    let snapshots = SnapshotStore::open_encrypted(dir.path(), keyring.clone()).unwrap();
    assert_eq!(
        snapshots.current(GROUP),
        Some(info.clone()),
        "an unencrypted snapshot should be readable"
    );
    let bytes = content(&snapshots, &info, 1 << 20);
    let head = snapshots.read_chunk(&info, 0, 70_000).unwrap();
    for epoch in 1..3 {
        let old_key_id = keyring.status().unwrap().current;
        keyring.rotate(epoch).unwrap();
        retire_old_keys(&keyring);
        assert!(!key_disk.files().contains_key(&old_key_id));
        assert!(!contains(&std::fs::read(&file).unwrap(), b"secret"));
        assert_eq!(snapshots.current(GROUP), Some(info.clone()));
        let rest = snapshots.read_chunk(&info, 70_000, 1 << 22).unwrap();
        assert_eq!([&head[..], &rest[..]].concat(), bytes);
    }
    drop(snapshots);
    let snapshots = SnapshotStore::open_encrypted(dir.path(), keys(&key_disk, 8)).unwrap();
    let target = state();
    snapshots.install(&target, &info).unwrap();
    assert_eq!(all_rows(&target), all_rows(&source));
}

#[test]
fn unfinished_receive_does_not_block_key_retirement() {
    let plain = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
    let info = write(&plain, &source(50, "secret"));
    let bytes = Bytes::from(content(&plain, &info, 1 << 20));
    let key_disk = MemoryKeyDisk::new();
    let keyring = keys(&key_disk, 7);
    let local =
        SnapshotStore::open_memory_encrypted(&MemorySnapshotDisk::new(), keyring.clone()).unwrap();
    let receive = || local.receive(GROUP, info.applied.clone(), info.bytes).unwrap();
    let mut early = receive();
    early.append(0, bytes.clone()).unwrap();
    keyring.rotate(1).unwrap();
    retire_old_keys(&keyring);
    assert_eq!(key_disk.files().len(), 1);
    assert!(matches!(early.finish(), Err(Error::SnapshotSuperseded)));
    let mut late = receive();
    late.append(0, bytes).unwrap();
    let received = late.finish().unwrap();
    local.verify(&received).unwrap();
}

#[test]
fn missing_key_quarantines_snapshot() {
    let key_disk = MemoryKeyDisk::new();
    let disk = MemorySnapshotDisk::new();
    let snapshots = SnapshotStore::open_memory_encrypted(&disk, keys(&key_disk, 7)).unwrap();
    write(&snapshots, &source(9, "secret"));
    drop(snapshots);
    let key_id = key_disk.files().into_keys().next().unwrap();
    drop(keys(&key_disk, 8));
    key_disk.remove(key_id);
    let snapshots = SnapshotStore::open_memory_encrypted(&disk, keys(&key_disk, 8)).unwrap();
    assert_eq!(snapshots.current(GROUP), None);
    assert!(disk.files().contains_key("2-1.damaged"));
}

#[test]
fn encrypted_format_is_stable() {
    let disk = MemorySnapshotDisk::new();
    let snapshots =
        SnapshotStore::open_memory_encrypted(&disk, keys(&MemoryKeyDisk::new(), 7)).unwrap();
    let source = state();
    let mut rows = source.write();
    rows.put(&Bytes::from_static(b"a"), Bytes::from_static(b"1"));
    rows.put(&Bytes::from_static(b"bc"), Bytes::new());
    rows.set_applied(Bytes::from_static(b"at 7"));
    drop(rows);
    write(&snapshots, &source);
    let hex: String = disk.files()[FILE_NAME].iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = concat!(
        "48454c494f5345410000000107070708000000000000000000000000eb1e8714", // header
        "0100000000000000",                                                 // nonce counter
        "77df3f834bfda6b1c6e458df9066e564a62bb651c7a8809a1063b288fed1ae02", // ciphertext
        "45392720d66167b9a59feb67270ad470fa5b7a",
        "a13b14f6b4f4585dc7bd9366c516a705", // authentication tag
        "94bfd819",                         // checksum
    );
    assert_eq!(hex, expected);
}
