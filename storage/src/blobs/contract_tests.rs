//! Contract tests that run against every [`BlobStore`] implementation.

use std::{fs, path::PathBuf};

use bytes::Bytes;

use super::*;
use crate::GroupId;

const GROUP: GroupId = GroupId(3);

fn blob(number: u8) -> BlobId {
    BlobId([number; 16])
}

/// A test disk whose blob store can be reopened and whose files can be corrupted.
trait TestDisk {
    fn open(&self) -> Box<dyn BlobStore>;
    fn file(&self, blob: BlobId, index: u32) -> Option<Vec<u8>>;
    fn overwrite(&self, blob: BlobId, index: u32, content: &[u8]);
}

impl TestDisk for MemoryBlobDisk {
    fn open(&self) -> Box<dyn BlobStore> {
        Box::new(MemoryBlobStore::open(self))
    }

    fn file(&self, blob: BlobId, index: u32) -> Option<Vec<u8>> {
        self.files().get(&(GROUP, blob, index)).map(|file| file.to_vec())
    }

    fn overwrite(&self, blob: BlobId, index: u32, content: &[u8]) {
        MemoryBlobDisk::overwrite(self, (GROUP, blob, index), Bytes::copy_from_slice(content));
    }
}

fn path(dir: &tempfile::TempDir, blob: BlobId, index: u32) -> PathBuf {
    let name = format!("{:032x}-{index}", u128::from_be_bytes(blob.0));
    dir.path().join("blobs").join(GROUP.0.to_string()).join(name)
}

impl TestDisk for tempfile::TempDir {
    fn open(&self) -> Box<dyn BlobStore> {
        Box::new(FileBlobStore::open(&self.path().join("blobs")).unwrap())
    }

    fn file(&self, blob: BlobId, index: u32) -> Option<Vec<u8>> {
        fs::read(path(self, blob, index)).ok()
    }

    fn overwrite(&self, blob: BlobId, index: u32, content: &[u8]) {
        fs::write(path(self, blob, index), content).unwrap();
    }
}

fn for_each_store(test: impl Fn(&dyn TestDisk)) {
    test(&MemoryBlobDisk::new());
    test(&tempfile::tempdir().unwrap());
}

fn chunk_ids(store: &dyn BlobStore, group: GroupId) -> Vec<(BlobId, u32)> {
    let mut chunk_ids = Vec::new();
    store.for_each_chunk(group, &mut |blob, index| chunk_ids.push((blob, index))).unwrap();
    chunk_ids.sort_unstable();
    chunk_ids
}

#[test]
fn chunks_survive_reopen_until_removed() {
    for_each_store(|disk| {
        let store = disk.open();
        let large = vec![7; MAX_BLOB_CHUNK_BYTES];
        let first = store.put(GROUP, blob(1), 0, &large).unwrap();
        let second = store.put(GROUP, blob(1), 1, b"end").unwrap();
        store.put(GROUP, blob(2), 0, b"").unwrap();
        store.put(GroupId(4), blob(1), 0, b"of another group").unwrap();
        drop(store);
        let store = disk.open();
        assert_eq!(chunk_ids(&*store, GROUP), [(blob(1), 0), (blob(1), 1), (blob(2), 0)]);
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&large[..]));
        assert_eq!(store.get(GROUP, blob(2), 0).as_deref(), Some(&b""[..]));
        assert_eq!(
            store.root_checksum(GROUP, blob(1), 2),
            Some(compute_root_checksum([first, second]))
        );
        assert_eq!(store.root_checksum(GROUP, blob(1), 3), None);
        store.remove(GROUP, blob(1), 0);
        store.remove(GROUP, blob(1), 0);
        assert_eq!(
            (store.get(GROUP, blob(1), 0), store.root_checksum(GROUP, blob(1), 2)),
            (None, None)
        );
        store.drop_group(GROUP).unwrap();
        store.drop_group(GROUP).unwrap();
        assert_eq!(chunk_ids(&*store, GROUP), []);
        assert_eq!(chunk_ids(&*store, GroupId(4)), [(blob(1), 0)]);
        store.put(GROUP, blob(9), 0, b"again").unwrap();
        assert_eq!(chunk_ids(&*store, GROUP), [(blob(9), 0)]);
    });
}

#[test]
fn put_replaces_existing_chunk_unless_oversized() {
    for_each_store(|disk| {
        let store = disk.open();
        let before = store.put(GROUP, blob(1), 0, b"before").unwrap();
        assert_ne!(store.put(GROUP, blob(1), 0, b"after").unwrap(), before);
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"after"[..]));
        let too_large = vec![0; MAX_BLOB_CHUNK_BYTES + 1];
        assert!(store.put(GROUP, blob(1), 0, &too_large).is_err());
        assert!(store.get(GROUP, blob(1), 0).is_some());
    });
}

