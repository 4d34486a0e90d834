//! Runs the program in a private network namespace, where partitions affect no other process and
//! all ports are free.
//!
//! The program re-executes itself through `unshare` (util-linux) as root of a new user namespace.
//! This needs no privileges on systems that allow unprivileged user namespaces.

use std::{
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};

/// The environment variable that is set in the process inside the namespace.
const NAMESPACE_ENV_VAR: &str = "HELIOGRAPH_CHAOS_NAMESPACE";
/// Arguments of `unshare` that create a network namespace without root privileges.
const UNSHARE_ARGS: &[&str] = &["--user", "--map-root-user", "--net", "--kill-child"];

/// Returns `true` if this process runs inside the private namespace.
pub fn is_inside() -> bool {
    std::env::var_os(NAMESPACE_ENV_VAR).is_some()
}

/// Re-executes the program in a private network namespace, and does not return on success. If the
/// process is already inside, brings up the loopback interface and returns.
///
/// # Errors
/// Returns an error if the namespace cannot be set up. The run can continue, but skips partitions.
pub fn enter() -> Result<()> {
    if is_inside() {
        let status = Command::new("ip").args(["link", "set", "lo", "up"]).status();
        let status = status.context("cannot run `ip`: install the Debian package iproute2")?;
        ensure!(status.success(), "cannot bring up the loopback interface");
        return Ok(());
    }
    let mut probe = Command::new("unshare");
    probe.args(UNSHARE_ARGS).args(["ip", "link", "set", "lo", "up"]);
    let probe = probe.stdin(Stdio::null()).output();
    let probe = probe.context("cannot run `unshare`: install the Debian package util-linux")?;
    let stderr = String::from_utf8_lossy(&probe.stderr).trim().to_owned();
    ensure!(probe.status.success(), "cannot create a namespace: {stderr}");
    let current_exe =
        std::env::current_exe().context("cannot find the path of the current executable")?;
    let mut reexec = Command::new("unshare");
    reexec
        .args(UNSHARE_ARGS)
        .arg(current_exe)
        .args(std::env::args_os().skip(1))
        .env(NAMESPACE_ENV_VAR, "1");
    Err(reexec.exec()).context("cannot run `unshare`")
}
