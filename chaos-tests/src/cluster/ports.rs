//! Reserves a block of free ports for a cluster.

use std::{
    fs::{self, File, Permissions},
    net::TcpListener,
    os::unix::fs::PermissionsExt as _,
};

use anyhow::{Context as _, Result, bail};

use crate::address::{MAX_NODES, node_ip};

/// The lowest port that is reserved. All blocks are below Linux's ephemeral range (32768 and up),
/// so no client socket can take a restarting node's port.
const FIRST_PORT: u16 = 12_000;
/// The number of ports in a block, which is more than a node needs.
const BLOCK_SIZE: u16 = 16;
/// The number of port blocks that test clusters can reserve. The last block ends below port 20,000,
/// because `heliograph dev` uses the ports from there on.
const BLOCK_COUNT: u16 = 500;

/// A block of free ports. A file lock keeps other test processes from using it.
#[derive(Debug)]
pub(super) struct PortBlock {
    /// The first port of the block.
    pub(super) first: u16,
    /// The lock file. The kernel releases the lock when the file is closed, even after a crash.
    _lock: File,
}

impl PortBlock {
    /// Reserves a block whose first `count` ports are free.
    pub(super) fn reserve(count: u16) -> Result<Self> {
        let dir = std::env::temp_dir().join("heliograph-chaos-ports");
        fs::create_dir_all(&dir).with_context(|| format!("cannot create {}", dir.display()))?;
        // All users share the ports, and therefore the locks. Only the directory's owner can set
        // its mode, and reading a file is enough to lock it.
        let _ = fs::set_permissions(&dir, Permissions::from_mode(0o1777));
        // Start at a block derived from the process id, so that processes rarely compete for the
        // same one.
        let start = (std::process::id() % u32::from(BLOCK_COUNT)) as u16;
        for i in 0..BLOCK_COUNT {
            let first = FIRST_PORT + ((start + i) % BLOCK_COUNT) * BLOCK_SIZE;
            let path = dir.join(first.to_string());
            let lock = File::create_new(&path).or_else(|_| File::open(&path));
            let Ok(lock) = lock else { continue };
            if lock.try_lock().is_err() {
                continue;
            }
            let is_free =
                |port| (1..=MAX_NODES).all(|id| TcpListener::bind((node_ip(id), port)).is_ok());
            if (first..first + count.min(BLOCK_SIZE)).all(is_free) {
                return Ok(Self { first, _lock: lock });
            }
        }
        bail!(
            "cannot find {count} consecutive free ports at or above {FIRST_PORT}; stop other \
             tests, and check that you can create files in {}",
            dir.display()
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocks_do_not_overlap_and_skip_bound_ports() {
        let a = PortBlock::reserve(3).unwrap();
        let b = PortBlock::reserve(3).unwrap();
        assert!(a.first.abs_diff(b.first) >= BLOCK_SIZE);
        // Retry binding the port. A child process forked by another test keeps copies of this
        // process's sockets open until it calls `exec`.
        let deadline = tokio::time::Instant::now() + std::time::Duration::from_secs(10);
        let _listener = loop {
            match TcpListener::bind((node_ip(2), a.first + 1)) {
                Err(_) if tokio::time::Instant::now() < deadline => std::thread::yield_now(),
                result => break result.unwrap(),
            }
        };
        let first = a.first;
        drop(a);
        let c = PortBlock::reserve(3).unwrap();
        assert_ne!(c.first, first);
    }
}
