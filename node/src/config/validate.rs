//! What types cannot check: values that are well formed and still cannot work together.

use std::{
    collections::BTreeSet,
    net::{IpAddr, SocketAddr},
    path::PathBuf,
    time::Duration,
};

use heliograph_cluster_api::SettingError;
use heliograph_mosaic_wire::{MAX_BOOTSTRAP_BYTES, format_server_urls};

use super::{CallsSection, ClientTls, Config, Size, TracesSection};
use crate::{cluster_id, data_dir::DataDir};

/// The most shards a cluster has (design decision 1).
const MAX_SHARDS: u16 = 256;
/// The most threads that serve: past it somebody took the setting for another one.
const MAX_WORKER_THREADS: u16 = 1024;
/// Shorter, restarts alone would move replicas.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(10);
/// The replicas a shard can have: odd numbers alone survive one failure more than they cost; 1 is
/// for trying out.
const VALID_REPLICA_COUNTS: [u8; 3] = [1, 3, 5];
/// The bounds of a log segment: smaller ones roll too often, larger ones are freed too late.
const SEGMENT_SIZE_RANGE: [Size; 2] = [Size::mib(1), Size::mib(1024)];
/// The least page cache that sled works with at a bearable speed.
const MIN_CACHE_SIZE: Size = Size::mib(1);
/// The least memory for clients: several of the largest answers.
const MIN_CLIENT_MEMORY: Size = Size(heliograph_server::MIN_MEMORY_BYTES as u64);
/// Ten years. Timers cannot overflow with it, and no operator needs more.
const MAX_RETENTION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// The longest shutdown: past it the supervisor's own patience (systemd: 90 s) decides anyhow.
const MAX_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The longest key epoch: past it nobody can call it forgetting.
const MAX_KEY_EPOCH: Duration = Duration::from_secs(90 * 86_400);

/// The longest time between two scrubs: damage that waits longer may meet a second one.
const MAX_SCRUB_INTERVAL: Duration = Duration::from_secs(30 * 86_400);

