//! What other commands read of a `dev` that runs: the file that [`supervisor`](super::supervisor) writes.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde::Deserialize;

use super::layout::MANIFEST_FILE;

/// A running cluster. What earlier releases did not write is missing.
#[derive(Deserialize)]
pub(crate) struct DevManifest {
    /// What opens the admin ports.
    pub(crate) admin_token_file: Option<PathBuf>,
    /// By what Mosaic clients know it.
    pub(crate) mosaic_key: Option<String>,
    /// Its nodes.
    pub(crate) nodes: Vec<DevManifestNode>,
}

/// Where a node is reached.
#[derive(Deserialize)]
pub(crate) struct DevManifestNode {
    /// By clients.
    pub(crate) http_url: String,
    /// By operators.
    pub(crate) admin_url: Option<String>,
    /// By radios.
    pub(crate) mqtt_url: Option<String>,
    /// By Mosaic clients.
    pub(crate) mosaic_url: Option<String>,
}

/// Reads what runs on a data directory; `None` where nothing does.
pub(crate) fn read_manifest(dir: &Path) -> anyhow::Result<Option<DevManifest>> {
    let path = dir.join(MANIFEST_FILE);
    let bytes = match fs::read(&path) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        result => result,
    };
    bytes
        .map_err(anyhow::Error::new)
        .and_then(|bytes| Ok(serde_json::from_slice(&bytes)?))
        .with_context(|| format!("cannot read {}", path.display()))
}
