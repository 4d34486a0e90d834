//! Loopback ports for servers whose address must be known before they start.
//!
//! Binding port 0 and closing the socket does not reserve a port. The kernel may give the port to
//! another socket, and a child process that is just starting holds a copy of the closed socket.

use std::{
    fs::{self, File, Permissions},
    net::{Ipv4Addr, SocketAddr, TcpStream},
    ops::Range,
    os::unix::fs::PermissionsExt as _,
    sync::{Mutex, PoisonError},
};

/// These ports are below those of the chaos tests and `heliograph dev`, and below the kernel's
/// ephemeral ports.
const PORTS: Range<u16> = 10_000..12_000;
/// Number of ports that one file lock reserves. It allows 100 concurrent test processes.
const BLOCK_SIZE: u16 = 20;

/// The unused ports and the lock of each block that this process has reserved.
static BLOCKS: Mutex<Vec<(Range<u16>, File)>> = Mutex::new(Vec::new());

/// Returns a loopback address whose TCP and UDP port no other test uses.
pub fn free_addr() -> SocketAddr {
    (Ipv4Addr::LOCALHOST, free_ports(1)).into()
}

/// Reserves `count` consecutive ports until the process exits, and returns the first one.
///
/// # Panics
/// Panics if `count` is above 20, or if all ports are reserved.
pub fn free_ports(count: u16) -> u16 {
    assert!(count <= BLOCK_SIZE, "cannot reserve {count} consecutive ports");
    let mut blocks = BLOCKS.lock().unwrap_or_else(PoisonError::into_inner);
    let current = blocks.pop_if(|(unused, _)| unused.len() >= count.into());
    let (unused, lock) = current.unwrap_or_else(reserve_block);
    blocks.push((unused.start + count..unused.end, lock));
    unused.start
}

fn reserve_block() -> (Range<u16>, File) {
    let dir = std::env::temp_dir().join("heliograph-test-ports");
    fs::create_dir_all(&dir).expect("the temporary directory should be writable");
    // Other users of this machine need the same locks. The error can be ignored, because it means
    // that another user owns the directory and has already set its mode.
    let _ = fs::set_permissions(&dir, Permissions::from_mode(0o1777));
    let block = PORTS.step_by(BLOCK_SIZE.into()).find_map(|first| {
        let path = dir.join(first.to_string());
        let lock = File::create_new(&path).or_else(|_| File::open(&path)).ok()?;
        lock.try_lock().ok()?;
        let ports = first..first + BLOCK_SIZE;
        let is_unused = |port| TcpStream::connect((Ipv4Addr::LOCALHOST, port)).is_err();
        ports.clone().all(is_unused).then_some((ports, lock))
    });
    block.expect("a block of test ports should be free")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn ports_are_not_returned_twice_across_blocks() {
        let ports = (0..20).map(|_| free_ports(3)).flat_map(|first| first..first + 3);
        assert_eq!(ports.collect::<BTreeSet<_>>().len(), 60);
    }
}
