//! What every [`BlobStore`] promises, run against each of them.

use std::{fs, path::PathBuf};

use bytes::Bytes;

use super::*;
use crate::GroupId;

const GROUP: GroupId = GroupId(3);

fn blob(number: u8) -> BlobId {
    BlobId([number; 16])
}

/// A store that can be closed and opened again, and damaged.
trait Disk {
    fn open(&self) -> Box<dyn BlobStore>;
    fn file(&self, blob: BlobId, index: u32) -> Option<Vec<u8>>;
    fn overwrite(&self, blob: BlobId, index: u32, content: &[u8]);
}

impl Disk for MemoryBlobDisk {
    fn open(&self) -> Box<dyn BlobStore> {
        Box::new(MemoryBlobs::open(self))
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

impl Disk for tempfile::TempDir {
    fn open(&self) -> Box<dyn BlobStore> {
        Box::new(FileBlobs::open(&self.path().join("blobs")).unwrap())
    }

    fn file(&self, blob: BlobId, index: u32) -> Option<Vec<u8>> {
        fs::read(path(self, blob, index)).ok()
    }

    fn overwrite(&self, blob: BlobId, index: u32, content: &[u8]) {
        fs::write(path(self, blob, index), content).unwrap();
    }
}

fn on_each(test: impl Fn(&dyn Disk)) {
    test(&MemoryBlobDisk::new());
    test(&tempfile::tempdir().unwrap());
}

fn names(store: &dyn BlobStore, group: GroupId) -> Vec<(BlobId, u32)> {
    let mut names = Vec::new();
    store.each(group, &mut |blob, index| names.push((blob, index))).unwrap();
    names.sort_unstable();
    names
}

#[test]
fn pieces_are_there_after_a_start_until_they_are_removed() {
    on_each(|disk| {
        let store = disk.open();
        let large = vec![7; PIECE_BYTES_MAX];
        let first = store.put(GROUP, blob(1), 0, &large).unwrap();
        let second = store.put(GROUP, blob(1), 1, b"end").unwrap();
        store.put(GROUP, blob(2), 0, b"").unwrap();
        store.put(GroupId(4), blob(1), 0, b"of another group").unwrap();
        drop(store);
        let store = disk.open();
        assert_eq!(names(&*store, GROUP), [(blob(1), 0), (blob(1), 1), (blob(2), 0)]);
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&large[..]));
        assert_eq!(store.get(GROUP, blob(2), 0).as_deref(), Some(&b""[..]));
        assert_eq!(store.root(GROUP, blob(1), 2), Some(root_of([first, second])));
        assert_eq!(store.root(GROUP, blob(1), 3), None);
        store.remove(GROUP, blob(1), 0);
        store.remove(GROUP, blob(1), 0);
        assert_eq!((store.get(GROUP, blob(1), 0), store.root(GROUP, blob(1), 2)), (None, None));
        store.drop_group(GROUP).unwrap();
        store.drop_group(GROUP).unwrap();
        assert_eq!(names(&*store, GROUP), []);
        assert_eq!(names(&*store, GroupId(4)), [(blob(1), 0)]);
        store.put(GROUP, blob(9), 0, b"anew").unwrap();
        assert_eq!(names(&*store, GROUP), [(blob(9), 0)]);
    });
}

#[test]
fn piece_replaces_what_was_there() {
    on_each(|disk| {
        let store = disk.open();
        let before = store.put(GROUP, blob(1), 0, b"before").unwrap();
        assert_ne!(store.put(GROUP, blob(1), 0, b"after").unwrap(), before);
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"after"[..]));
        let too_large = vec![0; PIECE_BYTES_MAX + 1];
        assert!(store.put(GROUP, blob(1), 0, &too_large).is_err());
        assert!(store.get(GROUP, blob(1), 0).is_some());
    });
}

