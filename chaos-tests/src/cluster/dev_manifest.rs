//! Parses `cluster.json`, which `heliograph dev` writes once all nodes are ready.

use std::{
    net::SocketAddr,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result, ensure};
use serde::Deserialize;

/// The addresses and file locations of a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ManifestNode {
    /// The node id.
    pub id: u16,
    /// The id of the node's original process, before any restart.
    pub pid: u32,
    /// The address of the client listener.
    pub http: SocketAddr,
    /// The address of the MQTT listener for radios, if enabled.
    pub mqtt: Option<SocketAddr>,
    /// The address of the admin listener, if known.
    pub admin: Option<SocketAddr>,
    /// The node's data directory.
    pub data_dir: PathBuf,
    /// The node's configuration file.
    pub config: PathBuf,
    /// The node's log file.
    pub log: PathBuf,
}

#[derive(Deserialize)]
struct Manifest {
    format: u32,
    nodes: Vec<NodeEntry>,
}

#[derive(Deserialize)]
struct NodeEntry {
    id: u16,
    pid: u32,
    http_url: String,
    mqtt_url: Option<String>,
    data_dir: PathBuf,
    config: PathBuf,
    log: PathBuf,
}

/// Reads the nodes from a `cluster.json` file. Returns `None` if the file does not exist yet.
///
/// # Errors
/// Returns an error if the file is unreadable, malformed or has an unsupported format version.
pub fn read(path: &Path) -> Result<Option<Vec<ManifestNode>>> {
    let bytes = match std::fs::read(path) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => return Ok(None),
        bytes => bytes.with_context(|| format!("cannot read {}", path.display()))?,
    };
    let manifest: Manifest = serde_json::from_slice(&bytes)
        .with_context(|| format!("cannot parse {}", path.display()))?;
    ensure!(
        manifest.format == 1,
        "{} has unsupported format version {}",
        path.display(),
        manifest.format
    );
    let node = |entry: NodeEntry| {
        let address = entry
            .http_url
            .strip_prefix("http://")
            .context("`http_url` does not start with http://")?;
        let http =
            address.trim_end_matches('/').parse().context("`http_url` has an invalid address")?;
        let mqtt = entry.mqtt_url.as_ref().and_then(|url| url.strip_prefix("mqtt://"));
        let mqtt = mqtt.map(str::parse).transpose().context("`mqtt_url` has an invalid address")?;
        let NodeEntry { id, pid, data_dir, config, log, .. } = entry;
        Ok(ManifestNode { id, pid, http, mqtt, admin: None, data_dir, config, log })
    };
    manifest.nodes.into_iter().map(node).collect::<Result<_>>().map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manifest_is_parsed_and_unknown_format_is_rejected() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("cluster.json");
        assert_eq!(read(&path).unwrap(), None);
        std::fs::write(
            &path,
            r#"{"format":1,"nodes":[{"id":1,"pid":42,"http_url":"http://127.0.0.1:8080",
               "mqtt_url":"mqtt://127.0.0.1:1883","data_dir":"/d","config":"/c","log":"/l"}]}"#,
        )
        .unwrap();
        let nodes = read(&path).unwrap().unwrap();
        assert_eq!((nodes[0].pid, nodes[0].http.port()), (42, 8080));
        assert_eq!(nodes[0].mqtt.map(|addr| addr.port()), Some(1883));
        std::fs::write(&path, r#"{"format":2,"nodes":[]}"#).unwrap();
        assert!(read(&path).is_err());
    }
}
