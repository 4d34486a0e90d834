//! What the system allows this process, and what of it is for clients.
//!
//! Descriptors that the node needs for itself are set aside first: however many clients come, the next
//! file of the log can be created. Memory is divided in the same way.

use std::{fs, path::Path};

use heliograph_egress as outgoing;
use heliograph_server as server;
use heliograph_transport as transport;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};

use crate::{
    config::{Config, Size},
    exit::{ExitError, ExitReason},
};

/// Standard streams, the runtime's own, signals, the data directory's lock, certificates that are read
/// again, directories that are looked through.
const BASE_DESCRIPTORS: u64 = 32;
/// With fewer places for clients a node is of no use to anybody.
const MIN_CLIENT_CONNECTIONS: u64 = 16;
/// What a connection costs while it holds nothing: 10 KiB as a rule, and a TLS record that is not whole.
const CONNECTION_BYTES: u64 = 16 << 10;
/// What clients may hold is so much of the memory that there is, and their connections as much again. The
/// rest is for the log's tails, the rows and what is being replicated.
const CLIENT_MEMORY_DIVISOR: u64 = 4;
/// A node tells its clients to come again later before it fails; with less it would tell nothing else.
const MIN_CLIENT_MEMORY_BYTES: u64 = server::MIN_MEMORY_BYTES as u64;

/// Too few descriptors are allowed.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the system allows this process {limit} open files, and it needs {required}: raise the limit \
     (`ulimit -n`, `LimitNOFILE=` of a systemd unit)"
)]
struct TooFewDescriptors {
    limit: u64,
    required: u64,
}

/// Takes all that the system allows, and makes the configuration fit into it.
pub(super) fn apply_to_config(mut config: Config) -> Result<Config, ExitError> {
    let capacity = max_client_connections(&config)?;
    let memory = memory_limit();
    let configured = config.client.connections_max as u64;
    let memory_capacity =
        memory.map_or(u64::MAX, |bytes| bytes / CLIENT_MEMORY_DIVISOR / CONNECTION_BYTES);
    let connections = configured.min(capacity).min(memory_capacity.max(MIN_CLIENT_CONNECTIONS));
    if connections < configured {
        tracing::warn!(
            connections,
            configured = configured,
            open_files_set_aside = reserved_descriptors(&config),
            memory_bytes = memory,
            "fewer connections of clients than `client.connections-max`: raise the limit of open \
             files (`ulimit -n`, `LimitNOFILE=`) or give the node more memory"
        );
    }
    config.client.connections_max = usize::try_from(connections).unwrap_or(usize::MAX);
    let share =
        memory.map(|bytes| Size((bytes / CLIENT_MEMORY_DIVISOR).max(MIN_CLIENT_MEMORY_BYTES)));
    config.client.memory_max = config.client.memory_max.or(share);
    Ok(config)
}

/// How many connections of clients the system allows, once it allows as much as it may.
pub(crate) fn max_client_connections(config: &Config) -> Result<u64, ExitError> {
    connection_capacity(raise_descriptor_limit(), reserved_descriptors(config))
        .map_err(|error| ExitError::new(ExitReason::Configuration, error))
}

/// Raises the limit of descriptors as far as that is allowed, and answers it.
fn raise_descriptor_limit() -> u64 {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    // No limit is none.
    match setrlimit(Resource::Nofile, Rlimit { current: maximum, maximum }) {
        Ok(()) => maximum.unwrap_or(u64::MAX),
        Err(_) => current.unwrap_or(u64::MAX),
    }
}

/// What a node has open beside its clients, at most.
fn reserved_descriptors(config: &Config) -> u64 {
    // One group more is meta.
    let groups = usize::from(config.cluster.shards) + 1;
    let storage = heliograph_storage::max_file_descriptors(groups);
    let peers = transport::quic::max_file_descriptors(config.cluster.members.len());
    let frontends = server::reserved_file_descriptors() + outgoing::max_file_descriptors();
    BASE_DESCRIPTORS + (storage + peers + frontends) as u64
}

/// How many clients there is room for.
fn connection_capacity(limit: u64, required: u64) -> Result<u64, TooFewDescriptors> {
    // What grows with the cluster and its use.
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

/// The memory that this process may use: the machine's, or less where its control group has less.
/// `None` where nothing tells.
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

/// The least limit of the control groups that `groups` (`/proc/self/cgroup`) names and those above them,
/// of either version. In a container the names may be the host's: then the limit is at the root.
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
    // "max" is no limit.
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
