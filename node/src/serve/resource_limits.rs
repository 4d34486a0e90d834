//! Reduces the limits on client connections and client memory to what the process's file descriptor
//! limit and memory allow.
//!
//! The file descriptors that the node needs for itself are reserved first. Client connections can
//! therefore never prevent the node from creating a Raft log file. Memory is reserved for the node
//! in the same way.

use std::{fs, path::Path};

use heliograph_egress as outgoing;
use heliograph_server as server;
use heliograph_transport as transport;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    config::{Config, Size},
    exit::{ExitError, ExitReason},
};

/// Number of file descriptors reserved for the basic needs of the process: standard streams, the
/// Tokio runtime, signals, the lock file, certificate reloads and directory scans.
const BASE_DESCRIPTORS: u64 = 32;
/// The open file limit must allow at least this many client connections, or the node does not
/// start.
const MIN_CLIENT_CONNECTIONS: u64 = 16;
/// Estimated memory that an idle client connection uses: typically 10 KiB, plus a buffer for a
/// partly received TLS record.
const CONNECTION_BYTES: u64 = 16 << 10;
/// The available memory is divided by this number to get two limits: 25% for client buffers, and
/// 25% for idle connections. The rest is for recent Raft log entries, application state and
/// replication.
const CLIENT_MEMORY_DIVISOR: u64 = 4;
/// The smallest amount of memory that the node reserves for serving clients. With less, the node
/// would reject every request as overloaded.
const MIN_CLIENT_MEMORY_BYTES: u64 = server::MIN_MEMORY_BYTES as u64;