/// A value that cannot work. Each names the key and the fix.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ValidationError {
    /// The cluster id is not 16 bytes of hex.
    #[error(
        "`cluster.id` must be 32 hexadecimal digits; take it from the cluster.toml that `heliograph init-tls` wrote"
    )]
    ClusterId,
    /// A node id is zero.
    #[error("`{key}` must be from 1 to 65535")]
    NodeIdZero {
        /// Which key.
        key: &'static str,
    },
    /// Two members share an id.
    #[error("`cluster.members` names node {id} twice; each id once")]
    DuplicateMember {
        /// Which.
        id: u16,
    },
    /// Two members share an address.
    #[error("`cluster.members` names the address {address} twice; each node has its own")]
    DuplicateAddress {
        /// Which.
        address: String,
    },
    /// A member's address is not host:port.
    #[error(
        "`cluster.members`: \"{address}\" is not an address; write host:port, for example relay-1.example.org:7400"
    )]
    InvalidAddress {
        /// Which.
        address: String,
    },
    /// This node is no first member, has not joined, and brings no token.
    #[error(
        "`node.id` is {id}, which `cluster.members` does not name; a node that is to join needs `node.join-token-file`, with the token that `heliograph cluster join {id}` printed"
    )]
    NotMember {
        /// This node.
        id: u16,
    },
    /// The number of threads is out of range.
    #[error(
        "`node.worker-threads` must be from 1 to {MAX_WORKER_THREADS}; without it there is one for each processor"
    )]
    WorkerThreads,
    /// The number of shards is out of range.
    #[error("`cluster.shards` must be from 1 to {MAX_SHARDS}")]
    Shards,
    /// The number of replicas is not one that works.
    #[error("`cluster.replicas` must be 1, 3 or 5")]
    Replicas,
    /// Nodes would be replaced while they restart.
    #[error("`cluster.replace-after` must be at least \"10s\": a restart takes some seconds")]
    ReplaceAfter,
    /// There are fewer members than replicas.
    #[error(
        "`cluster.replicas` is {replicas}, but `cluster.members` names {members} nodes; name at least as many"
    )]
    TooFewMembers {
        /// Wanted replicas.
        replicas: u8,
        /// Known members.
        members: usize,
    },
    /// Plain HTTP on an address that others can reach.
    #[error(
        "`client.tls` is \"off\", but `client.listen` is {listen}, which is not loopback; without TLS API keys would cross the network in the clear: listen on 127.0.0.1, or set `client.certificate-file` and `client.private-key-file`"
    )]
    PlainHttp {
        /// Where it would listen.
        listen: SocketAddr,
    },
    /// TLS without a certificate.
    #[error(
        "`{key}` is missing; the client port speaks TLS (for a try on loopback set `client.tls = \"off\"`)"
    )]
    MissingCertificate {
        /// Which key.
        key: &'static str,
    },
    /// A file that is named is not there.
    #[error("`{key}` names {path}, which is not a readable file")]
    UnreadableFile {
        /// Which key.
        key: &'static str,
        /// The file.
        path: PathBuf,
    },
    /// A size is out of its bounds.
    #[error("`{key}` must be from {min} to {max}")]
    SizeOutOfRange {
        /// Which key.
        key: &'static str,
        /// Least.
        min: Size,
        /// Most.
        max: Size,
    },
    /// A duration is out of its bounds.
    #[error("`{key}` must be from \"1s\" to \"{max_seconds}s\"")]
    DurationOutOfRange {
        /// Which key.
        key: &'static str,
        /// Most, in seconds.
        max_seconds: u64,
    },
    /// Nobody could connect.
    #[error("`client.connections-max` must be at least 1")]
    Connections,
    /// A percentage is out of range.
    #[error("`{key}` is {value}, but must be a percentage from {min} to 100")]
    PercentOutOfRange {
        /// The configuration key.
        key: &'static str,
        /// The configured value.
        value: u8,
        /// The smallest valid value.
        min: u8,
    },
    /// A certificate for no name, or for a kind of name that cannot be proven.
    #[error("`acme.names` must be names such as \"relay.example.org\"")]
    AcmeNames,
    /// A collector that is not asked over HTTP.
    #[error(
        "`traces.collector-url` must begin with \"http://\" or \"https://\", as in \"http://127.0.0.1:4318\""
    )]
    CollectorUrl,
    /// No share of all messages.
    #[error("`traces.ratio` must be between 0 and 1: which share of all messages is followed")]
    TracesRatio,
    /// An authority that is not asked over HTTPS.
    #[error("`acme.directory` must begin with \"https://\"")]
    AcmeDirectory,
    /// The client port would have two certificates, or none to show.
    #[error(
        "`acme.names` is set, and `{key}` as well: leave one of them out, since the client port has one certificate"
    )]
    AcmeConflict {
        /// Which key.
        key: &'static str,
    },
    /// Whoever knows the address could have their traffic carried.
    #[error(
        "`calls.turn-urls` needs `calls.turn-secret-file`, which coturn has as static-auth-secret"
    )]
    MissingTurnSecret,
    /// The Mosaic server would take nothing.
    #[error(
        "`mosaic.roles` must name one of outbox, inbox and encryption; without `mosaic.listen` there is no such server"
    )]
    MosaicRoles,
    /// It would withhold nothing.
    #[error(
        "`mosaic.inbox` must be \"public\" where the server is everybody's outbox; set `mosaic.users = \"added\"`, or leave \"outbox\" out of `mosaic.roles`"
    )]
    MosaicInbox,
    /// Clients could not come there, or nobody tells as much.
    #[error(
        "`mosaic.urls` must be addresses such as mosaic://relay.example.org:1320 (also mosaictcp:// and mosaicwss://), {MAX_BOOTSTRAP_BYTES} characters together"
    )]
    MosaicUrls,
    /// Clients could do too much, or nothing.
    #[error("`{}.{}` must be {}", section_for_setting(.0.setting), .0.setting, .0.bounds)]
    Limit(SettingError),
    /// The log level cannot be parsed.
    #[error(
        "`log.level` is not a filter; write a level (error, warn, info, debug, trace) or e.g. \"info,heliograph_cluster=debug\""
    )]
    LogLevel,
}

