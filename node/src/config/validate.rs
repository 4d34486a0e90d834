//! Validation of configuration values: ranges, combinations of keys and referenced files.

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

/// Maximum number of shards in a cluster.
const MAX_SHARDS: u16 = 256;
/// Maximum number of worker threads. A higher value is almost certainly a mistake.
const MAX_WORKER_THREADS: u16 = 1024;
/// The smallest allowed value of `cluster.replace-after`. With a shorter time, an ordinary restart
/// of a node would cause its replicas to be recreated on other nodes.
const MIN_REPLACE_AFTER: Duration = Duration::from_secs(10);
/// The allowed numbers of replicas per shard. Even numbers are excluded, because they tolerate no
/// more failures than the next lower odd number. A single replica is meant for evaluation only.
const VALID_REPLICA_COUNTS: [u8; 3] = [1, 3, 5];
/// The minimum and maximum size of a Raft log segment file. With smaller segments, the node would
/// start new files too often. With larger segments, disk space would be freed too late.
const SEGMENT_SIZE_RANGE: [Size; 2] = [Size::mib(1), Size::mib(1024)];
/// The smallest allowed page cache of the state database (sled). With a smaller cache, the database
/// is too slow.
const MIN_CACHE_SIZE: Size = Size::mib(1);
/// The smallest allowed value of `client.max-memory`. It is enough for several responses of the
/// maximum size.
const MIN_CLIENT_MEMORY: Size = Size(heliograph_server::MIN_MEMORY_BYTES as u64);
/// The largest allowed value of `mosaic.anonymous-retention`: 10 years. This is short enough that
/// timers cannot overflow, and longer than any operator needs.
const MAX_RETENTION: Duration = Duration::from_secs(3650 * 24 * 60 * 60);
/// The largest allowed value of `shutdown.timeout`. The service manager usually kills the process
/// earlier, for example after 90 s with systemd.
const MAX_SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(600);

/// The largest allowed interval between replacements of the storage encryption key. Deleted data
/// can be recovered from the disk until the old key is destroyed, so a longer interval would be
/// unsafe.
const MAX_KEY_ROTATION_INTERVAL: Duration = Duration::from_secs(90 * 86_400);

/// The largest allowed interval between the background scans that detect corrupt data. With a
/// longer interval, a second replica could become corrupt before the first is repaired.
const MAX_SCRUB_INTERVAL: Duration = Duration::from_secs(30 * 86_400);

