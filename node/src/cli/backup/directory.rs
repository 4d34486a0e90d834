//! A backup on disk: `manifest.json`, written last; `groups/`, a snapshot file of each group; `blobs/`, what
//! is too large for their rows, sealed with keys that are in them; the keys
//! these are sealed with, in `keys/` or elsewhere.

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
/// Beside the keys: the hash of the manifest, which has those of all groups. Who can write where the backup is, and has
/// no keys, makes no other one of it.
const MANIFEST_DIGEST_FILE: &str = "manifest.blake3";
const GROUPS_DIR: &str = "groups";
const KEYS_DIR: &str = "keys";
/// What the rows of the groups say is beside them.
const BLOBS_DIR: &str = "blobs";

/// Why a directory cannot be used.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
enum BackupDirError {
    /// There is something in it.
    #[error("{0} is not empty: name a directory that is empty or not there")]
    NotEmpty(PathBuf),
    /// It has no manifest.
    #[error("{0} is no whole backup: it has no manifest.json, which is written last")]
    Incomplete(PathBuf),
    /// Somebody changed it, or these are another one's keys.
    #[error("{0} is not the backup that these keys belong to, or was changed since it was taken")]
    DigestMismatch(PathBuf),
    /// Its manifest is of another release's making.
    #[error(
        "the backup {path} has format {found}, this release reads format {BACKUP_FORMAT}: use the release that wrote it, or a newer one"
    )]
    UnsupportedFormat {
        /// Where.
        path: PathBuf,
        /// Its format.
        found: u32,
    },
}

/// The format alone, to tell a newer one from damage.
#[derive(Deserialize)]
struct FormatHeader {
    format: u32,
}

/// A backup that is being written.
pub(super) struct BackupWriter {
    dir: PathBuf,
    keys_dir: PathBuf,
    /// Its groups.
    pub(super) snapshots: FileSnapshots,
    /// The blobs that their rows name.
    pub(super) blobs: FileBlobStore,
}

impl BackupWriter {
    /// Makes the directories, which only their owner may enter, and draws a key.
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

    /// Makes it whole.
    pub(super) fn finish(&self, manifest: &Manifest) -> Result<(), ExitError> {
        let mut bytes = serde_json::to_vec_pretty(manifest).context("cannot write JSON")?;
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

/// A directory for a backup on its way from or to an object store; it goes with what is returned.
pub(super) fn create_scratch_dir(parent: Option<&Path>) -> Result<TempDir, ExitError> {
    let mut dir = tempfile::Builder::new();
    let dir = dir.prefix("heliograph-backup-");
    parent
        .map_or_else(|| dir.tempdir(), |parent| dir.tempdir_in(parent))
        .context("`--scratch`: cannot make a directory for the backup")
        .or_exit(ExitReason::DataDirectory)
}

/// Opens a backup, to read: one without blobs may be of an earlier release.
pub(super) fn open(
    dir: &Path,
    keys_dir: Option<&Path>,
) -> Result<(Manifest, FileSnapshots, Option<FileBlobStore>), ExitError> {
    let keys_dir = keys_dir.map_or_else(|| dir.join(KEYS_DIR), Path::to_owned);
    // Earlier releases noted none.
    let expected_digest = fs::read_to_string(keys_dir.join(MANIFEST_DIGEST_FILE)).ok();
    let manifest = read_manifest(dir, expected_digest.as_deref())?;
    let keyring = crate::serve::open_keyring_read_only(&keys_dir)?;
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
        .context("cannot open the backup's groups")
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
    let context = || format!("{} is damaged", path.display());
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
