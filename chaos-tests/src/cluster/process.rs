//! A node process, controlled through a pidfd.

use std::{
    fs,
    os::fd::OwnedFd,
    process::{Child, ChildStdin, Command, Stdio},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use rustix::{
    event::{PollFd, PollFlags, Timespec, poll},
    io::{Errno, retry_on_intr},
    process::{Pid, PidfdFlags, Signal, pidfd_open, pidfd_send_signal},
};
use serde::Serialize;

use crate::text::format_duration;

/// The resource usage of a process, read from `/proc`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ProcessUsage {
    /// User and system CPU time since the process started.
    pub cpu: Duration,
    /// Resident memory, in bytes.
    pub resident_bytes: u64,
    /// The highest resident memory since the process started, in bytes.
    pub peak_resident_bytes: u64,
    /// Anonymous resident memory (heap and stacks), in bytes.
    pub anonymous_bytes: u64,
    /// The number of threads.
    pub threads: u64,
    /// The number of open file descriptors.
    pub open_fds: u64,
    /// Bytes written to storage since the process started, counted in whole pages.
    pub written_bytes: u64,
    /// The number of read system calls since the process started. Receiving from a socket with
    /// `recv` does not count.
    pub read_calls: u64,
    /// Bytes that the read system calls returned, from storage or from the kernel's page cache.
    pub read_bytes: u64,
}

/// A handle that can send signals to a process without owning it.
#[derive(Debug)]
pub struct ProcessHandle {
    pidfd: OwnedFd,
}

impl ProcessHandle {
    /// Sends a signal to the process.
    ///
    /// # Errors
    /// Returns an error if the process has exited.
    pub fn signal(&self, signal: Signal) -> Result<()> {
        pidfd_send_signal(&self.pidfd, signal).context("the process has exited")
    }
}

/// A process that is killed, together with its children, when this value is dropped.
#[derive(Debug)]
pub(super) struct Process {
    pid: u32,
    pidfd: OwnedFd,
    /// The child handle and its stdin, if this program spawned the process. A node exits when its
    /// stdin is closed.
    child: Option<(Child, Option<ChildStdin>)>,
}

impl Process {
    /// Starts a process with a piped stdin.
    pub(super) fn spawn(command: &mut Command) -> Result<Self> {
        let mut child = command.stdin(Stdio::piped()).spawn().context("cannot start a process")?;
        let stdin = child.stdin.take();
        // The child has not been reaped yet, so its process id cannot have been reused.
        let pidfd = open_pidfd(child.id())?;
        Ok(Self { pid: child.id(), pidfd, child: Some((child, stdin)) })
    }

    /// Returns the process id.
    pub(super) fn pid(&self) -> u32 {
        self.pid
    }

    /// Returns a handle for sending signals to the process.
    pub(super) fn handle(&self) -> Result<ProcessHandle> {
        Ok(ProcessHandle { pidfd: self.pidfd.try_clone()? })
    }

    /// Sends a signal. Succeeds without effect if the process has already exited.
    pub(super) fn signal(&self, signal: Signal) -> Result<()> {
        match pidfd_send_signal(&self.pidfd, signal) {
            Ok(()) | Err(Errno::SRCH) => Ok(()),
            Err(error) => Err(error).context("cannot send a signal to the process"),
        }
    }

    /// Returns `true` if the process has exited.
    pub(super) fn has_exited(&mut self) -> bool {
        match &mut self.child {
            Some((child, _)) => !matches!(child.try_wait(), Ok(None)),
            None => poll_exit(&self.pidfd, Duration::ZERO).unwrap_or(true),
        }
    }

    /// Waits until the process exits, for at most `timeout`.
    pub(super) async fn wait_for_exit(&mut self, timeout: Duration) -> Result<()> {
        let pidfd = self.pidfd.try_clone()?;
        let exited = tokio::task::spawn_blocking(move || poll_exit(&pidfd, timeout)).await??;
        ensure!(exited, "process {} did not exit within {}", self.pid, format_duration(timeout));
        if let Some((child, _)) = &mut self.child {
            child.wait().context("cannot reap the child process")?;
        }
        Ok(())
    }

    /// Returns the process's exit status. Returns `None` if the process is still running, was
    /// killed by a signal, or is not a direct child of this program.
    pub(super) fn exit_code(&mut self) -> Option<i32> {
        let (child, _) = self.child.as_mut()?;
        child.try_wait().ok()??.code()
    }

    /// Returns the current resource usage of the process.
    pub(super) fn usage(&self) -> Result<ProcessUsage> {
        process_usage(self.pid())
    }

    /// Kills the process and its children, and reaps it if it is our child.
    pub(super) fn kill_tree(&mut self) {
        for pid in child_pids(self.pid) {
            // The child's process id could have been reused by an unrelated process before the
            // pidfd was opened. So list the children again, and send the signal only if the id is
            // still a child. This works because an id cannot be reused until the parent reaps the
            // child, and the parent is killed last.
            if let Ok(pidfd) = open_pidfd(pid)
                && child_pids(self.pid).contains(&pid)
            {
                // Ignore a failure to kill the child process. It has probably exited already.
                let _ = pidfd_send_signal(&pidfd, Signal::KILL);
            }
        }
        let _ = self.signal(Signal::KILL);
        if let Some((child, _)) = &mut self.child {
            let _ = child.wait();
        }
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill_tree();
    }
}

/// Returns `true` if the process exits within `timeout`, which makes its pidfd readable.
fn poll_exit(pidfd: &OwnedFd, timeout: Duration) -> Result<bool> {
    let timeout = Timespec::try_from(timeout).context("the timeout is too large")?;
    let mut fds = [PollFd::new(pidfd, PollFlags::IN)];
    Ok(retry_on_intr(|| poll(&mut fds, Some(&timeout)))? > 0)
}

