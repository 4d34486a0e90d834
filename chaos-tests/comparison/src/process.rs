//! Starts server processes and kills them together with their descendants.

use std::{
    fs::File,
    os::{fd::OwnedFd, unix::process::CommandExt as _},
    path::Path,
    process::{Child, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::retry_on_intr,
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};

use crate::resource_usage::descendants;

/// Maximum time for killed processes to exit. The kernel must free their memory first.
const EXIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A server process that is killed when this value is dropped.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
}

impl ServerProcess {
    /// Starts a server and appends its stdout and stderr to `log`.
    ///
    /// # Errors
    /// Returns an error if the log cannot be opened or the process cannot be started.
    pub fn spawn(command: &mut Command, log: &Path) -> Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command
            // Heliograph nodes exit when their stdin closes. The other servers ignore stdin.
            .stdin(Stdio::piped())
            .stdout(log.try_clone()?)
            .stderr(log)
            // Use a separate process group so that Ctrl-C reaches only this program, which then
            // kills the servers.
            .process_group(0);
        let child = command.spawn().with_context(|| format!("cannot start {command:?}"))?;
        Ok(Self { child })
    }

    /// Returns the server's process id.
    pub fn pid(&self) -> u32 {
        self.child.id()
    }

    /// Returns `true` if the process has exited.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Kills the process and its descendants with `SIGKILL` and waits until they exit.
    ///
    /// # Errors
    /// Returns an error if a process is still running after 20 s.
    pub fn kill(&mut self) -> Result<()> {
        // The child has not been reaped yet, so its pid cannot have been reused.
        if let Ok(None) = self.child.try_wait() {
            kill_tree(self.child.id())?;
        }
        self.child.wait().context("cannot wait for the server process")?;
        Ok(())
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        if let Err(error) = self.kill() {
            eprintln!("failed to kill process {}: {error:#}", self.pid());
        }
    }
}

/// Kills a process and its descendants with `SIGKILL`, parents first, and waits until they exit.
///
/// # Errors
/// Returns an error if a process is still running after 20 s.
pub fn kill_tree(root: u32) -> Result<()> {
    // Open all pidfds before killing anything, because orphans can no longer be found through their
    // parent.
    let pidfds: Vec<OwnedFd> =
        std::iter::once(root).chain(descendants(root)).flat_map(open_pidfd).collect();
    for pidfd in &pidfds {
        // Signaling fails if the process has already exited, which is fine.
        let _ = pidfd_send_signal(pidfd, Signal::KILL);
    }
    let deadline = Timespec::try_from(EXIT_TIMEOUT)?;
    for pidfd in &pidfds {
        let mut poll_fds = [PollFd::new(pidfd, PollFlags::IN)];
        let ready = retry_on_intr(|| poll(&mut poll_fds, Some(&deadline)))?;
        ensure!(ready > 0, "a killed process is still running after {EXIT_TIMEOUT:?}");
    }
    Ok(())
}

fn open_pidfd(pid: u32) -> Option<OwnedFd> {
    pidfd_open(Pid::from_raw(i32::try_from(pid).ok()?)?, PidfdFlags::NONBLOCK).ok()
}

/// Runs a command to completion and returns its stdout.
///
/// # Errors
/// Returns an error if the command cannot start or fails. The error includes the command's output.
pub async fn run_command(command: Command) -> Result<String> {
    let name = format!("{:?}", command.get_program());
    let mut command = tokio::process::Command::from(command);
    let output = command.kill_on_drop(true).output().await.with_context(|| name.clone())?;
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    let stderr = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{name}: {stdout}{stderr}");
    Ok(stdout)
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead as _, BufReader};

    use super::*;

    #[test]
    fn kill_tree_kills_descendants() {
        let mut root = Command::new("sh")
            .args(["-c", "sleep 1000 & echo $!; wait"])
            .stdout(Stdio::piped())
            .spawn()
            .unwrap();
        let mut line = String::new();
        BufReader::new(root.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let sleeper = open_pidfd(line.trim().parse().unwrap()).unwrap();
        kill_tree(root.id()).unwrap();
        let mut poll_fds = [PollFd::new(&sleeper, PollFlags::IN)];
        assert_eq!(poll(&mut poll_fds, Some(&Timespec::default())).unwrap(), 1);
        root.wait().unwrap();
    }

    #[test]
    fn exited_process_is_detected_and_reaped() {
        let directory = tempfile::tempdir().unwrap();
        let log = directory.path().join("log");
        let mut command = Command::new("sh");
        command.args(["-c", "echo said; read line; exit 3"]);
        let mut process = ServerProcess::spawn(&mut command, &log).unwrap();
        assert!(!process.has_exited());
        // Closing stdin makes the shell exit.
        drop(process.child.stdin.take());
        process.child.wait().unwrap();
        assert!(process.has_exited());
        process.kill().unwrap();
        assert_eq!(std::fs::read_to_string(log).unwrap(), "said\n");
    }
}
