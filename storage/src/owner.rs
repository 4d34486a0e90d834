//! Marks a directory as one store of one node. The directory may be a mount point. Nodes that share
//! a volume would delete each other's files, and key rotation would destroy the keys of a volume
//! that is not mounted.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The start of a marker's name. The rest names the node and the store.
const MARKER_PREFIX: &str = "owner-";
/// A directory with which the operator accepts a new volume. It is renamed to the marker, so only
/// one node can use it.
const NEW_VOLUME: &str = "new-volume";

/// The error for a directory that is not on the store's own volume.
#[derive(Debug, thiserror::Error)]
pub enum WrongVolume {
    /// The directory contains this marker of another node or store.
    #[error(
        "{0} shows that this volume belongs to another node or store; mount the right volume. If \
         you only copied that marker to a volume that nothing else uses, delete it"
    )]
    Foreign(PathBuf),
    /// This directory has no marker.
    #[error(
        "{0} is empty or has no owner marker, although this node has stored data there; mount its \
         volume. If the files are lost for good, see docs/runbooks/nodes.md#heliographnodedown"
    )]
    Unmarked(PathBuf),
}

/// An empty subdirectory whose name says which node owns a store, and which store it is.
#[derive(Debug)]
pub struct OwnerMarker(String);

impl OwnerMarker {
    /// Returns the marker of a node in a cluster.
    pub fn new(cluster_id: [u8; 16], node: u16) -> Self {
        Self(format!("{MARKER_PREFIX}{:032x}-node-{node}", u128::from_be_bytes(cluster_id)))
    }

    fn path(&self, dir: &Path) -> PathBuf {
        dir.join(format!("{}-{}", self.0, dir.file_name().unwrap_or_default().display()))
    }

    /// Durably creates the marker in `dir`, unless it exists.
    ///
    /// # Errors
    /// Fails if the directory is not writable.
    pub fn create(&self, dir: &Path) -> io::Result<()> {
        if self.path(dir).exists() {
            return Ok(());
        }
        fs::create_dir_all(self.path(dir))?;
        fs::File::open(dir)?.sync_all()
    }

    /// Checks the markers in `dir`, and adopts a volume that the operator has accepted. The store
    /// itself reports an unreadable directory.
    ///
    /// # Errors
    /// Fails if `dir` has another marker, or lacks this marker although it `is_required`.
    pub fn check(&self, dir: &Path, is_required: bool) -> Result<(), WrongVolume> {
        let own = self.path(dir);
        let entries = fs::read_dir(dir).into_iter().flatten().map_while(Result::ok);
        let markers =
            entries.filter(|it| it.file_name().to_string_lossy().starts_with(MARKER_PREFIX));
        if let Some(foreign) = markers.map(|entry| entry.path()).find(|path| *path != own) {
            return Err(WrongVolume::Foreign(foreign));
        }
        let _ = fs::rename(dir.join(NEW_VOLUME), &own);
        match is_required && matches!(own.try_exists(), Ok(false)) {
            true => Err(WrongVolume::Unmarked(dir.to_owned())),
            false => Ok(()),
        }
    }
}
