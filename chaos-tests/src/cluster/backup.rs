//! Backs up and restores a local cluster, using the same commands as an operator.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use tokio::task::spawn_blocking;

use super::{LocalCluster, run_checked};

impl LocalCluster {
    /// Backs up the running cluster, replacing any previous backup.
    ///
    /// # Errors
    /// Returns an error if the previous backup cannot be removed or `heliograph backup` fails.
    pub async fn back_up(&mut self) -> Result<()> {
        let [backup_dir, keys_dir] = self.backup_dirs();
        for old in [&backup_dir, &keys_dir].into_iter().filter(|old| old.exists()) {
            fs::remove_dir_all(old)?;
        }
        let admins = self.nodes().iter().filter_map(|node| node.admin);
        let urls: Vec<String> = admins.map(|admin| format!("http://{admin}")).collect();
        let mut command = std::process::Command::new(self.initial_binary()?);
        command.args(["backup", "--url", &urls.join(","), "--token-file"]);
        command
            .arg(self.layout.admin_token_file())
            .arg("--to")
            .arg(backup_dir)
            .arg("--keys")
            .arg(keys_dir);
        spawn_blocking(move || run_checked(&mut command)).await.context("the backup task failed")?
    }

    /// Kills all nodes, wipes their disks and restores the last backup on the first node of a new
    /// cluster with the same addresses. Does not start the nodes.
    ///
    /// # Errors
    /// Returns an error if there is no backup or the restore fails.
    pub async fn restore(&mut self) -> Result<()> {
        let [backup_dir, keys_dir] = self.backup_dirs();
        ensure!(
            backup_dir.join("manifest.json").exists(),
            "cannot restore: no backup has been taken"
        );
        let ids = self.ids();
        let running: Vec<u16> = ids.iter().copied().filter(|id| self.is_running(*id)).collect();
        self.kill(&running).await?;
        let binary = self.initial_binary()?;
        self.layout.init_cluster(&binary)?;
        self.join_tokens.clear();
        for id in &ids {
            self.wipe_disk(*id)?;
        }
        let first = *ids.first().context("the cluster has no nodes")?;
        let mut command = self.command(first)?;
        command.arg("restore").arg("--from").arg(&backup_dir).arg("--keys").arg(&keys_dir);
        command.arg("--config").arg(&self.node(first)?.config);
        spawn_blocking(move || run_checked(&mut command))
            .await
            .context("the restore task failed")?
    }

    /// Returns the directories of the backup and of its keys.
    fn backup_dirs(&self) -> [PathBuf; 2] {
        ["backup", "backup-keys"].map(|name| self.data_dir().join(name))
    }
}
