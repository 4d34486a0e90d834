//! The on-disk layout of a backup.
//!
//! - `manifest.json`: describes the backup. It is written last, so it marks the backup as complete.
//! - `groups/`: one snapshot file per Raft group.
//! - `blobs/`: data that is too large for a row, encrypted with keys that are stored in the rows.
//! - `keys/`: the keys that encrypt the snapshots, unless `--keys` names another directory.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use heliograph_cluster::backup::{BACKUP_FORMAT, Manifest};
use heliograph_storage::{FileBlobStore, FileSnapshots, Keyring};
use serde::Deserialize;
use tempfile::TempDir;

use crate::{
    exit::{ExitError, ExitReason, OrExit as _},
    fs_util::{self, FileMode},
};

pub(super) const MANIFEST_FILE: &str = "manifest.json";
/// The file in the backup's keys directory that holds the hash of `manifest.json`.
///
/// The manifest holds the hash of every snapshot. If an attacker can write to the backup but not to
/// the keys directory, every modification is therefore detected.
const MANIFEST_DIGEST_FILE: &str = "manifest.blake3";
const GROUPS_DIR: &str = "groups";
const KEYS_DIR: &str = "keys";
/// The subdirectory of a backup that holds the large messages and files (blobs) that the snapshots
/// refer to.
const BLOBS_DIR: &str = "blobs";

/// An error in creating or opening a backup directory.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum BackupDirError {
    /// The directory for the new backup already contains files.
    #[error("{0} is not empty: specify an empty directory or a path that does not exist")]
    NotEmpty(PathBuf),
    /// The backup is incomplete, because its directory has no `manifest.json`.
    #[error(
        "{0} is not a complete backup: manifest.json is missing. If you used `backup --into`, \
         choose one of the subdirectories"
    )]
    Incomplete(PathBuf),
    /// The backup's manifest does not match the hash stored with the keys. Either the manifest was
    /// modified, or the keys belong to a different backup.
    #[error("{0} was modified after it was created, or the keys belong to a different backup")]
    DigestMismatch(PathBuf),
    /// The backup's `manifest.json` has a format version that this release cannot read.
    #[error(
        "backup {path} has format {found}, but this release reads format {BACKUP_FORMAT}: use \
         the release that created the backup, or a newer one"
    )]
    UnsupportedFormat {
        /// The backup directory.
        path: PathBuf,
        /// The unsupported format version in the backup's `manifest.json`.
        found: u32,
    },
}

/// Only the format version in a backup's `manifest.json`. It is parsed before the other fields, so
/// that a backup from a newer release is not reported as corrupt.
#[derive(Deserialize)]
struct FormatHeader {
    format: u32,
}

/// A backup that is being written.
pub(super) struct BackupWriter {
    dir: PathBuf,
    keys_dir: PathBuf,
    /// The part of the backup that stores one snapshot file per Raft group.
    pub(super) snapshots: FileSnapshots,
    /// The store for the blobs that the snapshots reference.
    pub(super) blobs: FileBlobStore,
}

impl BackupWriter {
    /// Creates the backup and keys directories with owner-only permissions, and generates an
    /// encryption key.
    pub(super) fn create(dir: &Path, keys_dir: Option<&Path>) -> Result<Self, ExitError> {
        let create_dir = |path: &Path| {
            create_empty_dir(path)
                .with_context(|| format!("cannot use {}", path.display()))
                .or_exit(ExitReason::Configuration)
        };
        create_dir(dir)?;
        let keys_dir = keys_dir.map_or_else(|| dir.join(KEYS_DIR), Path::to_owned);
        create_dir(&keys_dir)?;
        let keyring = crate::serve::open_keyring(&keys_dir)?;
        let snapshots = open_snapshots(dir, keyring)?;
        let blobs = map_blobs_error(FileBlobStore::open(&dir.join(BLOBS_DIR)))?;
        Ok(Self { dir: dir.to_owned(), keys_dir, snapshots, blobs })
    }

