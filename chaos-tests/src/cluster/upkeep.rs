//! What operators do to a cluster that is well, by the commands of the guide: drains, and new certificates.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use tokio::time::{Instant, sleep, timeout};

use super::{LocalCluster, layout::Layout, metric_sum};
use crate::wire::Rest;

/// How long a command or a renewal may take: nodes look at their certificates each minute at the
/// latest, once to read them and once to renew them.
const PATIENCE: Duration = Duration::from_secs(150);
/// Between two looks: admin ports answer twenty questions a second.
const POLL: Duration = Duration::from_millis(250);
/// Of a certificate that is due: less than a third of 397, more than the month in which nodes warn.
const DUE_DAYS: &str = "60";
/// A renewed certificate ends at most so many seconds before one that was new a while ago: its time
/// is counted in whole days.
const ROUNDING: f64 = 2.0 * 86_400.0;
/// When the certificate ends that a node shows its peers.
const PEER_END: &str = r#"heliograph_node_certificate_expiry_time_seconds{certificate="peer"}"#;

impl LocalCluster {
    /// Drains node `id`, restarts it, and waits until the cluster is whole. Answers how many groups it led.
    ///
    /// # Errors
    /// When it still leads after the drain, or does not come back.
    pub async fn drain(&mut self, id: u16) -> Result<u64> {
        let led = self.leads(id).await?;
        self.operate(&["drain", &id.to_string(), "--wait"]).await?;
        let leads = self.leads(id).await?;
        ensure!(leads == 0, "node {id} is drained and leads {leads} groups");
        self.stop_node(id).await?;
        self.restart(&[id])?;
        self.ready(id).await?;
        self.whole(PATIENCE).await?;
        Ok(led)
    }

    /// Gives all nodes certificates that are due, as if a year had passed, and the cluster their
    /// authority. Complete when each serves with one that it has signed itself; answers how many do.
    ///
    /// # Errors
    /// When one does not in time.
    pub async fn renew(&mut self) -> Result<usize> {
        let mut ends = Vec::new();
        for id in self.ids() {
            ends.push((id, self.peer_end(id).await?));
        }
        let tls = self.layout.tls();
        let mut sign = Command::new(self.first_build()?);
        sign.args(["init-tls", "--renew", "--days", DUE_DAYS, "--dir"]).arg(&tls);
        finish(sign).await?;
        let signed = self.nodes().iter().map(|node| node.data_dir.join("node.pem"));
        signed.filter(|earlier| earlier.exists()).try_for_each(fs::remove_file)?;
        // Nodes look at once when the authority changes.
        self.operate(&["certificates", "--forget"]).await?;
        self.operate(&["certificates", "--keep", &tls.to_string_lossy()]).await?;
        let until = Instant::now() + PATIENCE;
        for &(id, before) in &ends {
            while !is_renewed(before, self.peer_end(id).await?) {
                ensure!(Instant::now() < until, "node {id} has not renewed its certificate");
                sleep(POLL).await;
            }
        }
        Ok(ends.len())
    }

    /// Runs `heliograph cluster` with these words.
    ///
    /// # Errors
    /// Fails with the command's error output if the command fails.
    pub async fn operate(&self, words: &[&str]) -> Result<()> {
        finish(self.cluster_command(words)?).await
    }

    /// Returns the command `heliograph cluster` with these arguments, directed at this cluster.
    ///
    /// # Errors
    /// Fails if the binary cannot be found.
    pub fn cluster_command(&self, words: &[&str]) -> Result<Command> {
        let admins = self.nodes().iter().filter_map(|node| node.admin);
        let urls: Vec<String> = admins.map(|admin| format!("http://{admin}")).collect();
        let mut command = Command::new(self.first_build()?);
        command.arg("cluster").args(words).args(["--url", &urls.join(","), "--token-file"]);
        command.arg(self.layout.token_file());
        Ok(command)
    }

    async fn leads(&self, id: u16) -> Result<u64> {
        let admin = self.node(id)?.admin.context("our nodes have an admin port")?;
        let mut rest = Rest::new(admin, Some(Layout::token()));
        let status = rest.get("/admin/v1/status", PATIENCE).await?.body;
        let own = status["nodes"].as_array().into_iter().flatten().find(|node| node["id"] == id);
        own.and_then(|node| node["leads"].as_u64()).context("status does not tell of the node")
    }

    async fn peer_end(&self, id: u16) -> Result<f64> {
        let metrics = self.door(self.node(id)?).rest(None).get("/metrics", PATIENCE).await?.body;
        let end = metrics.as_str().and_then(|text| metric_sum(text, PEER_END));
        end.with_context(|| format!("node {id} does not tell when its certificate ends"))
    }
}

/// Whether a certificate that ends at `end` is neither the one of `before` nor one that is due.
fn is_renewed(before: f64, end: f64) -> bool {
    (end - before).abs() >= 1.0 && end > before - ROUNDING
}

/// Runs a command, which must end with 0 in time.
async fn finish(command: Command) -> Result<()> {
    let mut command = tokio::process::Command::from(command);
    let output = timeout(PATIENCE, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{command:?} does not end"))??;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn neither_the_old_certificate_nor_the_due_one_counts_as_renewed() {
        let (old, due) = (397.0 * 86_400.0, 60.0 * 86_400.0);
        assert_eq!([old, due, old + 30.0].map(|end| is_renewed(old, end)), [false, false, true]);
    }
}