fn open_pidfd(pid: u32) -> Result<OwnedFd> {
    let pid = i32::try_from(pid).ok().and_then(Pid::from_raw).context("invalid process id")?;
    pidfd_open(pid, PidfdFlags::NONBLOCK).context("no such process")
}

fn child_pids(pid: u32) -> Vec<u32> {
    let text = fs::read_to_string(format!("/proc/{pid}/task/{pid}/children")).unwrap_or_default();
    text.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}

/// Returns the current resource usage of process `pid`.
///
/// # Errors
/// Returns an error if the process does not exist or its files in `/proc` cannot be parsed.
pub fn process_usage(pid: u32) -> Result<ProcessUsage> {
    let stat = fs::read_to_string(format!("/proc/{pid}/stat")).context("the process has exited")?;
    let status = fs::read_to_string(format!("/proc/{pid}/status"))?;
    let mut usage = parse_usage(&stat, &status)
        .context("cannot parse the process's stat or status file in /proc")?;
    let io = fs::read_to_string(format!("/proc/{pid}/io"))?;
    [usage.written_bytes, usage.read_calls, usage.read_bytes] =
        parse_io(&io).context("cannot parse the process's io file in /proc")?;
    usage.open_fds = fs::read_dir(format!("/proc/{pid}/fd"))?.count() as u64;
    Ok(usage)
}

fn parse_usage(stat: &str, status: &str) -> Option<ProcessUsage> {
    // The process name may contain any character, so count fields from its closing parenthesis. In
    // proc(5), the state after the name is field 3, and utime and stime are fields 14 and 15.
    let fields: Vec<&str> = stat.rsplit_once(')')?.1.split_whitespace().collect();
    let ticks: u64 = fields.get(11)?.parse::<u64>().ok()? + fields.get(12)?.parse::<u64>().ok()?;
    let millis = ticks * 1000 / rustix::param::clock_ticks_per_second();
    let status_field = |name| {
        let line = status.lines().find_map(|line| line.strip_prefix(name))?;
        line.split_whitespace().next()?.parse::<u64>().ok()
    };
    Some(ProcessUsage {
        cpu: Duration::from_millis(millis),
        resident_bytes: status_field("VmRSS:")? * 1024,
        peak_resident_bytes: status_field("VmHWM:")? * 1024,
        anonymous_bytes: status_field("RssAnon:")? * 1024,
        threads: status_field("Threads:")?,
        ..ProcessUsage::default()
    })
}

/// Parses the bytes sent to storage, the read calls and the bytes read from `/proc/<pid>/io`.
fn parse_io(io: &str) -> Option<[u64; 3]> {
    let field = |name| io.lines().find_map(|line| line.strip_prefix(name))?.trim().parse().ok();
    Some([field("write_bytes:")?, field("syscr:")?, field("rchar:")?])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn spawn_sleep() -> Process {
        Process::spawn(Command::new("sleep").arg("1000")).unwrap()
    }

    fn read_first_line(process: &mut Process) -> String {
        let mut line = String::new();
        let (child, _) = process.child.as_mut().unwrap();
        let mut stdout = std::io::BufReader::new(child.stdout.take().unwrap());
        std::io::BufRead::read_line(&mut stdout, &mut line).unwrap();
        line
    }

    #[tokio::test]
    async fn exit_of_killed_process_is_detected() {
        let mut process = spawn_sleep();
        assert!(!process.has_exited());
        assert!(process.wait_for_exit(Duration::from_millis(20)).await.is_err());
        process.signal(Signal::KILL).unwrap();
        process.wait_for_exit(Duration::from_secs(20)).await.unwrap();
        assert!(process.has_exited());
        process.signal(Signal::KILL).unwrap();
    }

    #[tokio::test]
    async fn drop_kills_process_and_children() {
        let mut command = Command::new("sh");
        command.args(["-c", "sleep 1000 & echo $!; wait"]).stdout(Stdio::piped());
        let mut process = Process::spawn(&mut command).unwrap();
        let line = read_first_line(&mut process);
        let mut grandchild = Process {
            pid: 0,
            pidfd: open_pidfd(line.trim().parse().unwrap()).unwrap(),
            child: None,
        };
        drop(process);
        grandchild.wait_for_exit(Duration::from_secs(20)).await.unwrap();
    }

    #[test]
    fn usage_is_parsed_from_procfs() {
        let stat = "7 (a) b) S 1 7 7 0 -1 4194560 1 2 3 4 150 50 0 0 20 0 1 0 1 1 1";
        let status = "VmHWM:\t 4096 kB\nVmRSS:\t  2048 kB\nRssAnon:\t 1024 kB\nThreads:\t7\n";
        let usage = parse_usage(stat, status).unwrap();
        assert_eq!(usage.cpu.as_millis() as u64, 200_000 / rustix::param::clock_ticks_per_second());
        assert_eq!((usage.resident_bytes, usage.anonymous_bytes), (2 << 20, 1 << 20));
        assert_eq!((usage.peak_resident_bytes, usage.threads), (4 << 20, 7));
        let current = process_usage(std::process::id()).unwrap();
        assert!(current.resident_bytes > 0 && current.open_fds > 0);
        assert_eq!(parse_usage("nonsense", status), None);
        let io = "rchar: 1\nwchar: 7\nsyscr: 3\nwrite_bytes: 8192\ncancelled_write_bytes: 5\n";
        assert_eq!((parse_io(io), parse_io("wchar: 7\n")), (Some([8192, 3, 1]), None));
    }
}
