//! A `heliograph serve` child process managed by `heliograph dev`.

use std::{
    fs::File,
    io::{self, Read as _, Seek as _, SeekFrom},
    path::Path,
    process::{ExitStatus, Stdio},
};

use rustix::process::{Pid, Signal, kill_process};
use tokio::{
    process::{Child, ChildStdin, Command},
    sync::watch,
};

use super::layout::NodeLayout;

/// Prefixes of the environment variables that override per-node configuration. They are not passed
/// to the nodes, because every node would get the same values.
const PER_NODE_ENV_PREFIXES: [&str; 4] =
    ["HELIOGRAPH_NODE__", "HELIOGRAPH_CLUSTER__", "HELIOGRAPH_PEER__", "HELIOGRAPH_CLIENT__"];
/// Number of bytes to read from the end of a log file to find its last lines.
const TAIL_BYTES: u64 = 8 << 10;
/// Number of log lines to show when a node fails.
const TAIL_LINES: usize = 8;

/// What `heliograph dev` wants its node processes to do. The value starts as `Run`, and can only
/// advance to `Terminate` and then to `Kill`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DesiredState {
    /// The node processes should keep running.
    Run,
    /// Shut down cleanly, with SIGTERM.
    Terminate,
    /// The node processes should be killed immediately with SIGKILL.
    Kill,
}

/// A running `heliograph serve` process that `heliograph dev` has started.
pub(super) struct NodeProcess {
    /// The id of the cluster node that this process runs.
    pub(super) id: u16,
    /// The process id.
    pub(super) pid: u32,
    child: Child,
    /// The write end of the pipe to the node's standard input. The node exits when this pipe
    /// closes, so it cannot keep running after `heliograph dev` has exited.
    _stdin: Option<ChildStdin>,
}

impl NodeProcess {
    /// Starts `program serve` for `node`, with its output redirected to the node's log file.
    /// `all_nodes` includes `node`.
    pub(super) fn spawn(
        program: &Path,
        node: &NodeLayout,
        all_nodes: &[NodeLayout],
    ) -> io::Result<Self> {
        let log = node.open_log()?;
        let mut command = Command::new(program);
        command
            .arg("serve")
            .arg("--config")
            .arg(node.config_path())
            .args(["--until-stdin-ends", "--dev-nodes"])
            .args(all_nodes.iter().map(NodeLayout::http_url))
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Start the node in its own process group, so that Ctrl-C reaches only
            // `heliograph dev`. That process then stops the nodes.
            .process_group(0)
            .kill_on_drop(true);
        for (name, _) in std::env::vars_os() {
            let is_override = |prefix| name.as_encoded_bytes().starts_with(str::as_bytes(prefix));
            if PER_NODE_ENV_PREFIXES.into_iter().any(is_override) {
                command.env_remove(name);
            }
        }
        let mut child = command.spawn()?;
        let stdin = child.stdin.take();
        let pid = child.id().expect("a child that has not been awaited has a process id");
        Ok(Self { id: node.id, pid, child, _stdin: stdin })
    }

    /// Waits for the node process to exit. Meanwhile, sends it SIGTERM or SIGKILL when `desired_rx`
    /// requests that.
    pub(super) async fn run(
        mut self,
        mut desired_rx: watch::Receiver<DesiredState>,
    ) -> (u16, io::Result<ExitStatus>) {
        loop {
            tokio::select! {
                // Check first whether the process has exited, before handling a request to stop it.
                biased;
                status = self.child.wait() => return (self.id, status),
                changed = desired_rx.changed() => {
                    let desired = *desired_rx.borrow_and_update();
                    // If the supervisor has dropped its end of the `desired_rx` channel, kill the
                    // process as if the supervisor had requested it.
                    if changed.is_err() || desired == DesiredState::Kill {
                        // Ignore an error from `start_kill`, which only means that the process has
                        // already exited.
                        let _ = self.child.start_kill();
                        return (self.id, self.child.wait().await);
                    }
                    self.terminate();
                }
            }
        }
    }

    fn terminate(&self) {
        // `Child::id` returns `None` after the exit status has been collected. SIGTERM therefore
        // cannot reach an unrelated process that has reused the process id.
        let pid = self.child.id().and_then(|pid| i32::try_from(pid).ok()).and_then(Pid::from_raw);
        if let Some(pid) = pid {
            let _ = kill_process(pid, Signal::TERM);
        }
    }
}

/// Returns the last `TAIL_LINES` lines of a log file.
pub(super) fn tail_log(log: &Path) -> Vec<String> {
    let read = || -> io::Result<Vec<u8>> {
        let mut file = File::open(log)?;
        let length = file.metadata()?.len();
        file.seek(SeekFrom::Start(length.saturating_sub(TAIL_BYTES)))?;
        let mut bytes = Vec::new();
        file.take(TAIL_BYTES).read_to_end(&mut bytes)?;
        Ok(bytes)
    };
    let text = String::from_utf8_lossy(&read().unwrap_or_default()).into_owned();
    let lines: Vec<&str> = text.lines().collect();
    lines[lines.len().saturating_sub(TAIL_LINES)..].iter().map(|line| (*line).to_owned()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tail_log_returns_last_lines() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        assert!(tail_log(&log).is_empty());
        let text: String = (0..5_000).map(|i| format!("line {i}\n")).collect();
        std::fs::write(&log, text).unwrap();
        let lines = tail_log(&log);
        assert_eq!(lines.len(), TAIL_LINES);
        assert_eq!(lines.last().unwrap(), "line 4999");
    }
}
