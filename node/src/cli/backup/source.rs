//! Opens an existing backup, in a directory or in S3, with the operator's private key.

use std::{fs, path::Path};

use anyhow::Context as _;
use heliograph_cluster::backup::Manifest;
use heliograph_migrations::{
    Format,
    backup::{self, ManifestError},
};
use heliograph_storage::{BlobStore, FileBlobStore, SnapshotStore};
use tempfile::TempDir;

use super::{
    args::SourceArgs,
    directory::{self, BLOBS_DIR, GROUPS_DIR, KEYS_FILE, MANIFEST_FILE},
    keys::BackupKeys,
    retention::BackupRepository,
    s3::S3Location,
};
use crate::{
    cli::runtime::block_on,
    exit::{ExitError, ExitReason, OrExit as _, exit_error},
    fs_util,
    pki::ca::CertifiedKeyPem,
};

/// A complete backup that is open for reading.
pub(super) struct OpenBackup {
    /// The manifest, which matches the hash in the backup's keys.
    pub(super) manifest: Manifest,
    /// The format of the rows in the snapshots.
    pub(super) format: Format,
    /// One snapshot per Raft group.
    pub(super) snapshots: SnapshotStore,
    /// The CA that the clients of the backed-up cluster trust.
    pub(super) client_ca: Option<CertifiedKeyPem>,
    /// `None` if the backup has no `blobs/` directory. Object stores and some archive tools do not
    /// keep empty directories.
    blobs: Option<FileBlobStore>,
    _download: Option<TempDir>,
}

impl OpenBackup {
    /// Opens a backup without modifying it. A backup in S3 is downloaded to `scratch`, after the
    /// private key has been checked.
    pub(super) fn open(args: &SourceArgs, scratch: Option<&Path>) -> Result<Self, ExitError> {
        let (format, manifest, keys) = read_manifest_and_keys(args)?;
        let download = |bucket: S3Location| {
            let dir = directory::create_scratch_dir(scratch, "heliograph-download-")?;
            block_on(bucket.download(dir.path())).map(|()| dir)
        };
        let download = S3Location::parse(&args.from)?.map(download).transpose()?;
        let dir = download.as_ref().map_or(args.from.as_path(), TempDir::path);
        let snapshots = SnapshotStore::open_read_only(&dir.join(GROUPS_DIR), keys.keyring()?)
            .context("cannot open the backup's snapshots")
            .or_exit(ExitReason::DataDirectory)?;
        let blobs = dir.join(BLOBS_DIR);
        let blobs = blobs.exists().then(|| FileBlobStore::open_read_only(&blobs)).transpose();
        let blobs =
            blobs.context("cannot open the backup's blobs").or_exit(ExitReason::DataDirectory)?;
        let client_ca = keys.client_ca;
        Ok(Self { manifest, format, snapshots, client_ca, blobs, _download: download })
    }

    /// Returns the backup's blobs, if it has any.
    pub(super) fn blobs(&self) -> Option<&dyn BlobStore> {
        self.blobs.as_ref().map(|blobs| blobs as &dyn BlobStore)
    }
}

/// Reads a backup's format and manifest, decrypts its keys, and checks that they belong together.
pub(super) fn read_manifest_and_keys(
    args: &SourceArgs,
) -> Result<(Format, Manifest, BackupKeys), ExitError> {
    let (manifest, keys) = block_on(async {
        let Some(manifest) = read_file(&args.from, MANIFEST_FILE).await? else {
            return Err(incomplete_error(&args.from).await?);
        };
        Ok((manifest, read_file(&args.from, KEYS_FILE).await?))
    })?;
    // Check the format first, so that a backup of a newer release is not reported as corrupt.
    let format = backup::format(&manifest).map_err(|error| match error {
        ManifestError::Invalid => ExitError::new(ExitReason::Corruption, error),
        ManifestError::Unknown { .. } => ExitError::new(ExitReason::Configuration, error),
    })?;
    let keys = keys.context("the backup is corrupt: keys.age is missing");
    let keys = BackupKeys::decrypt(&keys.or_exit(ExitReason::Corruption)?, &args.private_key_file)?;
    if keys.manifest_blake3 != blake3::hash(&manifest).to_hex().as_str() {
        return Err(exit_error!(
            Corruption,
            "{} was modified after it was created",
            args.from.display()
        ));
    }
    let manifest = serde_json::from_slice(&manifest).context(ManifestError::Invalid);
    Ok((format, manifest.or_exit(ExitReason::Corruption)?, keys))
}

/// Reads a small file of the backup at `location`. Returns `None` if the file does not exist.
async fn read_file(location: &Path, name: &str) -> Result<Option<Vec<u8>>, ExitError> {
    if let Some(bucket) = S3Location::parse(location)? {
        return bucket.read(name).await;
    }
    let path = location.join(name);
    let bytes = fs_util::if_exists(fs::read(&path)).with_context(fs_util::cannot_read(&path));
    bytes.or_exit(ExitReason::Configuration)
}

/// Returns the error for a location without a manifest. It lists the backups inside the location.
async fn incomplete_error(location: &Path) -> Result<ExitError, ExitError> {
    let backups = BackupRepository::open(location)?.list().await?.into_iter();
    let names: Vec<_> =
        backups.filter_map(|(name, is_complete)| is_complete.then_some(name)).collect();
    let hint = match names.is_empty() {
        true => "no backups were found in that location".to_owned(),
        false => format!("specify one of the backups in that location: {}", names.join(", ")),
    };
    Ok(exit_error!(Configuration, "{} is not a complete backup; {hint}", location.display()))
}