/// Where the file has what a cluster forms with.
fn section_for_setting(setting: &str) -> &'static str {
    match setting {
        "timestamp-skew" => "client",
        "stun-urls" | "turn-urls" => "calls",
        _ => "limits",
    }
}

/// Checks the whole.
pub(super) fn validate(config: &Config) -> Result<(), ValidationError> {
    validate_cluster(config)?;
    validate_client(config)?;
    validate_limits(config)?;
    validate_files(config)
}

fn validate_cluster(config: &Config) -> Result<(), ValidationError> {
    let cluster = &config.cluster;
    cluster_id::parse(&cluster.id).ok_or(ValidationError::ClusterId)?;
    if config.node.id == 0 {
        return Err(ValidationError::NodeIdZero { key: "node.id" });
    }
    let (mut ids, mut addresses) = (BTreeSet::new(), BTreeSet::new());
    for member in &cluster.members {
        let address = || member.address.clone();
        if member.id == 0 {
            return Err(ValidationError::NodeIdZero { key: "cluster.members.id" });
        }
        if !is_address(&member.address) {
            return Err(ValidationError::InvalidAddress { address: address() });
        }
        if !ids.insert(member.id) {
            return Err(ValidationError::DuplicateMember { id: member.id });
        }
        if !addresses.insert(&member.address) {
            return Err(ValidationError::DuplicateAddress { address: address() });
        }
    }
    let has_join_token = config.node.join_token_file.is_some();
    if !ids.contains(&config.node.id)
        && !has_join_token
        && !DataDir::is_initialized(&config.node.data_dir)
    {
        return Err(ValidationError::NotMember { id: config.node.id });
    }
    if !(1..=MAX_SHARDS).contains(&cluster.shards) {
        return Err(ValidationError::Shards);
    }
    if config.node.worker_threads.is_some_and(|count| !(1..=MAX_WORKER_THREADS).contains(&count)) {
        return Err(ValidationError::WorkerThreads);
    }
    if !VALID_REPLICA_COUNTS.contains(&cluster.replicas) {
        return Err(ValidationError::Replicas);
    }
    if cluster.replace_after < MIN_REPLACE_AFTER {
        return Err(ValidationError::ReplaceAfter);
    }
    if usize::from(cluster.replicas) > ids.len() {
        return Err(ValidationError::TooFewMembers {
            replicas: cluster.replicas,
            members: ids.len(),
        });
    }
    Ok(())
}

/// Whether `text` is a DNS name or an IP address.
pub(crate) fn is_host(text: &str) -> bool {
    let is_dns_name = !text.is_empty()
        && text.len() <= 253
        && text.split('.').all(|label| {
            (1..=63).contains(&label.len())
                && label.bytes().all(|b| b.is_ascii_alphanumeric() || b == b'-')
                && !label.starts_with('-')
                && !label.ends_with('-')
        });
    is_dns_name || text.parse::<IpAddr>().is_ok()
}

fn is_address(text: &str) -> bool {
    let Some((host, port)) = text.rsplit_once(':') else { return false };
    let bracketed = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let host = match bracketed {
        Some(v6) => v6.parse::<std::net::Ipv6Addr>().is_ok(),
        None => is_host(host) && !host.contains(':'),
    };
    host && port.parse::<u16>().is_ok_and(|port| port > 0)
}

