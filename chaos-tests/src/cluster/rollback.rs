//! Copies a node's data directory and restores it later, as an operator with volume snapshots does.

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use tokio::time::sleep;

use super::{LocalCluster, metric_sum};

/// The time for which a node keeps running after its disk is copied and before the copy is
/// restored. The peers can detect the rollback only if they have learned about the node's newer
/// progress, and they get that information about once a second.
const RUN_TIME: Duration = Duration::from_secs(3);
/// Maximum time for a node to copy all its replicas again from the leaders, while clients are
/// sending messages.
const RESEED_TIMEOUT: Duration = Duration::from_secs(150);
const ROLLBACKS_METRIC: &str = "heliograph_cluster_disk_rollbacks_total";

impl LocalCluster {
    /// Copies the data directory of the stopped node `id`, replacing any earlier copy.
    ///
    /// # Errors
    /// Fails if the node is running or a file cannot be copied.
    pub fn snapshot_disk(&mut self, id: u16) -> Result<()> {
        ensure!(!self.is_running(id), "node {id} is running");
        let snapshot = self.snapshot_dir(id);
        if snapshot.exists() {
            fs::remove_dir_all(&snapshot)?;
        }
        copy_dir(&self.node(id)?.data_dir, &snapshot)
    }

    /// Replaces the data directory of the stopped node `id` with its last copy.
    ///
    /// # Errors
    /// Fails if the node is running or has no copy.
    pub fn restore_disk(&mut self, id: u16) -> Result<()> {
        ensure!(!self.is_running(id), "node {id} is running");
        self.wipe_disk(id)?;
        copy_dir(&self.snapshot_dir(id), &self.node(id)?.data_dir)
    }

    /// Restores the disk of node `id` from a copy that is a few seconds old. Then waits until the
    /// node has copied its data again from the other nodes.
    ///
    /// # Errors
    /// Fails if the node does not notice the rollback or the cluster does not recover in time.
    pub async fn roll_back(&mut self, id: u16) -> Result<()> {
        self.kill(&[id]).await?;
        self.snapshot_disk(id)?;
        self.restart(&[id])?;
        self.wait_ready(id).await?;
        sleep(RUN_TIME).await;
        self.kill(&[id]).await?;
        self.restore_disk(id)?;
        self.restart(&[id])?;
        self.wait_ready(id).await?;
        let mut client = self.endpoint(self.node(id)?).rest_client(None);
        let metrics = client.get("/metrics", RESEED_TIMEOUT).await?.body;
        let rollbacks = metrics.as_str().and_then(|text| metric_sum(text, ROLLBACKS_METRIC));
        ensure!(
            rollbacks >= Some(1.0),
            "node {id} became ready without detecting that its disk was restored from an old \
             copy"
        );
        self.wait_healthy(RESEED_TIMEOUT).await
    }

    fn snapshot_dir(&self, id: u16) -> PathBuf {
        self.data_dir().join(format!("disk-snapshot-{id}"))
    }
}

fn copy_dir(from: &Path, to: &Path) -> Result<()> {
    fs::create_dir_all(to)?;
    fs::set_permissions(to, fs::metadata(from)?.permissions())?;
    for entry in fs::read_dir(from).with_context(|| format!("cannot list {}", from.display()))? {
        let entry = entry?;
        // The node recreates its ballast, which is large.
        if entry.file_name() == "ballast" {
            continue;
        }
        let target = to.join(entry.file_name());
        if entry.file_type()?.is_dir() {
            copy_dir(&entry.path(), &target)?;
        } else {
            fs::copy(entry.path(), target)?;
        }
    }
    Ok(())
}
