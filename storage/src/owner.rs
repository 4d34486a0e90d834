//! Marks a store's directory as one node's. The directory may be a mount point, and nodes that
//! share or swap a volume would delete each other's files.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

/// The start of a marker's name. The rest of the name is the owner.
const MARKER_PREFIX: &str = "owner-";

/// The error for a directory that contains this marker of another node.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0} shows that this volume belongs to another node; mount this node's own volume. If you only \
     copied that marker to a volume that no other node uses, delete it"
)]
pub struct ForeignStore(PathBuf);

/// An empty subdirectory whose name says which node owns a store.
#[derive(Debug)]
pub struct OwnerMarker(String);

impl OwnerMarker {
    /// Returns the marker of a node in a cluster.
    pub fn new(cluster_id: [u8; 16], node: u16) -> Self {
        Self(format!("{MARKER_PREFIX}{:032x}-node-{node}", u128::from_be_bytes(cluster_id)))
    }

    /// Creates the marker in `dir`, unless it exists.
    ///
    /// # Errors
    /// Fails if the directory is not writable.
    pub fn create(&self, dir: &Path) -> io::Result<()> {
        fs::create_dir_all(dir.join(&self.0))
    }

    /// Checks that `dir` has no other marker. The store itself reports an unreadable directory.
    ///
    /// # Errors
    /// Returns the first marker of another node.
    pub fn check(&self, dir: &Path) -> Result<(), ForeignStore> {
        let is_foreign = |name: &str| name.starts_with(MARKER_PREFIX) && name != self.0;
        let mut entries = fs::read_dir(dir).into_iter().flatten().map_while(Result::ok);
        let foreign = entries.find(|entry| entry.file_name().to_str().is_some_and(is_foreign));
        foreign.map_or(Ok(()), |entry| Err(ForeignStore(entry.path())))
    }
}
