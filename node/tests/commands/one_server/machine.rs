//! A simulated small server, on which a test is root and can use the default ports and
//! directories without affecting the real machine.

use std::{
    fs,
    io::{BufRead as _, BufReader},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use tempfile::TempDir;

use crate::support::{self, TestProcess};

/// The memory that the server process may use, including its page cache.
pub(super) const MEMORY_BYTES: u64 = 1 << 30;

/// Private user, network and mount namespaces with an empty `/var/lib`.
pub(super) struct Machine {
    /// A process that keeps the namespaces alive.
    holder: TestProcess,
    /// The cgroup that limits memory. `None` with cgroup v2, where systemd creates the cgroup.
    cgroup: Option<PathBuf>,
    dir: TempDir,
}

impl Machine {
    /// Creates a machine on which `names` resolve to the loopback address.
    pub(super) fn new(names: &[&str]) -> Self {
        let dir = tempfile::tempdir().unwrap();
        fs::create_dir(dir.path().join("lib")).unwrap();
        fs::write(dir.path().join("hosts"), format!("127.0.0.1 {}\n", names.join(" "))).unwrap();
        let script = "ip link set lo up; mount --bind lib /var/lib; mount --bind hosts /etc/hosts; \
                      echo ready; exec cat";
        let mut command = Command::new("unshare");
        command.args(["--map-root-user", "--net", "--mount", "sh", "-ec", script]);
        command.current_dir(dir.path()).stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut holder = TestProcess(command.spawn().unwrap());
        let line = BufReader::new(holder.0.stdout.take().unwrap()).lines().next();
        assert!(line.is_some(), "this test needs permission to create user namespaces");
        Self { holder, cgroup: create_v1_cgroup(), dir }
    }

    /// Returns the path of a file in the working directory of the machine's commands.
    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Returns a command that runs `line`, split at spaces, on the machine.
    pub(super) fn command(&self, line: &str) -> Command {
        self.command_through(Command::new("env"), line)
    }

    /// Like [`Self::command`], but the process gets one CPU and [`MEMORY_BYTES`] of memory.
    pub(super) fn limited_command(&self, line: &str) -> Command {
        let status = fs::read_to_string("/proc/self/status").unwrap();
        let cpus = status.lines().find_map(|line| line.strip_prefix("Cpus_allowed_list:")).unwrap();
        let mut command = Command::new("taskset");
        command.args(["--cpu-list", cpus.trim().split([',', '-']).next().unwrap()]);
        if let Some(cgroup) = &self.cgroup {
            command.args(["sh", "-ec", r#"echo $$ >"$0/cgroup.procs"; exec "$@""#]).arg(cgroup);
        } else {
            let manager = if rustix::process::geteuid().is_root() { "--system" } else { "--user" };
            command.args(["systemd-run", manager, "--scope", "--quiet", "-pMemorySwapMax=0"]);
            command.arg(format!("-pMemoryMax={MEMORY_BYTES}"));
        }
        self.command_through(command, line)
    }

    fn command_through(&self, mut wrapper: Command, line: &str) -> Command {
        wrapper.args(["nsenter", "--user", "--net", "--mount", "--preserve-credentials", "--wd"]);
        wrapper.arg(format!("--target={}", self.holder.0.id()));
        let binary = env!("CARGO_BIN_EXE_heliograph");
        wrapper.args(line.split(' ').map(|word| if word == "heliograph" { binary } else { word }));
        // A developer's disk may be nearly full.
        wrapper.env("HELIOGRAPH_TEST_HOOKS__NETWORK_DISK_SHARE", "100");
        support::isolate(&mut wrapper, self.dir.path());
        wrapper
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        // Ignore an error, which would hide the reason why a test is failing.
        let _ = self.cgroup.as_ref().map(fs::remove_dir);
    }
}

/// Creates a memory cgroup below that of the test. Returns `None` if the machine uses cgroup v2.
fn create_v1_cgroup() -> Option<PathBuf> {
    let cgroups = fs::read_to_string("/proc/self/cgroup").unwrap();
    let (_, own) = cgroups.lines().find_map(|line| line.split_once(":memory:/"))?;
    let name = format!("heliograph-test-{}", std::process::id());
    let cgroup = Path::new("/sys/fs/cgroup/memory").join(own).join(name);
    fs::create_dir(&cgroup).expect("with cgroup v1, this test must run as root");
    fs::write(cgroup.join("memory.limit_in_bytes"), MEMORY_BYTES.to_string()).unwrap();
    fs::write(cgroup.join("memory.swappiness"), "0").unwrap();
    Some(cgroup)
}
