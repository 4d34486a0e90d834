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
        self.back_up_with(&[]).await
    }

    /// Backs up the running cluster, with further arguments for `heliograph backup`.
    ///
    /// # Errors
    /// Returns the errors of [`Self::back_up`].
    pub async fn back_up_with(&mut self, args: &[&str]) -> Result<()> {
        let [backup_dir, key_file] = self.backup_paths();
        if backup_dir.exists() {
            fs::remove_dir_all(&backup_dir)?;
        }
        if key_file.exists() {
            fs::remove_file(&key_file)?;
        }
        let mut keygen = tokio::process::Command::new(self.initial_binary()?);
        let keygen = keygen.args(["backup", "keygen", "--private-key-file"]).arg(key_file);
        let keygen = keygen.output().await?;
        ensure!(keygen.status.success(), "{}", String::from_utf8_lossy(&keygen.stderr));
        let admins = self.nodes().iter().filter_map(|node| node.admin);
        let urls: Vec<String> = admins.map(|admin| format!("http://{admin}")).collect();
        let mut command = std::process::Command::new(self.initial_binary()?);
        command.arg("backup").args(args).args(["--url", &urls.join(","), "--token-file"]);
        command
            .arg(self.layout.admin_token_file())
            .arg("--to")
            .arg(backup_dir)
            .arg("--public-key")
            .arg(String::from_utf8(keygen.stdout)?.trim());
        spawn_blocking(move || run_checked(&mut command)).await.context("the backup task failed")?
    }

    /// Kills all nodes, wipes their disks and restores the last backup on the first node of a new
    /// cluster with the same addresses. Does not start the nodes.
    ///
    /// # Errors
    /// Returns an error if there is no backup or the restore fails.
    pub async fn restore(&mut self) -> Result<()> {
        let [backup_dir, _] = self.backup_paths();
        ensure!(
            backup_dir.join("manifest.json").exists(),
            "cannot restore: no backup has been taken"
        );
        let ids = self.ids();
        let running: Vec<u16> = ids.iter().copied().filter(|id| self.is_running(*id)).collect();
        self.kill(&running).await?;
        self.install_new_identity()?;
        for id in &ids {
            self.wipe_disk(*id)?;
        }
        let first = *ids.first().context("the cluster has no nodes")?;
        let mut command = self.restore_command(first)?;
        spawn_blocking(move || run_checked(&mut command))
            .await
            .context("the restore task failed")?
    }

    /// Returns the command that restores the last backup on node `id`.
    pub(super) fn restore_command(&self, id: u16) -> Result<std::process::Command> {
        let [backup_dir, key_file] = self.backup_paths();
        let mut command = self.command(id)?;
        command.arg("restore").arg("--from").arg(backup_dir);
        command.arg("--private-key-file").arg(key_file);
        command.arg("--config").arg(&self.node(id)?.config);
        Ok(command)
    }

    /// Returns the directory of the backup and the file with its private key.
    fn backup_paths(&self) -> [PathBuf; 2] {
        ["backup", "backup.key"].map(|name| self.data_dir().join(name))
    }
}
