//! A backup of the running cluster, and a new one that is made of it: by the commands that an operator has for it.

use std::{fs, path::PathBuf};

use anyhow::{Context as _, Result, ensure};
use tokio::task::spawn_blocking;

use super::{LocalCluster, run_checked};

impl LocalCluster {
    /// Copies the running cluster.
    ///
    /// # Errors
    /// When it cannot be copied.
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
        spawn_blocking(move || run_checked(&mut command))
            .await
            .context("a backup was not waited for")?
    }

    /// Ends the cluster with all that it has, and makes the disks of a new one of the last backup, for the same
    /// addresses. Its nodes do not run yet.
    ///
    /// # Errors
    /// When there is no backup, or a disk cannot be made of it.
    pub async fn restore(&mut self) -> Result<()> {
        let [backup_dir, keys_dir] = self.backup_dirs();
        ensure!(backup_dir.join("manifest.json").exists(), "there is no backup");
        let ids = self.ids();
        let running: Vec<u16> = ids.iter().copied().filter(|id| self.is_running(*id)).collect();
        self.kill(&running).await?;
        let binary = self.initial_binary()?;
        self.layout.init_cluster(&binary)?;
        self.join_tokens.clear();
        for id in ids {
            self.wipe_disk(id)?;
            let mut command = self.command(id)?;
            command.arg("restore").arg("--from").arg(&backup_dir).arg("--keys").arg(&keys_dir);
            command.arg("--config").arg(&self.node(id)?.config);
            spawn_blocking(move || run_checked(&mut command))
                .await
                .context("a restore was not waited for")??;
        }
        Ok(())
    }

    /// Where the backup lies, and its keys.
    fn backup_dirs(&self) -> [PathBuf; 2] {
        ["backup", "backup-keys"].map(|name| self.data_dir().join(name))
    }
}
