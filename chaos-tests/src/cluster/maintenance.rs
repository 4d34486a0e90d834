//! Routine maintenance of a healthy cluster with the documented CLI commands: drains, upgrades and
//! certificate renewal.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep, timeout};

use super::{LocalCluster, layout::ClusterLayout, metric_sum};
use crate::{text, wire::RestClient};

/// Maximum time for a CLI command or a certificate renewal. It exceeds 2 minutes, because nodes may
/// check their certificates only once a minute, and a renewal needs two checks. The first check
/// loads the certificates, and the second renews them.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(150);
/// Time after which a drain that still waits counts as a refusal. A drain normally takes 1 s.
const SAFE_STOP_TIMEOUT: Duration = Duration::from_secs(8);
/// The interval between polls. It stays well within the admin API's limit of 20 requests per
/// second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// The lifetime in days of a test certificate that nodes should renew immediately.
///
/// Renewal is due because this lifetime is less than a third of the normal 397 days. The lifetime
/// is still longer than a month, so that nodes log no expiry warnings.
const RENEWAL_DUE_DAYS: &str = "60";
/// The tolerance in seconds for comparing the expiry times of a renewed certificate and the
/// original certificate. The renewed certificate may expire slightly earlier, because lifetimes are
/// counted in whole days.
const EXPIRY_TOLERANCE_SECS: f64 = 2.0 * 86_400.0;
/// The metric that reports when a node's peer certificate expires.
const PEER_CERT_EXPIRY_METRIC: &str =
    r#"heliograph_node_certificate_expiry_time_seconds{certificate="peer"}"#;

impl LocalCluster {
    /// Drains node `id`, which moves its Raft leaderships and clients to other nodes. Then restarts
    /// the node and waits until the cluster is healthy. Returns the number of Raft groups that the
    /// node led before the drain.
    ///
    /// # Errors
    /// Returns an error if the node still leads a group after the drain, or does not recover.
    pub async fn drain(&mut self, id: u16) -> Result<u64> {
        let led_before = self.leader_count(id).await?;
        self.run_cluster_command(&["drain", &id.to_string(), "--wait"]).await?;
        let led_after = self.leader_count(id).await?;
        ensure!(led_after == 0, "node {id} still leads {led_after} groups after being drained");
        self.stop_node(id).await?;
        self.restart(&[id])?;
        self.wait_ready(id).await?;
        self.wait_healthy(OPERATION_TIMEOUT).await?;
        Ok(led_before)
    }

    /// Finishes an upgrade once the cluster is healthy, and waits until the new features are enabled.
    pub(crate) async fn finish_upgrade(&mut self) -> Result<()> {
        self.wait_healthy(OPERATION_TIMEOUT).await?;
        self.run_cluster_command(&["finish-upgrade"]).await?;
        self.wait_for_status(OPERATION_TIMEOUT, |status| !status.is_upgrading).await.map(drop)
    }

    /// Stops node `id` if the cluster is healthy, or if a drain soon reports that the stop is
    /// safe. Returns `true` if the node was stopped.
    pub(crate) async fn stop_if_safe(&mut self, id: u16) -> Result<bool> {
        let node = id.to_string();
        let drain = ["drain", &node, "--wait"];
        let is_safe = self.status().await?.health == "healthy"
            || matches!(
                timeout(SAFE_STOP_TIMEOUT, self.run_cluster_command(&drain)).await,
                Ok(Ok(()))
            );
        match is_safe {
            true => self.stop_node(id).await?,
            false => self.run_cluster_command(&["undrain", &node]).await?,
        }
        Ok(is_safe)
    }

    /// Kills nodes and gives them new peer addresses, of which the other nodes know nothing.
    pub(crate) async fn change_addresses(&mut self, ids: &[u16]) -> Result<()> {
        self.kill(ids).await?;
        self.layout.move_nodes(ids)
    }