#[test]
fn damaged_piece_is_none() {
    on_each(|disk| {
        let store = disk.open();
        for number in [1, 2] {
            store.put(GROUP, blob(number), 0, b"a piece").unwrap();
        }
        let [whole, other] = [1, 2].map(|number| disk.file(blob(number), 0).unwrap());
        let damaged = |damage: fn(&mut Vec<u8>)| {
            let mut file = whole.clone();
            damage(&mut file);
            file
        };
        let files = [
            damaged(|file| *file.last_mut().unwrap() ^= 1),
            damaged(|file| file[0] ^= 1),
            damaged(|file| file.truncate(file.len() - 1)),
            Vec::new(),
            other,
        ];
        for file in files {
            store.put(GROUP, blob(1), 0, b"a piece").unwrap();
            disk.overwrite(blob(1), 0, &file);
            assert_eq!(store.get(GROUP, blob(1), 0), None);
            assert_eq!(disk.file(blob(1), 0), None, "it is missing from then on");
            assert_eq!(store.root(GROUP, blob(1), 1), None);
        }
    });
}

#[test]
fn what_is_opened_to_read_stays_as_it_is() {
    let disk = tempfile::tempdir().unwrap();
    let sound = disk.open();
    sound.put(GROUP, blob(1), 0, b"a piece").unwrap();
    sound.put(GROUP, blob(2), 0, b"another").unwrap();
    disk.overwrite(blob(1), 0, b"damaged");
    fs::remove_file(path(&disk, blob(2), 0)).unwrap();
    std::os::unix::fs::symlink("2", path(&disk, blob(2), 0)).unwrap();
    let store = FileBlobs::open_to_read(&disk.path().join("blobs")).unwrap();
    for number in [1, 2] {
        assert_eq!(store.get(GROUP, blob(number), 0), None);
    }
    assert_eq!(names(&store, GROUP), [(blob(1), 0), (blob(2), 0)]);
    assert!(store.put(GROUP, blob(3), 0, b"new").is_err());
}

#[test]
fn piece_keeps_its_bytes() {
    on_each(|disk| {
        disk.open().put(GROUP, blob(1), 2, b"piece").unwrap();
        let hex: String =
            disk.file(blob(1), 2).unwrap().iter().map(|byte| format!("{byte:02x}")).collect();
        let checksum = blake3::hash(&[&[1; 16][..], &[0, 0, 0, 2], b"piece"].concat()).to_hex();
        assert_eq!(hex, format!("48454c494f424c0100000005{checksum}7069656365"));
    });
}

#[test]
fn what_was_not_finished_is_gone_after_a_start_and_a_failed_write_is_final() {
    let dir = tempfile::tempdir().unwrap();
    let store = dir.open();
    store.put(GROUP, blob(1), 0, b"piece").unwrap();
    let new = dir.path().join("blobs/new");
    fs::write(new.join("7"), b"half").unwrap();
    drop(store);
    let store = dir.open();
    assert_eq!(fs::read_dir(&new).unwrap().count(), 0);
    fs::remove_dir(&new).unwrap();
    fs::write(&new, b"not a directory").unwrap();
    assert!(matches!(store.put(GROUP, blob(2), 0, b"piece"), Err(crate::Error::Io { .. })));
    fs::remove_file(&new).unwrap();
    fs::create_dir(&new).unwrap();
    assert!(matches!(store.put(GROUP, blob(2), 0, b"piece"), Err(crate::Error::FailSafe)));
    assert!(matches!(store.health(), crate::Health::FailSafe(_)));
    assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"piece"[..]));
}

#[test]
fn piece_is_absent_only_if_its_file_does_not_exist() {
    on_each(|disk| {
        let store = disk.open();
        assert!(store.is_absent(GROUP, blob(1), 0));
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        assert!(!store.is_absent(GROUP, blob(1), 0));
        store.remove(GROUP, blob(1), 0);
        assert!(store.is_absent(GROUP, blob(1), 0));
    });
}

#[test]
fn deleted_directories_are_recreated_without_failing_the_disk() {
    for deleted in ["blobs/3", "blobs/new", "blobs"] {
        let dir = tempfile::tempdir().unwrap();
        let store = dir.open();
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        fs::remove_dir_all(dir.path().join(deleted)).unwrap();
        store.each(GROUP, &mut |_, _| {}).unwrap();
        store.put(GROUP, blob(1), 0, b"piece").unwrap();
        assert_eq!(store.get(GROUP, blob(1), 0).as_deref(), Some(&b"piece"[..]), "{deleted}");
    }
}