    /// Completes the backup by writing the manifest and its hash.
    pub(super) fn finish(&self, manifest: &Manifest) -> Result<(), ExitError> {
        let mut bytes = serde_json::to_vec_pretty(manifest).context("cannot serialize JSON")?;
        bytes.push(b'\n');
        let write = |path: &Path, bytes: &[u8]| {
            fs_util::write_atomic(path, bytes, FileMode::Private)
                .with_context(|| format!("cannot write {}", path.display()))
                .or_exit(ExitReason::DataDirectory)
        };
        write(&self.keys_dir.join(MANIFEST_DIGEST_FILE), blake3::hash(&bytes).to_hex().as_bytes())?;
        write(&self.dir.join(MANIFEST_FILE), &bytes)
    }
}

/// Creates a temporary directory for an S3 upload or download. The directory is deleted when the
/// returned value is dropped.
pub(super) fn create_scratch_dir(parent: Option<&Path>) -> Result<TempDir, ExitError> {
    let mut dir = tempfile::Builder::new();
    let dir = dir.prefix("heliograph-backup-");
    parent
        .map_or_else(|| dir.tempdir(), |parent| dir.tempdir_in(parent))
        .context("`--scratch`: cannot create a temporary directory for the backup")
        .or_exit(ExitReason::DataDirectory)
}

/// Opens a backup for reading. The blob store is `None` if the backup has no `blobs/` directory.
/// Object stores and some archive tools do not keep empty directories.
pub(super) fn open(
    dir: &Path,
    keys_dir: Option<&Path>,
) -> Result<(Manifest, FileSnapshots, Option<FileBlobStore>), ExitError> {
    let keys_dir = keys_dir.map_or_else(|| dir.join(KEYS_DIR), Path::to_owned);
    let digest_file = keys_dir.join(MANIFEST_DIGEST_FILE);
    let expected_digest = fs::read_to_string(&digest_file);
    let manifest = read_manifest(dir, expected_digest.as_deref().ok())?;
    let keyring = crate::serve::open_keyring_read_only(&keys_dir)?;
    // A missing digest is reported last, because a missing manifest or key explains more.
    expected_digest
        .with_context(|| {
            format!("cannot read {}: pass the backup's keys with --keys", digest_file.display())
        })
        .or_exit(ExitReason::DataDirectory)?;
    let blobs = dir.join(BLOBS_DIR);
    let blobs = blobs
        .exists()
        .then(|| map_blobs_error(FileBlobStore::open_read_only(&blobs)))
        .transpose()?;
    Ok((manifest, open_snapshots(dir, keyring)?, blobs))
}

fn map_blobs_error(
    result: Result<FileBlobStore, heliograph_storage::Error>,
) -> Result<FileBlobStore, ExitError> {
    result.context("cannot open the backup's blobs").or_exit(ExitReason::DataDirectory)
}

fn open_snapshots(dir: &Path, keyring: Keyring) -> Result<FileSnapshots, ExitError> {
    FileSnapshots::open_encrypted(&dir.join(GROUPS_DIR), keyring)
        .context("cannot open the backup's snapshots")
        .or_exit(ExitReason::DataDirectory)
}

fn read_manifest(dir: &Path, expected_digest: Option<&str>) -> Result<Manifest, ExitError> {
    let path = dir.join(MANIFEST_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            let error = BackupDirError::Incomplete(dir.to_owned());
            return Err(ExitError::new(ExitReason::Configuration, error));
        }
        result => result
            .with_context(|| format!("cannot read {}", path.display()))
            .or_exit(ExitReason::Configuration)?,
    };
    if expected_digest
        .is_some_and(|expected_digest| expected_digest != blake3::hash(&bytes).to_hex().as_str())
    {
        let error = BackupDirError::DigestMismatch(dir.to_owned());
        return Err(ExitError::new(ExitReason::Configuration, error));
    }
    let context = || format!("{} is corrupt", path.display());
    let FormatHeader { format: found } =
        serde_json::from_slice(&bytes).with_context(context).or_exit(ExitReason::Configuration)?;
    if found != BACKUP_FORMAT {
        let error = BackupDirError::UnsupportedFormat { path: dir.to_owned(), found };
        return Err(ExitError::new(ExitReason::Configuration, error));
    }
    serde_json::from_slice(&bytes).with_context(context).or_exit(ExitReason::Configuration)
}

fn create_empty_dir(path: &Path) -> anyhow::Result<()> {
    fs_util::create_private_dir(path)?;
    match fs::read_dir(path)?.next() {
        None => Ok(()),
        Some(_) => Err(BackupDirError::NotEmpty(path.to_owned()).into()),
    }
}
