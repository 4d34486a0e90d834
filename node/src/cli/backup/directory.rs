//! The on-disk layout of a backup.
//!
//! - `instance-id`: the cluster's random id. It is written first and deleted last, so that it
//!   identifies the remains of a failed backup. The process that writes the backup locks it.
//! - `groups/`: one snapshot file per Raft group.
//! - `blobs/`: data that is too large for a row, encrypted with keys that are stored in the rows.
//! - `keys.age`: the keys of the snapshots, encrypted to the operator's public keys.
//! - `manifest.json`: describes the backup. It is written last, so it marks the backup as complete.

use std::{
    fmt,
    fs::{self, File},
    io::{self, Read as _, Write as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, ensure};
use heliograph_cluster::backup::Manifest;
use heliograph_storage::{FileBlobStore, MemoryKeyDisk, SnapshotStore};
use indicatif::HumanBytes;
use tempfile::TempDir;

use super::keys::{BackupKeys, PublicKey};
use crate::{
    config::TestHooks,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    fs_util::{self, FileMode},
    pki::ca::CertifiedKeyPem,
    serve,
};

pub(super) const MANIFEST_FILE: &str = "manifest.json";
pub(super) const OWNER_FILE: &str = "instance-id";
pub(super) const KEYS_FILE: &str = "keys.age";
pub(super) const GROUPS_DIR: &str = "groups";
pub(super) const BLOBS_DIR: &str = "blobs";
/// The files of a backup, other than [`OWNER_FILE`], in the order in which they are deleted. A
/// partly deleted backup is thus neither complete nor readable.
const FILES: [&str; 4] = [MANIFEST_FILE, KEYS_FILE, "manifest.json.tmp", "keys.age.tmp"];

/// A backup that is being written. Its files are deleted if it is dropped unfinished.
pub(super) struct BackupWriter {
    /// The storage keys, which never reach the disk unencrypted.
    keys: MemoryKeyDisk,
    /// The part of the backup that stores one snapshot file per Raft group.
    pub(super) snapshots: SnapshotStore,
    /// The store for the blobs that the snapshots reference.
    pub(super) blobs: FileBlobStore,
    dir: LockedDir,
}

/// The directory of a backup that this process is writing.
struct LockedDir {
    path: PathBuf,
    _lock: File,
}

impl Drop for LockedDir {
    fn drop(&mut self) {
        if !self.path.join(MANIFEST_FILE).exists() {
            // If this fails, the next backup removes the files.
            let _ = remove(&self.path);
        }
    }
}

impl BackupWriter {
    /// Starts a backup of the cluster `instance_id` in `dir`, with owner-only permissions and a new
    /// storage key. The directory may hold a failed backup, which is deleted.
    pub(super) fn create(dir: &Path, instance_id: &str) -> Result<Self, ExitError> {
        let dir = lock_empty_dir(dir, instance_id)
            .with_context(|| format!("cannot use {}", dir.display()))
            .or_exit(ExitReason::Configuration)?;
        let keys = MemoryKeyDisk::new();
        let open = || -> Result<_, heliograph_storage::Error> {
            let keyring = serve::open_memory_keyring(&keys)?;
            let snapshots = SnapshotStore::open_encrypted(&dir.path.join(GROUPS_DIR), keyring)?;
            Ok((snapshots, FileBlobStore::open(&dir.path.join(BLOBS_DIR))?))
        };
        let (snapshots, blobs) =
            open().context("cannot create the backup").or_exit(ExitReason::DataDirectory)?;
        Ok(Self { keys, snapshots, blobs, dir })
    }

    /// Fails if writing `bytes` would leave too little space for a node that shares the disk.
    pub(super) fn check_space(&self, bytes: u64) -> Result<(), ExitError> {
        let dir = &self.dir.path;
        // A node starts to reject files at 1.5 times its minimum.
        let reserve = 2 * serve::DiskLimits::new(&TestHooks::default(), dir).min_free_bytes;
        // Some network file systems report no size.
        let disk = serve::measure_disk(dir).ok().filter(|disk| disk.total_bytes > 0);
        if disk.is_none_or(|disk| serve::has_room(disk, reserve.saturating_add(bytes), 0)) {
            return Ok(());
        }
        let (dir, reserve) = (dir.display(), HumanBytes(reserve));
        Err(exit_error!(
            DataDirectory,
            "the backup would leave less than {reserve} free in {dir}: free some space, or use \
             another disk"
        ))
    }

    /// Completes the backup by writing its encrypted keys and its manifest.
    pub(super) fn finish(
        &self,
        manifest: &Manifest,
        client_ca: Option<CertifiedKeyPem>,
        public_keys: &[PublicKey],
    ) -> Result<(), ExitError> {
        let mut bytes = serde_json::to_vec_pretty(manifest).context("cannot serialize JSON")?;
        bytes.push(b'\n');
        let keys = BackupKeys::new(&bytes, &self.keys, client_ca).encrypt(public_keys);
        let keys = keys.context("cannot encrypt the backup's keys")?;
        for (name, bytes) in [(KEYS_FILE, keys), (MANIFEST_FILE, bytes)] {
            let path = self.dir.path.join(name);
            fs_util::write(&path, bytes, FileMode::Private).or_exit(ExitReason::DataDirectory)?;
        }
        Ok(())
    }
}

fn lock_empty_dir(dir: &Path, instance_id: &str) -> anyhow::Result<LockedDir> {
    if !dir.join(MANIFEST_FILE).exists()
        && let Some((_lock, _)) = lock_owner_file(dir)
        // The writer may have finished since the first check.
        && !dir.join(MANIFEST_FILE).exists()
    {
        remove(dir)?;
    }
    fs_util::create_private_dir(dir)?;
    ensure!(
        fs::read_dir(dir)?.next().is_none(),
        "the directory is not empty: specify an empty directory or a path that does not exist"
    );
    let mut file = File::create_new(dir.join(OWNER_FILE))?;
    file.lock()?;
    file.write_all(instance_id.as_bytes())?;
    file.sync_all()?;
    Ok(LockedDir { path: dir.to_owned(), _lock: file })
}

/// Locks the backup in `dir`, and returns the lock with the id of the backup's cluster. Returns
/// `None` if `dir` holds no backup, or if another process is still writing the backup.
pub(super) fn lock_owner_file(dir: &Path) -> Option<(File, String)> {
    // NFS grants an exclusive lock only on a file that is open for writing.
    let mut file = File::options().read(true).write(true).open(dir.join(OWNER_FILE)).ok()?;
    file.try_lock().ok()?;
    let mut instance_id = String::new();
    file.read_to_string(&mut instance_id).ok()?;
    Some((file, instance_id))
}

/// Deletes the backup in `dir`. Keeps files that do not belong to a backup.
pub(super) fn remove(dir: &Path) -> io::Result<()> {
    for name in FILES {
        fs_util::if_exists(fs::remove_file(dir.join(name)))?;
    }
    for name in [GROUPS_DIR, BLOBS_DIR] {
        fs_util::if_exists(fs::remove_dir_all(dir.join(name)))?;
    }
    fs_util::if_exists(fs::remove_file(dir.join(OWNER_FILE))).map(drop)
}

/// Returns the error for a failed write of `target`, which is a part of a backup.
pub(super) fn cannot_write(
    target: impl fmt::Display,
    error: impl Into<anyhow::Error>,
) -> ExitError {
    ExitError::new(ExitReason::DataDirectory, error).context(format!("cannot write {target}"))
}

/// Creates a temporary directory whose name starts with `prefix`. The directory is deleted when the
/// returned value is dropped.
pub(super) fn create_scratch_dir(
    parent: Option<&Path>,
    prefix: &str,
) -> Result<TempDir, ExitError> {
    let mut dir = tempfile::Builder::new();
    let dir = dir.prefix(prefix);
    parent
        .map_or_else(|| dir.tempdir(), |parent| dir.tempdir_in(parent))
        .context("`--scratch`: cannot create a temporary directory for the backup")
        .or_exit(ExitReason::DataDirectory)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backup_that_would_fill_the_disk_is_refused() {
        let temp = tempfile::tempdir().unwrap();
        let backup = BackupWriter::create(temp.path(), "a").unwrap();
        let total = serve::measure_disk(temp.path()).unwrap().total_bytes;
        assert!(backup.check_space(total).is_err());
    }

    #[test]
    fn failed_backup_is_replaced_but_running_and_complete_backups_are_not() {
        let temp = tempfile::tempdir().unwrap();
        let dir = temp.path();
        let running = BackupWriter::create(dir, "a").unwrap();
        assert!(BackupWriter::create(dir, "a").is_err());
        assert!(dir.join(GROUPS_DIR).exists());
        drop(running);
        assert_eq!(fs::read_dir(dir).unwrap().count(), 0);

        // A killed process leaves its files, but no lock.
        fs::create_dir(dir.join(GROUPS_DIR)).unwrap();
        fs::write(dir.join("groups/1.part"), "half").unwrap();
        assert!(BackupWriter::create(dir, "a").is_err(), "unknown files should be kept");
        fs::write(dir.join(OWNER_FILE), "a").unwrap();
        let retry = BackupWriter::create(dir, "a").unwrap();
        assert!(!dir.join("groups/1.part").exists());

        fs::write(dir.join(MANIFEST_FILE), "{}").unwrap();
        drop(retry);
        assert!(BackupWriter::create(dir, "a").is_err());
        assert!(dir.join(MANIFEST_FILE).exists());
    }
}
