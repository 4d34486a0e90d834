//! Reads `cluster.json`, which the [`supervisor`](super::supervisor) writes so that other commands
//! can find a running `dev` cluster.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use anyhow::Context as _;
use serde::Deserialize;

use super::layout::MANIFEST_FILE;

/// A description of a running `dev` cluster.
#[derive(Deserialize)]
pub(crate) struct DevManifest {
    /// The path of the admin token file.
    pub(crate) admin_token_file: PathBuf,
    /// The public key of the Mosaic server.
    pub(crate) mosaic_key: Option<String>,
    /// The nodes of the cluster.
    pub(crate) nodes: Vec<DevManifestNode>,
}

/// The URLs of one node in a running `dev` cluster.
#[derive(Deserialize)]
pub(crate) struct DevManifestNode {
    /// The URL at which this node serves the HTTP API for clients.
    pub(crate) http_url: String,
    /// The URL of the admin API.
    pub(crate) admin_url: String,
    /// The MQTT URL for Meshtastic radios.
    pub(crate) mqtt_url: String,
    /// The URL for Mosaic clients.
    pub(crate) mosaic_url: String,
}

/// Reads `cluster.json`, which describes the nodes that `heliograph dev` is running in `dir`.
/// Returns `None` if no cluster is running there.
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
