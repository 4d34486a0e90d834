//! Test helpers that run `heliograph serve`.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::{Command, ExitStatus, Stdio},
    thread,
};

use heliograph_testkit::{eventually_blocking, secs};
use rustix::process::Signal;
use tempfile::TempDir;

use crate::support::{self, HttpClient, TestProcess};

/// A `heliograph serve` process that logs to a file. Dropping this value kills the process, and
/// prints the log if the test has failed.
pub(crate) struct NodeProcess {
    process: TestProcess,
    command: Command,
    log: PathBuf,
}

impl NodeProcess {
    /// Starts a node that writes a new log beside its configuration file.
    pub(crate) fn start(config: impl AsRef<Path>) -> Self {
        let config = config.as_ref();
        Self::start_with_env(&config.with_extension("log"), config, &[])
    }

    /// Starts a node that writes a new `log`, and passes `settings` as environment variables.
    pub(crate) fn start_with_env(
        log: &Path,
        config: impl AsRef<Path>,
        settings: &[(&str, &str)],
    ) -> Self {
        Self::start_command(support::command(), log, config, settings)
    }

    /// Like [`Self::start_with_env`], for a `heliograph` command that may run another binary.
    pub(crate) fn start_command(
        mut command: Command,
        log: &Path,
        config: impl AsRef<Path>,
        settings: &[(&str, &str)],
    ) -> Self {
        command.args(["serve", "--config"]).arg(config.as_ref()).envs(settings.iter().copied());
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(File::create(log).unwrap());
        Self { process: TestProcess(command.spawn().unwrap()), command, log: log.to_owned() }
    }

    pub(crate) fn pid(&self) -> u32 {
        self.process.0.id()
    }

    pub(crate) fn log(&self) -> String {
        fs::read_to_string(&self.log).unwrap()
    }

    pub(crate) fn signal(&self, signal: Signal) {
        support::signal(self.pid(), signal);
    }

    /// Waits until the log contains `expected`. Allows for debug builds on a busy machine.
    pub(crate) fn wait_for_log(&self, expected: &str) {
        eventually_blocking(secs(150), || match self.log() {
            log if log.contains(expected) => Ok(()),
            _ => Err(format!("the log should contain {expected}")),
        });
    }

    /// Returns the exit status, or `None` if the node is still running.
    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.process.0.try_wait().unwrap()
    }

    /// Kills the node with SIGKILL and waits for it to exit.
    pub(crate) fn kill(&mut self) {
        self.process.0.kill().unwrap();
        self.process.0.wait().unwrap();
    }

    /// Stops the node with SIGTERM and asserts that it exits successfully.
    pub(crate) fn stop(&mut self) {
        self.signal(Signal::TERM);
        assert!(self.process.0.wait().unwrap().success(), "the node should exit successfully");
    }

    /// Starts the node again after it has exited. The new process appends to the same log.
    pub(crate) fn restart(&mut self) {
        self.process = TestProcess(self.command.spawn().unwrap());
    }
}

impl Drop for NodeProcess {
    fn drop(&mut self) {
        if thread::panicking() {
            let log = fs::read_to_string(&self.log).unwrap_or_default();
            eprintln!("--- {}\n{log}", self.log.display());
        }
    }
}

/// A cluster of one node in a temporary directory, with a client port without TLS.
pub(crate) struct SingleNode {
    // Fields are dropped in order, so the process ends before its directory is deleted.
    pub(crate) process: NodeProcess,
    pub(crate) url: String,
    pub(crate) client: HttpClient,
    pub(crate) dir: TempDir,
}

impl SingleNode {
    /// Starts the node, without waiting until it is ready. `cluster` holds extra keys for the
    /// `[cluster]` section. `settings` is appended to the `[client]` section, and may add sections.
    pub(crate) fn start(cluster: &str, settings: &str) -> Self {
        let dir = tempfile::tempdir().unwrap();
        support::init_tls(dir.path());
        Self::start_in(dir, cluster, settings)
    }

    /// Like [`Self::start`], in a directory that [`support::init_tls`] has prepared.
    pub(crate) fn start_in(dir: TempDir, cluster: &str, settings: &str) -> Self {
        let address = format!("127.0.0.1:{}", support::free_port());
        let sections = format!("[client]\nlisten = \"{address}\"\ntls = \"off\"\n{settings}\n");
        let config = support::configure_single_node(dir.path(), cluster, &sections);
        let url = format!("http://{address}");
        Self { process: NodeProcess::start(config), client: HttpClient::new(&url), url, dir }
    }
}
