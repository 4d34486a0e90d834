//! Finds the `heliograph dev` clusters that the user is running, from any directory.
//!
//! Each `heliograph dev` process writes the path of its data directory to a file in
//! `$XDG_STATE_HOME/heliograph/dev`, and keeps that file locked. The operating system releases the
//! lock when the process exits, so a cluster that was killed is never mistaken for a running one.
//! Ports are never probed, because another user or program could be listening on them.

use std::{
    ffi::OsString,
    fs::{self, File, TryLockError},
    io,
    os::unix::ffi::{OsStrExt as _, OsStringExt as _},
    path::{Path, PathBuf},
};

use anyhow::{Context as _, bail, ensure};
use etcetera::BaseStrategy as _;
use serde::Deserialize;

use crate::fs_util;

/// The data directory of `heliograph dev` if `--data-dir` is not given.
pub const DEFAULT_DATA_DIR: &str = "heliograph-data";
/// The file in the data directory that describes the running nodes to other commands.
pub const MANIFEST_FILE: &str = "cluster.json";
/// The file in the data directory that is locked while `heliograph dev` is running.
pub const LOCK_FILE: &str = "dev.lock";

/// A running `heliograph dev` cluster, as described by its `cluster.json`.
#[derive(Deserialize)]
pub struct DevCluster {
    /// The cluster's data directory.
    #[serde(skip)]
    pub dir: PathBuf,
    /// The path of the admin token file.
    pub admin_token_file: PathBuf,
    /// The public key of the Mosaic server.
    pub mosaic_key: Option<String>,
    /// The nodes of the cluster.
    pub nodes: Vec<DevNode>,
}

/// The URLs of one node in a running `heliograph dev` cluster.
#[derive(Deserialize)]
pub struct DevNode {
    /// The URL at which this node serves the HTTP API for clients.
    pub http_url: String,
    /// The URL of the admin API.
    pub admin_url: String,
    /// The MQTT URL for Meshtastic radios.
    pub mqtt_url: String,
    /// The URL for Mosaic clients.
    pub mosaic_url: String,
}

impl DevCluster {
    /// Reads the description of the cluster that is running in the data directory `dir`.
    pub fn open(dir: &Path) -> anyhow::Result<Self> {
        let path = dir.join(MANIFEST_FILE);
        let context = || format!("cannot read {}", path.display());
        // A killed cluster leaves its manifest behind, and another cluster may now use its ports.
        let is_running =
            path.try_exists().with_context(context)? && is_locked(&dir.join(LOCK_FILE));
        ensure!(
            is_running,
            "`heliograph dev` is not running in {}: start it in another terminal, and wait until \
             it is ready",
            dir.display()
        );
        let bytes = fs::read(&path).with_context(context)?;
        let cluster: Self = serde_json::from_slice(&bytes).with_context(context)?;
        Ok(Self { dir: dir.to_owned(), ..cluster })
    }

    /// Returns the user's running cluster, if there is one. If several are running, returns the
    /// cluster in the default data directory below the working directory, or fails.
    pub(super) fn find() -> anyhow::Result<Option<Self>> {
        let dirs = running_dirs();
        let nearest = fs::canonicalize(DEFAULT_DATA_DIR).ok().filter(|dir| dirs.contains(dir));
        match (&dirs[..], &nearest) {
            ([], _) => Ok(None),
            ([dir], _) | (_, Some(dir)) => Self::open(dir).map(Some),
            (_, None) => {
                let dirs = Vec::from_iter(dirs.iter().map(|dir| dir.display().to_string()));
                bail!(
                    "several development clusters are running: pass --data-dir with one of {}",
                    dirs.join(", ")
                )
            }
        }
    }

    /// Returns one URL of each node.
    pub fn urls(&self, select: impl Fn(&DevNode) -> &String) -> Vec<String> {
        self.nodes.iter().map(|node| select(node).clone()).collect()
    }
}

/// A guard that lets other commands find a `heliograph dev` cluster until the guard is dropped.
pub struct DevRegistration {
    path: PathBuf,
    _lock: File,
}

impl DevRegistration {
    /// Registers the cluster in `data_dir`. The path must be canonical, and the caller must have
    /// exclusive use of that directory.
    pub fn new(data_dir: &Path) -> anyhow::Result<Self> {
        let registry = registry_dir().context("cannot find the home directory")?;
        let content = data_dir.as_os_str().as_bytes();
        let path = registry.join(&blake3::hash(content).to_hex()[..32]);
        let register = || -> io::Result<File> {
            fs_util::create_private_dir(&registry)?;
            fs::write(&path, content)?;
            let file = File::open(&path)?;
            // Other commands hold a shared lock only for a moment, so wait for them.
            file.lock()?;
            Ok(file)
        };
        let lock = register().with_context(|| format!("cannot write {}", path.display()))?;
        Ok(Self { path, _lock: lock })
    }
}

impl Drop for DevRegistration {
    fn drop(&mut self) {
        // A file that is left behind is harmless, because it is no longer locked.
        let _ = fs::remove_file(&self.path);
    }
}

/// Returns the sorted data directories of the user's running `heliograph dev` processes.
pub(super) fn running_dirs() -> Vec<PathBuf> {
    let entries = registry_dir().and_then(|dir| fs::read_dir(dir).ok()).into_iter().flatten();
    let read_if_locked = |entry: io::Result<fs::DirEntry>| {
        let path = Some(entry.ok()?.path()).filter(|path| is_locked(path))?;
        Some(OsString::from_vec(fs::read(path).ok()?).into())
    };
    let mut dirs: Vec<PathBuf> = entries.filter_map(read_if_locked).collect();
    dirs.sort();
    dirs
}

fn is_locked(path: &Path) -> bool {
    File::open(path)
        .is_ok_and(|file| matches!(file.try_lock_shared(), Err(TryLockError::WouldBlock)))
}

fn registry_dir() -> Option<PathBuf> {
    Some(etcetera::choose_base_strategy().ok()?.state_dir()?.join("heliograph/dev"))
}
