//! The commands and observations that an operator needs for the recovery guides.
//!
//! A command that the program refuses is a normal result here, because the caller may run it at the
//! wrong time on purpose.

use std::{fs, process::Command, time::Duration};

use anyhow::{Context as _, Result, ensure};
use hyper::StatusCode;
use serde_json::Value;
use tokio::time::timeout;

use super::{LocalCluster, StatusSummary, admin_client, layout::Discovery};
use crate::text;

/// Maximum time for one command. It exceeds the `--timeout` of every command that waits.
const COMMAND_TIMEOUT: Duration = Duration::from_secs(150);
/// The timeout of a readiness or status request. A node waits up to 2 s for its peers.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// The exit status of a Rust program that has panicked.
const PANIC_STATUS: i32 = 101;

/// The result of a `heliograph` command that ran to its end.
#[derive(Debug)]
pub(crate) struct CommandOutput {
    /// Whether the exit status was 0.
    pub(crate) is_success: bool,
    /// The standard output, followed by the standard error.
    pub(crate) text: String,
}

impl CommandOutput {
    /// Returns the last word of the output that starts with `prefix`, such as a join token.
    pub(crate) fn find_word(&self, prefix: &str) -> Option<String> {
        let mut words = self.text.split(|c: char| !c.is_alphanumeric() && !"-_".contains(c));
        words.rfind(|word| word.starts_with(prefix)).map(str::to_owned)
    }

    /// Returns the plan id that the command has printed, if any.
    pub(crate) fn plan_id(&self) -> Option<String> {
        self.find_word("plan-")
    }

    /// Describes the result in one line, for the report.
    pub(crate) fn summary(&self) -> String {
        match self.is_success {
            true => "the command succeeded".to_owned(),
            false => format!("refused: {}", self.text.trim().lines().last().unwrap_or_default()),
        }
    }
}

impl LocalCluster {
    /// Starts node `id` unless it is running. A new node gets its certificate and seeds first.
    pub(crate) fn ensure_running(&mut self, id: u16) -> Result<()> {
        if !self.ids().contains(&id) {
            self.provision_node(id)?;
            self.set_discovery(id, Discovery::Seeds)?;
        }
        if self.is_running(id) { Ok(()) } else { self.restart_exited(id) }
    }

    /// Gracefully stops node `id` if it is running.
    pub(crate) async fn ensure_stopped(&mut self, id: u16) -> Result<()> {
        if self.is_running(id) { self.terminate(&[id]).await } else { Ok(()) }
    }

    /// Rewrites the configuration of node `id`. The node reads it at its next start.
    pub(crate) fn set_discovery(&self, id: u16, discovery: Discovery) -> Result<()> {
        self.layout.write_config(id, discovery)
    }

    /// Creates and installs the id, certificates and configuration of a new cluster.
    pub(crate) fn install_new_identity(&mut self) -> Result<()> {
        self.join_tokens.clear();
        let binary = self.initial_binary()?;
        self.layout.init_cluster(&binary)
    }

    /// Runs `init-tls` again, on the directory with the current certificates.
    pub(crate) async fn repeat_init_tls(&self) -> Result<CommandOutput> {
        run(self.layout.init_tls_command(&self.initial_binary()?)).await
    }

    /// Runs `restore` with the last backup on node `id`.
    pub(crate) async fn run_restore(&self, id: u16) -> Result<CommandOutput> {
        run(self.restore_command(id)?).await
    }

    /// Runs `cluster recover` on the data directory of node `id`.
    pub(crate) async fn run_recover(&self, id: u16, args: &[&str]) -> Result<CommandOutput> {
        let mut command = self.command(id)?;
        command.args(["cluster", "recover", "--data-dir"]).arg(&self.node(id)?.data_dir).args(args);
        run(command).await
    }

    /// Runs `cluster apply` with a desired state, and waits for at most `wait`.
    pub(crate) async fn run_apply(&self, desired: &str, wait: Duration) -> Result<CommandOutput> {
        let file = self.data_dir().join("desired.toml");
        fs::write(&file, desired)?;
        let wait = format!("{}s", wait.as_secs());
        self.run_admin(&["apply", "-f", &file.to_string_lossy(), "--wait", "--timeout", &wait])
            .await
    }

    /// Runs `heliograph cluster` with `args`, preferably against nodes that are ready.
    pub(crate) async fn run_admin(&self, args: &[&str]) -> Result<CommandOutput> {
        let ready = self.ready_nodes().await;
        let ids = if ready.is_empty() { self.ids() } else { ready };
        run(self.cluster_command_via(&ids, args)?).await
    }

    /// Returns the ids of the nodes that are ready.
    pub(crate) async fn ready_nodes(&self) -> Vec<u16> {
        let mut ready = self.ids();
        for id in self.ids() {
            if self.diagnose(id).await.is_some() {
                ready.retain(|other| *other != id);
            }
        }
        ready
    }

    /// Returns the reason why node `id` is not ready, or `None` if it is ready. The reason comes
    /// from `/readyz`, or from the error with which the node has exited.
    pub(crate) async fn diagnose(&self, id: u16) -> Option<String> {
        let node = self.node(id).ok()?;
        match self.endpoint(node).rest_client(None).get("/readyz", REQUEST_TIMEOUT).await {
            Ok(response) if response.status == StatusCode::OK => None,
            Ok(response) => Some(response.body["detail"].to_string()),
            Err(_) => {
                let log = fs::read_to_string(&node.log).unwrap_or_default();
                let error = log.lines().last().filter(|line| line.contains(" ERROR "));
                Some(error.unwrap_or("the node does not respond").to_owned())
            }
        }
    }

    /// Returns the cluster status that node `id` reports.
    pub(crate) async fn status_from(&self, id: u16) -> Result<StatusSummary> {
        StatusSummary::fetch(self.node(id)?.admin.context("the node has no admin address")?).await
    }

    /// Returns the complete status that node `id` reports, or `null` if the node does not respond.
    pub(crate) async fn raw_status(&self, id: u16) -> Value {
        let Some(admin) = self.node(id).ok().and_then(|node| node.admin) else {
            return Value::Null;
        };
        let response = admin_client(admin).get("/admin/v1/status", REQUEST_TIMEOUT).await;
        response.map_or(Value::Null, |response| response.body)
    }
}

/// Runs a command. Fails only if the command hangs or crashes.
async fn run(command: Command) -> Result<CommandOutput> {
    let line = text::command_line(&command);
    let mut command = tokio::process::Command::from(command);
    let output = timeout(COMMAND_TIMEOUT, command.kill_on_drop(true).output()).await;
    let output = output.with_context(|| format!("{line} timed out"))??;
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    let has_crashed = matches!(output.status.code(), None | Some(PANIC_STATUS));
    ensure!(!has_crashed, "{line} crashed: {text}");
    Ok(CommandOutput { is_success: output.status.success(), text })
}