fn validate_client(config: &Config) -> Result<(), ValidationError> {
    let client = &config.client;
    match client.tls {
        ClientTls::Off if !client.listen.ip().is_loopback() => {
            Err(ValidationError::PlainHttp { listen: client.listen })
        }
        _ if !config.acme.names.is_empty() => validate_acme(config),
        ClientTls::Off => Ok(()),
        ClientTls::Required if client.certificate_file.is_none() => {
            Err(ValidationError::MissingCertificate { key: "client.certificate-file" })
        }
        ClientTls::Required if client.private_key_file.is_none() => {
            Err(ValidationError::MissingCertificate { key: "client.private-key-file" })
        }
        ClientTls::Required => Ok(()),
    }
}

fn validate_limits(config: &Config) -> Result<(), ValidationError> {
    let [min, max] = SEGMENT_SIZE_RANGE;
    if !(min..=max).contains(&config.storage.log_segment_size) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.log-segment-size", min, max });
    }
    let (min, max) = (MIN_CACHE_SIZE, Size::mib(1 << 20));
    if !(min..=max).contains(&config.storage.state_cache_size) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.state-cache-size", min, max });
    }
    let (min, max) = (Size::mib(1), Size::mib(1 << 20));
    if !(min..=max).contains(&config.storage.snapshot_log_size) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.snapshot-log-size", min, max });
    }
    if !(min..=max).contains(&config.storage.scrub_rate) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.scrub-rate", min, max });
    }
    let (min, max) = (Size(0), Size::mib(1 << 20));
    if !(min..=max).contains(&config.storage.disk_free_min) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.disk-free-min", min, max });
    }
    let (min, max) = (MIN_CLIENT_MEMORY, Size::mib(1 << 20));
    if config.client.memory_max.is_some_and(|size| !(min..=max).contains(&size)) {
        return Err(ValidationError::SizeOutOfRange { key: "client.memory-max", min, max });
    }
    for (key, value, max_duration) in [
        ("mosaic.anonymous-retention", config.mosaic.anonymous_retention, MAX_RETENTION),
        ("storage.checkpoint-age", config.storage.checkpoint_age, Duration::from_secs(3600)),
        ("storage.snapshot-age", config.storage.snapshot_age, Duration::from_secs(86_400)),
        ("storage.scrub-interval", config.storage.scrub_interval, MAX_SCRUB_INTERVAL),
        ("shutdown.deadline", config.shutdown.deadline, MAX_SHUTDOWN_TIMEOUT),
        ("storage.key-epoch", config.storage.key_epoch, MAX_KEY_EPOCH),
    ] {
        if !(Duration::from_secs(1)..=max_duration).contains(&value) {
            return Err(ValidationError::DurationOutOfRange {
                key,
                max_seconds: max_duration.as_secs(),
            });
        }
    }
    if config.shutdown.notice > MAX_SHUTDOWN_TIMEOUT {
        let max_seconds = MAX_SHUTDOWN_TIMEOUT.as_secs();
        return Err(ValidationError::DurationOutOfRange { key: "shutdown.notice", max_seconds });
    }
    config.initial_settings().validate().map_err(ValidationError::Limit)?;
    validate_calls(&config.calls)?;
    validate_percent("mosaic.disk-share", config.mosaic.disk_share, 0)?;
    if config.mosaic.roles.is_empty() {
        return Err(ValidationError::MosaicRoles);
    }
    if config.mosaic.has_ineffective_inbox_policy() {
        return Err(ValidationError::MosaicInbox);
    }
    let is_url = |url: &String| {
        let schemes = ["mosaic://", "mosaictcp://", "mosaicwss://"];
        let host = schemes.iter().find_map(|scheme| url.strip_prefix(scheme));
        host.is_some_and(|host| !host.is_empty() && !host.contains(char::is_whitespace))
    };
    let urls = &config.mosaic.urls;
    if !urls.iter().all(is_url) || format_server_urls(urls).len() > MAX_BOOTSTRAP_BYTES {
        return Err(ValidationError::MosaicUrls);
    }
    validate_percent("client.frontend-cpu-share", config.client.frontend_cpu_share, 1)?;
    if config.client.connections_max == 0 {
        return Err(ValidationError::Connections);
    }
    validate_traces(&config.traces)?;
    crate::telemetry::parse_log_filter(&config.log.level).map(drop).ok_or(ValidationError::LogLevel)
}

