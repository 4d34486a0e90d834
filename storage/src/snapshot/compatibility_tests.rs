//! Checks the snapshot format against the fixtures. The log and key file tests
//! use the examples in `docs/reference/` instead.

#[path = "../../../fixtures/compat.rs"]
mod compat;

use std::sync::Arc;

use bytes::Bytes;

use self::compat::Format;
use super::{MemorySnapshotDisk, SnapshotStore};
use crate::{
    GroupId, GroupState, Keyring, MemoryKeyDisk, MemoryStateDisk, MemoryStore, RowsRead, RowsWrite,
};

const GROUP: GroupId = GroupId(2);
const FILE_NAME: &str = "2-1.snapshot";
const ROWS: [(&[u8], &[u8]); 3] = [(b"a", b"first"), (b"b", b""), (b"c\xff", b"third")];

/// Returns a deterministic keyring.
fn keys() -> Keyring {
    Keyring::open_memory(&MemoryKeyDisk::new(), Box::new(|bytes| bytes.fill(7)), 0).unwrap()
}

fn state() -> GroupState {
    let store = MemoryStore::open(&MemoryStateDisk::new());
    GroupState::open(Arc::new(store), GROUP).unwrap()
}

fn file(keys: Keyring) -> Vec<u8> {
    let state = state();
    let mut write = state.write();
    for (key, value) in ROWS {
        write.put(&Bytes::from_static(key), Bytes::from_static(value));
    }
    write.set_applied("position".into());
    let frozen = write.freeze().unwrap();
    drop(write);
    let disk = MemorySnapshotDisk::new();
    SnapshotStore::open_memory_encrypted(&disk, keys).unwrap().write(&state, frozen).unwrap();
    disk.files()[FILE_NAME].to_vec()
}

fn is_readable(file: &[u8], keys: Keyring) -> bool {
    let disk = MemorySnapshotDisk::new();
    disk.overwrite(FILE_NAME, Bytes::copy_from_slice(file));
    let snapshots = SnapshotStore::open_memory_encrypted(&disk, keys).unwrap();
    let Some(info) = snapshots.current(GROUP) else { return false };
    let state = state();
    snapshots.install(&state, &info).unwrap();
    let rows = state.read().scan(b"", &[0xff], usize::MAX).unwrap();
    info.applied == "position" && rows.iter().map(|(key, value)| (&key[..], &value[..])).eq(ROWS)
}

#[test]
fn snapshot_format_matches_release_fixtures() {
    compat::check(&[
        Format {
            name: "snapshot",
            encoded: vec![file(Keyring::unencrypted())],
            can_read: Box::new(|_, bytes| is_readable(bytes, Keyring::unencrypted())),
        },
        Format {
            name: "snapshot-encrypted",
            encoded: vec![file(keys())],
            can_read: Box::new(|_, bytes| is_readable(bytes, keys())),
        },
    ]);
}