/// An error for an invalid configuration value. Each error message first names the configuration
/// key, and then says how to correct its value.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub(crate) enum ValidationError {
    /// The value of `cluster.id` is not 32 hexadecimal digits.
    #[error(
        "`cluster.id` must be 32 hexadecimal digits; copy it from the cluster.toml created by \
         `heliograph init-tls`"
    )]
    ClusterId,
    /// A node id in the configuration is 0, but node ids start at 1.
    #[error("`{key}` must be from 1 to 65535")]
    NodeIdZero {
        /// The configuration key.
        key: &'static str,
    },
    /// Two entries of `cluster.members` have the same node id.
    #[error("`cluster.members` lists node {id} twice; node ids must be unique")]
    DuplicateMember {
        /// The node id that appears twice in `cluster.members`.
        id: u16,
    },
    /// Two entries of `cluster.members` have the same address.
    #[error("`cluster.members` lists the address {address} twice; addresses must be unique")]
    DuplicateAddress {
        /// The address that appears twice in `cluster.members`.
        address: String,
    },
    /// A member's address is not host:port.
    #[error(
        "`cluster.members`: \"{address}\" is not an address; write host:port, for example relay-1.example.org:7400"
    )]
    InvalidAddress {
        /// The address in `cluster.members` that is not of the form `host:port`.
        address: String,
    },
    /// This node cannot become part of the cluster. It is not listed in `cluster.members`, has not
    /// joined before, and has no token for joining.
    #[error(
        "`node.id` is {id}, which is not in `cluster.members`; to join the cluster, set \
         `node.join-token-file` to a file with the token printed by `heliograph cluster join`"
    )]
    NotMember {
        /// The value of `node.id`, which is missing from `cluster.members`.
        id: u16,
    },
    /// The value of `node.worker-threads` is outside the allowed range.
    #[error(
        "`node.worker-threads` must be from 1 to {MAX_WORKER_THREADS}; omit it to use one \
         thread per CPU"
    )]
    WorkerThreads,
    /// The value of `cluster.shards` is outside the allowed range.
    #[error("`cluster.shards` must be from 1 to {MAX_SHARDS}")]
    Shards,
    /// The replica count is not 1, 3 or 5.
    #[error("`cluster.replicas` must be 1, 3 or 5")]
    Replicas,
    /// `cluster.replace-after` is so short that restarting a node would cause its replicas to be
    /// recreated on other nodes.
    #[error(
        "`cluster.replace-after` must be at least \"10s\", so that a restarting node is not \
         replaced"
    )]
    ReplaceAfter,
    /// `cluster.members` lists fewer nodes than the number of replicas in `cluster.replicas`.
    #[error(
        "`cluster.replicas` is {replicas}, but `cluster.members` lists only {members} nodes; \
         add members or reduce the replica count"
    )]
    TooFewMembers {
        /// The value of `cluster.replicas`.
        replicas: u8,
        /// The number of configured members.
        members: usize,
    },
    /// TLS is disabled for clients, but the node listens on an address that other machines can
    /// reach.
    #[error(
        "`client.tls` is \"off\", but `client.listen` is {listen}, which is not loopback, so \
         API keys would be sent unencrypted; listen on 127.0.0.1, or enable TLS with \
         `client.certificate-file` and `client.private-key-file`"
    )]
    PlainHttp {
        /// The value of `client.listen`, which is not a loopback address.
        listen: SocketAddr,
    },
    /// TLS is enabled for clients, but the configuration lacks the certificate file or the private
    /// key file.
    #[error(
        "`{key}` is missing; it is required for TLS (to test on loopback without TLS, set \
         `client.tls = \"off\"`)"
    )]
    MissingCertificate {
        /// The missing configuration key, which should name the certificate file or the private key
        /// file.
        key: &'static str,
    },
    /// A file that the configuration refers to is missing or unreadable.
    #[error("`{key}` is set to {path}, which is not a readable file")]
    UnreadableFile {
        /// The configuration key that refers to the unreadable file.
        key: &'static str,
        /// The path of the unreadable file, as configured.
        path: PathBuf,
    },
    /// A size in the configuration is outside the allowed range.
    #[error("`{key}` must be from {min} to {max}")]
    SizeOutOfRange {
        /// The configuration key whose size is outside the allowed range.
        key: &'static str,
        /// The smallest size that the configuration key allows.
        min: Size,
        /// The largest size that the configuration key allows.
        max: Size,
    },
    /// A duration in the configuration is outside the allowed range.
    #[error("`{key}` must be from \"1s\" to \"{max_seconds}s\"")]
    DurationOutOfRange {
        /// The configuration key.
        key: &'static str,
        /// The longest duration that the configuration key allows, in seconds.
        max_seconds: u64,
    },
    /// `client.max-connections` is 0, so no client could connect.
    #[error("`client.max-connections` must be at least 1")]
    Connections,
    /// A percentage in the configuration is outside the allowed range.
    #[error("`{key}` is {value}, but must be a percentage from {min} to 100")]
    PercentOutOfRange {
        /// The configuration key.
        key: &'static str,
        /// The configured percentage, which is outside the allowed range.
        value: u8,
        /// The lower limit of the allowed range for the configured percentage.
        min: u8,
    },
    /// An entry of `acme.names` is not a fully qualified DNS name.
    #[error("`acme.names` must be DNS names such as \"relay.example.org\"")]
    AcmeNames,
    /// `traces.collector-url` is not an HTTP or HTTPS URL.
    #[error(
        "`traces.collector-url` must begin with \"http://\" or \"https://\", as in \"http://127.0.0.1:4318\""
    )]
    CollectorUrl,
    /// `traces.sample-ratio`, the fraction of messages to trace, is not between 0 and 1.
    #[error("`traces.sample-ratio` must be between 0 and 1 (the fraction of messages to trace)")]
    TracesRatio,
    /// `acme.directory`, the URL of the ACME server, does not use HTTPS.
    #[error("`acme.directory` must begin with \"https://\"")]
    AcmeDirectory,
    /// The configuration enables ACME, but also sets its own certificate files or disables TLS.
    #[error("`acme.names` and `{key}` are both set, but cannot be combined; remove one of them")]
    AcmeConflict {
        /// The configuration key that cannot be combined with `acme.names`.
        key: &'static str,
    },
    /// `calls.turn-urls` is set without `calls.turn-secret-file`. Without a secret, anyone could
    /// relay traffic through the TURN servers.
    #[error(
        "`calls.turn-urls` requires `calls.turn-secret-file`, which must contain coturn's \
         static-auth-secret"
    )]
    MissingTurnSecret,
    /// Mosaic is enabled, but `mosaic.roles` is empty.
    #[error(
        "`mosaic.roles` must include at least one of outbox, inbox and encryption; to disable \
         Mosaic, remove `mosaic.listen`"
    )]
    MosaicRoles,
    /// `mosaic.inbox` restricts who may read replies, but this would have no effect because the
    /// server publishes the records of all users.
    #[error(
        "`mosaic.inbox` must be \"public\" if the server is an outbox for all users; set \
         `mosaic.users = \"allowlist\"`, or remove \"outbox\" from `mosaic.roles`"
    )]
    MosaicInbox,
    /// An entry of `mosaic.urls` is invalid, or the total length of the URLs exceeds what the
    /// server can publish.
    #[error(
        "`mosaic.urls` must be URLs such as mosaic://relay.example.org:1320 (or mosaictcp:// or \
         mosaicwss://), with at most {MAX_BOOTSTRAP_BYTES} characters in total"
    )]
    MosaicUrls,
    /// The configured initial value of a cluster setting is outside the allowed range.
    #[error("`{}.{}` must be {}", section_for_setting(.0.setting), .0.setting, .0.bounds)]
    Limit(SettingError),
    /// `log.level` is not a valid log level or log filter.
    #[error(
        "`log.level` is not a valid filter; use a level (error, warn, info, debug, trace) or \
         per-module levels such as \"info,heliograph_cluster=debug\""
    )]
    LogLevel,
}