/// Error returned when the file descriptor limit is too low.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the open file limit is {limit}, but at least {required} is required; raise it with `ulimit \
     -n` or `LimitNOFILE=` in the systemd unit"
)]
struct TooFewDescriptors {
    limit: u64,
    required: u64,
}

/// Raises the file descriptor limit and reduces the client limits in `config` to fit the available
/// resources.
pub(super) fn apply_to_config(mut config: Config) -> Result<Config, ExitError> {
    let capacity = max_client_connections(&config)?;
    let memory = memory_limit();
    let configured = config.client.max_connections as u64;
    let memory_capacity =
        memory.map_or(u64::MAX, |bytes| bytes / CLIENT_MEMORY_DIVISOR / CONNECTION_BYTES);
    let connections = configured.min(capacity).min(memory_capacity.max(MIN_CLIENT_CONNECTIONS));
    if connections < configured {
        tracing::warn!(
            connections,
            configured = configured,
            reserved_descriptors = reserved_descriptors(&config),
            memory_bytes = memory,
            "connection limit reduced below `client.max-connections`; raise the open file limit \
             (`ulimit -n`, `LimitNOFILE=`) or give the node more memory"
        );
    }
    config.client.max_connections = usize::try_from(connections).unwrap_or(usize::MAX);
    let share =
        memory.map(|bytes| Size((bytes / CLIENT_MEMORY_DIVISOR).max(MIN_CLIENT_MEMORY_BYTES)));
    config.client.max_memory = config.client.max_memory.or(share);
    Ok(config)
}

/// Raises the file descriptor limit and returns the number of client connections that it allows.
pub(crate) fn max_client_connections(config: &Config) -> Result<u64, ExitError> {
    connection_capacity(raise_descriptor_limit(), reserved_descriptors(config))
        .map_err(|error| ExitError::new(ExitReason::Configuration, error))
}

/// Raises the soft file descriptor limit to the hard limit, and returns the resulting limit.
fn raise_descriptor_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // A resource limit of `None` means unlimited, so return `u64::MAX` for it.
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum.unwrap_or(u64::MAX),
        Err(_) => current.unwrap_or(u64::MAX),
    }
}

/// Returns the maximum number of file descriptors that the node needs apart from client
/// connections.
fn reserved_descriptors(config: &Config) -> u64 {
    // There is one Raft group per shard, and one more for the cluster's metadata.
    let groups = usize::from(config.cluster.shards) + 1;
    let storage = heliograph_storage::max_file_descriptors(groups);
    let peers = transport::quic::max_file_descriptors(config.cluster.members.len());
    let frontends = server::reserved_file_descriptors() + outgoing::max_file_descriptors();
    BASE_DESCRIPTORS + (storage + peers + frontends) as u64
}

/// Returns the number of client connections that fit within the file descriptor limit.
fn connection_capacity(limit: u64, required: u64) -> Result<u64, TooFewDescriptors> {
    // Reserve another 1/32 of the limit, because the node needs more file descriptors for itself as
    // the cluster's size and load grow.
    let headroom = limit / 32;
    let required = required.saturating_add(headroom);
    match limit.checked_sub(required) {
        Some(capacity) if capacity >= MIN_CLIENT_CONNECTIONS => Ok(capacity),
        _ => Err(TooFewDescriptors {
            limit,
            required: required.saturating_add(MIN_CLIENT_CONNECTIONS),
        }),
    }
}

/// Returns the lower of physical memory and the cgroup memory limit, in bytes. Returns `None` if
/// both are unknown.
fn memory_limit() -> Option<u64> {
    let read = |path: &Path| fs::read_to_string(path).ok();
    let total = read(Path::new("/proc/meminfo")).and_then(|text| parse_mem_total(&text));
    let cgroups = read(Path::new("/proc/self/cgroup")).unwrap_or_default();
    total.into_iter().chain(cgroup_memory_limit(&cgroups, read)).min()
}

fn parse_mem_total(meminfo: &str) -> Option<u64> {
    let line = meminfo.lines().find_map(|line| line.strip_prefix("MemTotal:"))?;
    let kibibytes: u64 = line.split_whitespace().next()?.parse().ok()?;
    kibibytes.checked_mul(1024)
}

/// Returns the lowest memory limit of the cgroups (v1 or v2) listed in `cgroups` and their
/// ancestors.
///
/// `cgroups` is the content of `/proc/self/cgroup`. In a container, it may list host paths, and the
/// limit is then at the root.
fn cgroup_memory_limit(cgroups: &str, read: impl Fn(&Path) -> Option<String>) -> Option<u64> {
    let root = Path::new("/sys/fs/cgroup");
    let limits = cgroups.lines().flat_map(|line| {
        let mut fields = line.splitn(3, ':').skip(1);
        let (controllers, path) = (fields.next().unwrap_or(""), fields.next().unwrap_or(""));
        let (root, file) = match controllers {
            "" => (root.to_owned(), "memory.max"),
            "memory" => (root.join("memory"), "memory.limit_in_bytes"),
            _ => return Vec::new(),
        };
        let cgroups = Path::new(path.trim_start_matches('/')).ancestors();
        cgroups.filter_map(|group| read(&root.join(group).join(file))).collect()
    });
    // A cgroup without a memory limit has the value "max". That value does not parse as a number,
    // so it is skipped.
    limits.filter_map(|text| text.trim().parse().ok()).min()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reserved_descriptors_reduce_client_capacity() {
        assert_eq!(connection_capacity(1024, 400), Ok(1024 - 32 - 400));
        assert!(connection_capacity(u64::MAX, 400).is_ok_and(|capacity| capacity > 1 << 60));
        let error = connection_capacity(256, 400).unwrap_err();
        assert_eq!(error, TooFewDescriptors { limit: 256, required: 400 + 8 + 16 });
        assert!(error.to_string().contains("ulimit -n"), "{error}");
        assert!(connection_capacity(0, u64::MAX).is_err());
    }

    #[test]
    fn lowest_cgroup_memory_limit_applies() {
        let read = |path: &Path| {
            let text = match path.to_str()? {
                "/sys/fs/cgroup/memory.max" | "/sys/fs/cgroup/a/b/memory.max" => "max\n",
                "/sys/fs/cgroup/a/memory.max" => "4096\n",
                "/sys/fs/cgroup/memory/docker/memory.limit_in_bytes" => "9223372036854771712\n",
                "/sys/fs/cgroup/memory/memory.limit_in_bytes" => "8192\n",
                _ => return None,
            };
            Some(text.to_owned())
        };
        assert_eq!(cgroup_memory_limit("0::/a/b\n", read), Some(4096));
        assert_eq!(cgroup_memory_limit("0::/\n", read), None);
        assert_eq!(cgroup_memory_limit("7:cpu,cpuacct:/\n5:memory:/docker/x\n", read), Some(8192));
        assert_eq!(cgroup_memory_limit("", read), None);
        assert_eq!(parse_mem_total("MemFree: 7 kB\nMemTotal:  2048 kB\n"), Some(2 << 20));
        assert!(memory_limit().is_some_and(|bytes| bytes > 1 << 20));
    }
}
