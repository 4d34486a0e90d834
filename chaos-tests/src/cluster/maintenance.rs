//! What operators do to a cluster that is well, by the commands of the guide: drains, and new certificates.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep, timeout};

use super::{LocalCluster, layout::ClusterLayout, metric_sum};
use crate::wire::RestClient;

/// How long a command or a renewal may take: nodes look at their certificates each minute at the
/// latest, once to read them and once to renew them.
const OPERATION_TIMEOUT: Duration = Duration::from_secs(150);
/// Between two looks: admin ports answer twenty questions a second.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Of a certificate that is due: less than a third of 397, more than the month in which nodes warn.
const RENEWAL_DUE_DAYS: &str = "60";
/// A renewed certificate ends at most so many seconds before one that was new a while ago: its time
/// is counted in whole days.
const EXPIRY_TOLERANCE_SECS: f64 = 2.0 * 86_400.0;
/// When the certificate ends that a node shows its peers.
const PEER_CERT_EXPIRY_METRIC: &str =
    r#"heliograph_node_certificate_expiry_time_seconds{certificate="peer"}"#;

impl LocalCluster {
    /// Drains node `id`, restarts it, and waits until the cluster is whole. Answers how many groups it led.
    ///
    /// # Errors
    /// When it still leads after the drain, or does not come back.
    pub async fn drain(&mut self, id: u16) -> Result<u64> {
        let led_before = self.leader_count(id).await?;
        self.run_cluster_command(&["drain", &id.to_string(), "--wait"]).await?;
        let led_after = self.leader_count(id).await?;
        ensure!(led_after == 0, "node {id} is drained and leads {led_after} groups");
        self.stop_node(id).await?;
        self.restart(&[id])?;
        self.wait_ready(id).await?;
        self.wait_healthy(OPERATION_TIMEOUT).await?;
        Ok(led_before)
    }

    /// Gives all nodes certificates that are due, as if a year had passed, and the cluster their
    /// authority. Complete when each serves with one that it has signed itself; answers how many do.
    ///
    /// # Errors
    /// When one does not in time.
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
        // Nodes look at once when the authority changes.
        // The initial binary may be release 0.2, so use the flags that both releases accept.
        self.run_cluster_command(&["certificates", "--forget"]).await?;
        self.run_cluster_command(&["certificates", "--keep", &tls_dir.to_string_lossy()]).await?;
        let deadline = Instant::now() + OPERATION_TIMEOUT;
        for &(id, old_expiry) in &expiries {
            while !is_renewed(old_expiry, self.peer_cert_expiry(id).await?) {
                ensure!(Instant::now() < deadline, "node {id} has not renewed its certificate");
                sleep(POLL_INTERVAL).await;
            }
        }
        Ok(expiries.len())
    }

    /// Runs `heliograph cluster` with these words.
    ///
    /// # Errors
    /// Fails with the command's error output if the command fails.
    pub async fn run_cluster_command(&self, args: &[&str]) -> Result<()> {
        run_with_timeout(self.cluster_command(args)?).await
    }

    /// Returns the command `heliograph cluster` with these arguments, directed at this cluster.
    ///
    /// # Errors
    /// Fails if the binary cannot be found.
    pub fn cluster_command(&self, args: &[&str]) -> Result<Command> {
        let admins = self.nodes().iter().filter_map(|node| node.admin);
        let urls: Vec<String> = admins.map(|admin| format!("http://{admin}")).collect();
        let mut command = Command::new(self.initial_binary()?);
        command.arg("cluster").args(args).args(["--url", &urls.join(","), "--token-file"]);
        command.arg(self.layout.admin_token_file());
        Ok(command)
    }

    async fn leader_count(&self, id: u16) -> Result<u64> {
        let admin = self.node(id)?.admin.context("our nodes have an admin port")?;
        let mut client = RestClient::new(admin, Some(ClusterLayout::admin_token()));
        let status = client.get("/admin/v1/status", OPERATION_TIMEOUT).await?.body;
        let node_status =
            status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == id);
        node_status
            .and_then(|node| node["leads"].as_u64())
            .context("status does not tell of the node")
    }

    async fn peer_cert_expiry(&self, id: u16) -> Result<f64> {
        let metrics = self
            .endpoint(self.node(id)?)
            .rest_client(None)
            .get("/metrics", OPERATION_TIMEOUT)
            .await?
            .body;
        let expiry = metrics.as_str().and_then(|text| metric_sum(text, PEER_CERT_EXPIRY_METRIC));
        expiry.with_context(|| format!("node {id} does not tell when its certificate ends"))
    }
}

/// Whether a certificate that ends at `end` is neither the one of `before` nor one that is due.
fn is_renewed(old_expiry: f64, expiry: f64) -> bool {
    (expiry - old_expiry).abs() >= 1.0 && expiry > old_expiry - EXPIRY_TOLERANCE_SECS
}

/// Runs a command, which must end with 0 in time.
async fn run_with_timeout(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = timeout(OPERATION_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{command:?} does not end"))??;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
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
