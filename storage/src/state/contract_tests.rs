//! Contract tests that run against every [`StateStore`] implementation.

use std::{path::Path, sync::Arc};

use bytes::Bytes;

use super::*;
use crate::{Error, MAX_VALUE_BYTES, StoreHealth};

/// A test disk whose state store can be closed and reopened.
pub(crate) trait TestDisk {
    fn open(&self) -> Arc<dyn StateStore>;
}

impl TestDisk for MemoryStateDisk {
    fn open(&self) -> Arc<dyn StateStore> {
        Arc::new(MemoryStore::open(self))
    }
}

impl TestDisk for tempfile::TempDir {
    fn open(&self) -> Arc<dyn StateStore> {
        Arc::new(open_sled(&self.path().join("state")))
    }
}

pub(crate) fn open_sled(dir: &Path) -> SledStore {
    let (store, outcome) = SledStore::open(dir, SledConfig::default()).unwrap();
    assert_eq!(outcome, StateOpenOutcome::Opened);
    store
}

pub(crate) fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn put(key: &str, value: &str) -> (Bytes, Option<Bytes>) {
    (bytes(key), Some(bytes(value)))
}

fn row(key: &str, value: &str) -> (Bytes, Bytes) {
    (bytes(key), bytes(value))
}

fn committed_rows_are_read_in_order(disk: &dyn TestDisk) {
    let store = disk.open();
    store.commit(vec![put("k2", "b"), put("k1", "a"), put("k3", "c"), put("l", "d")]).unwrap();
    assert_eq!(store.get(b"k1").unwrap(), Some(bytes("a")));
    assert_eq!(store.get(b"k9").unwrap(), None);
    assert_eq!(store.scan(b"k1", b"k3", 9).unwrap(), [row("k1", "a"), row("k2", "b")]);
    assert_eq!(store.scan(b"k2", b"z", 2).unwrap(), [row("k2", "b"), row("k3", "c")]);
    assert_eq!(store.scan(b"z", b"a", 2).unwrap(), []);
    assert_eq!(store.scan(b"k", b"z", 0).unwrap(), []);
}

fn last_write_to_key_in_batch_wins(disk: &dyn TestDisk) {
    let store = disk.open();
    store.commit(vec![put("k", "a"), (bytes("k"), None), put("k", "b")]).unwrap();
    assert_eq!(store.get(b"k").unwrap(), Some(bytes("b")));
    store.commit(vec![put("k", "c"), (bytes("k"), None)]).unwrap();
    assert_eq!(store.get(b"k").unwrap(), None);
}

fn committed_rows_survive_reopen(disk: &dyn TestDisk) {
    let store = disk.open();
    store.commit(vec![put("k1", "a"), put("k2", "")]).unwrap();
    store.commit(vec![(bytes("k1"), None), put("k3", "c")]).unwrap();
    drop(store);
    let store = disk.open();
    assert_eq!(store.scan(b"k", b"l", 9).unwrap(), [row("k2", ""), row("k3", "c")]);
}

fn size_limits_are_enforced(disk: &dyn TestDisk) {
    let store = disk.open();
    let value = Bytes::from(vec![7; MAX_VALUE_BYTES]);
    store.commit(vec![(bytes("k"), Some(value.clone()))]).unwrap();
    assert_eq!(store.get(b"k").unwrap(), Some(value));
    let too_large = [
        (bytes("k"), Some(Bytes::from(vec![7; MAX_VALUE_BYTES + 1]))),
        (Bytes::from(vec![7; MAX_KEY_BYTES + 1]), None),
    ];
    for change in too_large {
        let result = store.commit(vec![put("other", "x"), change]);
        assert!(matches!(result, Err(Error::TooLarge { .. })), "{result:?}");
    }
    let value = Bytes::from(vec![7; MAX_VALUE_BYTES]);
    let rows = MAX_BATCH_BYTES / MAX_VALUE_BYTES;
    let batch = (0..=rows).map(|row| (bytes(&format!("{row}")), Some(value.clone()))).collect();
    assert!(matches!(store.commit(batch), Err(Error::TooLarge { .. })));
    assert_eq!(store.get(b"other").unwrap(), None);
    assert!(matches!(store.health(), StoreHealth::Healthy));
    assert!(store.disk_bytes() >= MAX_VALUE_BYTES as u64);
}

macro_rules! contract {
    ($($case:ident),* $(,)?) => {
        mod memory {
            $(#[test]
            fn $case() {
                super::$case(&super::MemoryStateDisk::new());
            })*
        }
        mod sled {
            $(#[test]
            fn $case() {
                super::$case(&tempfile::tempdir().unwrap());
            })*
        }
    };
}

contract!(
    committed_rows_are_read_in_order,
    last_write_to_key_in_batch_wins,
    committed_rows_survive_reopen,
    size_limits_are_enforced,
);
