//! An own network namespace: partitions touch nobody else, and ports are all free.
//!
//! The program starts itself anew through `unshare` (util-linux), as the root of an own user
//! namespace; no privilege is needed where the system allows that.

use std::{
    os::unix::process::CommandExt as _,
    process::{Command, Stdio},
};

use anyhow::{Context as _, Result, ensure};

/// Set in the program that runs inside.
const NAMESPACE_ENV_VAR: &str = "HELIOGRAPH_CHAOS_NAMESPACE";
/// What `unshare` is asked for: a network, for which nobody needs to be root.
const NET_UNSHARE_ARGS: &[&str] = &["--user", "--map-root-user", "--net", "--kill-child"];
/// A network, and mounts that nobody else sees, as root: what runs inside can be other users.
const MOUNT_UNSHARE_ARGS: &[&str] = &["--mount", "--net", "--kill-child"];

/// Whether this program runs in its own namespace.
pub fn is_inside() -> bool {
    std::env::var_os(NAMESPACE_ENV_VAR).is_some()
}

/// Goes on inside a namespace: does not return where that works. Inside, brings loopback up.
///
/// # Errors
/// Why there is none; the run can go on without, and partitions are then skipped.
pub fn enter() -> Result<()> {
    enter_with_args(NET_UNSHARE_ARGS)
}

/// The same with mounts of its own.
///
/// # Errors
/// Why there is none, such as that this program is not root.
pub fn enter_with_mounts() -> Result<()> {
    ensure!(rustix::process::geteuid().is_root(), "only root may mount: run it as root");
    enter_with_args(MOUNT_UNSHARE_ARGS)
}

fn enter_with_args(unshare_args: &[&str]) -> Result<()> {
    if is_inside() {
        let status = Command::new("ip").args(["link", "set", "lo", "up"]).status();
        let status = status.context("there is no ip (Debian package iproute2)")?;
        ensure!(status.success(), "loopback cannot be brought up");
        return Ok(());
    }
    let mut probe = Command::new("unshare");
    probe.args(unshare_args).args(["ip", "link", "set", "lo", "up"]);
    let probe = probe.stdin(Stdio::null()).output();
    let probe = probe.context("there is no unshare (Debian package util-linux)")?;
    let stderr = String::from_utf8_lossy(&probe.stderr).trim().to_owned();
    ensure!(probe.status.success(), "the system refuses an own namespace: {stderr}");
    let current_exe = std::env::current_exe().context("cannot find this program's own file")?;
    let mut reexec = Command::new("unshare");
    reexec
        .args(unshare_args)
        .arg(current_exe)
        .args(std::env::args_os().skip(1))
        .env(NAMESPACE_ENV_VAR, "1");
    Err(reexec.exec()).context("unshare cannot be run")
}