#[test]
fn corrupt_chunk_reads_as_missing_and_is_deleted() {
    for_each_store(|disk| {
        let store = disk.open();
        for number in [1, 2] {
            store.put(GROUP, blob(number), 0, b"a piece").unwrap();
        }
        let [intact, other] = [1, 2].map(|number| disk.file(blob(number), 0).unwrap());
        let corrupted = |corrupt: fn(&mut Vec<u8>)| {
            let mut file = intact.clone();
            corrupt(&mut file);
            file
        };
        let files = [
            corrupted(|file| *file.last_mut().unwrap() ^= 1),
            corrupted(|file| file[0] ^= 1),
            corrupted(|file| file.truncate(file.len() - 1)),
            Vec::new(),
            other,
        ];
        for file in files {
            store.put(GROUP, blob(1), 0, b"a piece").unwrap();
            disk.overwrite(blob(1), 0, &file);
            assert_eq!(store.get(GROUP, blob(1), 0), None);
            assert_eq!(disk.file(blob(1), 0), None, "the corrupt chunk should be deleted");
            assert_eq!(store.root_checksum(GROUP, blob(1), 1), None);
        }
    });
}

#[test]
fn read_only_store_does_not_modify_files() {
    let disk = tempfile::tempdir().unwrap();
    let writable = disk.open();
    writable.put(GROUP, blob(1), 0, b"a piece").unwrap();
    writable.put(GROUP, blob(2), 0, b"another").unwrap();
    disk.overwrite(blob(1), 0, b"damaged");
    fs::remove_file(path(&disk, blob(2), 0)).unwrap();
    std::os::unix::fs::symlink("2", path(&disk, blob(2), 0)).unwrap();
    let store = FileBlobStore::open_read_only(&disk.path().join("blobs")).unwrap();
    for number in [1, 2] {
        assert_eq!(store.get(GROUP, blob(number), 0), None);
    }
    assert_eq!(chunk_ids(&store, GROUP), [(blob(1), 0), (blob(2), 0)]);
    assert!(store.put(GROUP, blob(3), 0, b"new").is_err());
}

#[test]
fn chunk_file_format_is_stable() {
    for_each_store(|disk| {
        disk.open().put(GROUP, blob(1), 2, b"piece").unwrap();
        let hex: String =
            disk.file(blob(1), 2).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        let checksum = blake3::hash(&[&[1; 16][..], &[0, 0, 0, 2], b"piece"].concat()).to_hex();
        assert_eq!(hex, format!("48454c494f424c0100000005{checksum}7069656365"));
    });
}

#[test]
fn open_removes_partial_files_and_write_failure_is_permanent() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.open();
    store.put(GROUP, blob(1), 0, b"piece").unwrap();
    let staging_dir = dir.path().join("blobs/new");
    fs::write(staging_dir.join("7"), b"half").unwrap();
    drop(store);
    let store = dir.open();
    assert_eq!(fs::read_dir(&staging_dir).unwrap().count(), 0);
    fs::remove_dir(&staging_dir).unwrap();
    fs::write(&staging_dir, b"not a directory").unwrap();
    assert!(matches!(store.put(GROUP, blob(2), 0, b"piece"), Err(crate::Error::Io { .. })));
    fs::remove_file(&staging_dir).unwrap();
    fs::create_dir(&staging_dir).unwrap();
    assert!(matches!(store.put(GROUP, blob(2), 0, b"piece"), Err(crate::Error::FailSafe)));
    assert!(matches!(store.health(), crate::StoreHealth::FailSafe(_)));
    assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"piece"[..]));
}

#[test]
fn chunk_is_absent_only_if_file_does_not_exist() {
    for_each_store(|disk| {
        let store = disk.open();
        assert!(store.is_absent(GROUP, blob(1), 0));
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        assert!(!store.is_absent(GROUP, blob(1), 0));
        store.remove(GROUP, blob(1), 0);
        assert!(store.is_absent(GROUP, blob(1), 0));
    });
}

#[test]
fn deleted_directories_are_recreated_without_disk_failure() {
    for deleted in ["blobs/3", "blobs/new", "blobs"] {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.open();
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        fs::remove_dir_all(dir.path().join(deleted)).unwrap();
        store.for_each_chunk(GROUP, &mut |_, _| {}).unwrap();
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"piece"[..]), "{deleted}");
    }
}

#[test]
fn linked_chunks_are_independent_of_their_source_group() {
    for_each_store(|disk| {
        let (store, other) = (disk.open(), GroupId(4));
        store.put(GROUP, blob(1), 0, b"first").unwrap();
        store.put(GROUP, blob(1), 1, b"second").unwrap();
        let chunks = [(blob(1), 0), (blob(1), 1), (blob(2), 0)];
        assert_eq!(store.link(GROUP, other, &chunks).unwrap(), 2);
        assert_eq!(store.link(GROUP, other, &chunks).unwrap(), 0);
        store.put(GROUP, blob(1), 0, b"replaced").unwrap();
        store.drop_group(GROUP).unwrap();
        let store = disk.open();
        assert_eq!(store.get(other, blob(1), 0).as_deref(), Some(&b"first"[..]));
        assert_eq!(store.get(other, blob(1), 1).as_deref(), Some(&b"second"[..]));
    });
}