/// Returns the section of the configuration file, such as `limits`, that holds the initial value of
/// the cluster setting `setting`.
fn section_for_setting(setting: &str) -> &'static str {
    match setting {
        "timestamp-skew" => "client",
        "stun-urls" | "turn-urls" => "calls",
        _ => "limits",
    }
}

/// Validates the whole configuration and returns the first error.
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

/// Returns `true` if `text` is a DNS name or an IP address.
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
    if !(min..=max).contains(&config.storage.min_free_disk) {
        return Err(ValidationError::SizeOutOfRange { key: "storage.min-free-disk", min, max });
    }
    let (min, max) = (MIN_CLIENT_MEMORY, Size::mib(1 << 20));
    if config.client.max_memory.is_some_and(|size| !(min..=max).contains(&size)) {
        return Err(ValidationError::SizeOutOfRange { key: "client.max-memory", min, max });
    }
    for (key, value, max_duration) in [
        ("mosaic.anonymous-retention", config.mosaic.anonymous_retention, MAX_RETENTION),
        ("storage.checkpoint-age", config.storage.checkpoint_age, Duration::from_secs(3600)),
        ("storage.snapshot-age", config.storage.snapshot_age, Duration::from_secs(86_400)),
        ("storage.scrub-interval", config.storage.scrub_interval, MAX_SCRUB_INTERVAL),
        ("shutdown.timeout", config.shutdown.timeout, MAX_SHUTDOWN_TIMEOUT),
        (
            "storage.key-rotation-interval",
            config.storage.key_rotation_interval,
            MAX_KEY_ROTATION_INTERVAL,
        ),
    ] {
        if !(Duration::from_secs(1)..=max_duration).contains(&value) {
            return Err(ValidationError::DurationOutOfRange {
                key,
                max_seconds: max_duration.as_secs(),
            });
        }
    }
    if config.shutdown.delay > MAX_SHUTDOWN_TIMEOUT {
        let max_seconds = MAX_SHUTDOWN_TIMEOUT.as_secs();
        return Err(ValidationError::DurationOutOfRange { key: "shutdown.delay", max_seconds });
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
    if config.client.max_connections == 0 {
        return Err(ValidationError::Connections);
    }
    validate_traces(&config.traces)?;
    super::parse_log_filter(&config.log.level).map(drop).ok_or(ValidationError::LogLevel)
}

fn validate_traces(traces: &TracesSection) -> Result<(), ValidationError> {
    let is_url = |url: &String| url.starts_with("http://") || url.starts_with("https://");
    if !traces.collector_url.iter().all(is_url) {
        return Err(ValidationError::CollectorUrl);
    }
    if !(0.0..=1.0).contains(&traces.sample_ratio) {
        return Err(ValidationError::TracesRatio);
    }
    Ok(())
}

fn validate_acme(config: &Config) -> Result<(), ValidationError> {
    let (acme, client) = (&config.acme, &config.client);
    // Each entry of `acme.names` must be a public DNS name. Reject IP addresses and names without a
    // dot.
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
    // Require the join token file only if this node still has to join the cluster. Initial members
    // and nodes that have already joined do not need a token.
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