    /// Triggers automatic certificate renewal on all nodes, and returns the number of nodes.
    ///
    /// This method first installs certificates that expire soon. It then gives the certificate
    /// authority to the cluster, so that the nodes can sign new certificates. Finally, it waits
    /// until every node has renewed its own certificate.
    ///
    /// # Errors
    /// Returns an error if a command fails or a node does not renew its certificate in time.
    pub async fn renew_certificates(&mut self) -> Result<usize> {
        let mut expiries = Vec::new();
        for id in self.ids() {
            expiries.push((id, self.peer_cert_expiry(id).await?));
        }
        let tls_dir = self.layout.tls_dir();
        let mut sign = Command::new(self.initial_binary()?);
        sign.args(["init-tls", "--renew", "--days", RENEWAL_DUE_DAYS, "--dir"]).arg(&tls_dir);
        run_with_timeout(sign).await?;
        let cert_files = self.nodes().iter().map(|node| node.data_dir.join("node.pem"));
        cert_files.filter(|path| path.exists()).try_for_each(fs::remove_file)?;
        // Remove the certificate authority from the cluster and add it again. This change makes the
        // nodes check their certificates immediately.
        self.run_cluster_command(&["certificates", "--delete-ca"]).await?;
        self.run_cluster_command(&["certificates", "--store-ca", &tls_dir.to_string_lossy()])
            .await?;
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        for &(id, old_expiry) in &expiries {
            while !is_renewed(old_expiry, self.peer_cert_expiry(id).await?) {
                ensure!(
                    Instant::now() < deadline,
                    "node {id} did not renew its certificate in time"
                );
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(expiries.len())
    }

    /// Runs `heliograph cluster` with the given arguments.
    ///
    /// # Errors
    /// Returns an error with the command's stderr if the command fails.
    pub async fn run_cluster_command(&self, args: &[&str]) -> Result<()> {
        run_with_timeout(self.cluster_command(args)?).await
    }

    /// Returns the command `heliograph cluster` with these arguments, directed at this cluster.
    ///
    /// # Errors
    /// Fails if the binary cannot be found.
    pub fn cluster_command(&self, args: &[&str]) -> Result<Command> {
        self.cluster_command_via(&self.ids(), args)
    }

    /// Returns the command `heliograph cluster` with these arguments, directed at the given nodes.
    pub(super) fn cluster_command_via(&self, ids: &[u16], args: &[&str]) -> Result<Command> {
        let admins = ids.iter().filter_map(|id| self.node(*id).ok()?.admin);
        let urls: Vec<String> = admins.map(|admin| format!("http://{admin}")).collect();
        let mut command = Command::new(self.initial_binary()?);
        command.arg("cluster").args(args).args(["--url", &urls.join(","), "--token-file"]);
        command.arg(self.layout.admin_token_file());
        Ok(command)
    }

    async fn leader_count(&self, id: u16) -> Result<u64> {
        let admin = self.node(id)?.admin.context("the node has no admin address")?;
        let mut client = RestClient::new(admin, Some(ClusterLayout::admin_token()));
        let status = client.get("/admin/v1/status", OPERATION_TIMEOUT).await?.body;
        let node_status =
            status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == id);
        node_status
            .and_then(|node| node["leads"].as_u64())
            .context("the node is missing from the cluster status")
    }

    async fn peer_cert_expiry(&self, id: u16) -> Result<f64> {
        let metrics = self
            .endpoint(self.node(id)?)
            .rest_client(None)
            .get("/metrics", OPERATION_TIMEOUT)
            .await?
            .body;
        let expiry = metrics.as_str().and_then(|text| metric_sum(text, PEER_CERT_EXPIRY_METRIC));
        expiry.with_context(|| format!("node {id} does not export the certificate expiry metric"))
    }
}

/// Returns `true` if `expiry` is the expiry time of a renewed certificate. Returns `false` for the
/// original certificate, and for the short-lived certificate that the test installs to trigger
/// renewal.
fn is_renewed(old_expiry: f64, expiry: f64) -> bool {
    (expiry - old_expiry).abs() >= 1.0 && expiry > old_expiry - EXPIRY_TOLERANCE_SECS
}

/// Runs a command and returns an error if it times out or exits with a nonzero status.
async fn run_with_timeout(command: Command) -> Result<()> {
    let line = text::command_line(&command);
    let mut command = tokio::process::Command::from(command);
    let output = timeout(OPERATION_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{line} timed out"))??;
    ensure!(output.status.success(), "{line}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn old_and_due_certificates_do_not_count_as_renewed() {
        let (old, due) = (397.0 * 86_400.0, 60.0 * 86_400.0);
        assert_eq!(
            [old, due, old + 30.0].map(|expiry| is_renewed(old, expiry)),
            [false, false, true]
        );
    }
}