fn validate_traces(traces: &TracesSection) -> Result<(), ValidationError> {
    let is_url = |url: &String| url.starts_with("http://") || url.starts_with("https://");
    if !traces.collector_url.iter().all(is_url) {
        return Err(ValidationError::CollectorUrl);
    }
    if !(0.0..=1.0).contains(&traces.ratio) {
        return Err(ValidationError::TracesRatio);
    }
    Ok(())
}

fn validate_acme(config: &Config) -> Result<(), ValidationError> {
    let (acme, client) = (&config.acme, &config.client);
    // Addresses are no names, and nobody on the Internet is called by one word.
    let is_name =
        |name: &String| is_host(name) && name.contains('.') && name.parse::<IpAddr>().is_err();
    if !acme.names.iter().all(is_name) {
        return Err(ValidationError::AcmeNames);
    }
    if !acme.directory.starts_with("https://") {
        return Err(ValidationError::AcmeDirectory);
    }
    let conflicts = [
        ("client.tls = \"off\"", client.tls == ClientTls::Off),
        ("client.certificate-file", client.certificate_file.is_some()),
        ("client.private-key-file", client.private_key_file.is_some()),
    ];
    match conflicts.into_iter().find(|(_, is_set)| *is_set) {
        Some((key, _)) => Err(ValidationError::AcmeConflict { key }),
        None => Ok(()),
    }
}

fn validate_calls(calls: &CallsSection) -> Result<(), ValidationError> {
    match calls.turn_urls.is_empty() || calls.turn_secret_file.is_some() {
        true => Ok(()),
        false => Err(ValidationError::MissingTurnSecret),
    }
}

fn validate_files(config: &Config) -> Result<(), ValidationError> {
    let peer = [
        ("peer.certificate-file", &config.peer.certificate_file),
        ("peer.private-key-file", &config.peer.private_key_file),
        ("peer.ca-file", &config.peer.ca_file),
    ];
    let optional = [
        ("client.certificate-file", config.client.certificate_file.as_ref()),
        ("client.private-key-file", config.client.private_key_file.as_ref()),
    ];
    let token = ("admin.token-file", config.admin.token_file.as_ref());
    // Whoever has joined needs its token no more, and the first members never had one.
    let is_member = config.cluster.members.iter().any(|member| member.id == config.node.id);
    let is_token_optional = is_member || DataDir::is_initialized(&config.node.data_dir);
    let join_token = config.node.join_token_file.as_ref().filter(|_| !is_token_optional);
    let turn = ("calls.turn-secret-file", config.calls.turn_secret_file.as_ref());
    let acme = ("acme.ca-file", config.acme.ca_file.as_ref());
    let optional =
        optional.into_iter().chain([token, turn, acme, ("node.join-token-file", join_token)]);
    let optional = optional.filter_map(|(key, path)| path.map(|path| (key, path)));
    for (key, path) in peer.into_iter().chain(optional) {
        let is_file = std::fs::File::open(path)
            .and_then(|file| file.metadata())
            .is_ok_and(|metadata| metadata.is_file());
        if !is_file {
            return Err(ValidationError::UnreadableFile { key, path: path.clone() });
        }
    }
    Ok(())
}

fn validate_percent(key: &'static str, value: u8, min: u8) -> Result<(), ValidationError> {
    if (min..=100).contains(&value) {
        Ok(())
    } else {
        Err(ValidationError::PercentOutOfRange { key, value, min })
    }
}
