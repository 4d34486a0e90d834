//! The configuration file of `heliograph serve`.
//!
//! The file is TOML with kebab-case keys. Durations are written as `"5s"` and sizes as `"64MiB"`.
//! Secrets are read from separate files, and unknown keys are rejected. `docs/operations.md` lists
//! every key, and a test compares that table with [`Config`].

mod defaults;
mod deprecated;
pub(crate) mod drift;
mod load;
mod location;
mod mesh;
mod mosaic;
mod storage;
mod telemetry;
mod validate;

use std::{collections::BTreeSet, net::SocketAddr, path::PathBuf, time::Duration};

use heliograph_cluster::{
    ClientLimits, ClusterSettings, RuntimeSettings,
    machine::{SenderShares, ShardQuotas},
};
pub(crate) use heliograph_cluster_api::Size;
use heliograph_cluster_api::{AckPolicy, ClientPolicy, RegistrationPolicy};
use heliograph_server::Subnet;
use serde::{Deserialize, Serialize};

use crate::frontends::OperatorInfo;

pub(crate) use self::{
    deprecated::Deprecation,
    load::load,
    mesh::{BillingSection, IssuerSection, MeshSection},
    mosaic::MosaicSection,
    storage::StorageSection,
    telemetry::{LogFormat, LogSection, TracesSection, parse_log_filter},
    validate::is_host,
};

/// Default port for connections between nodes.
pub(crate) const DEFAULT_PEER_PORT: u16 = 7_400;

/// The complete configuration of a node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Config {
    /// The `[node]` section: this node's id, data directory and number of threads.
    pub(crate) node: NodeSection,
    /// The `[cluster]` section: the cluster's id, initial nodes, and numbers of shards and
    /// replicas. Must be the same on every node.
    pub(crate) cluster: ClusterSection,
    /// Settings for connections between nodes.
    pub(crate) peer: PeerSection,
    /// Settings for the client listener.
    pub(crate) client: ClientSection,
    /// Settings for the admin API.
    #[serde(default)]
    pub(crate) admin: AdminSection,
    /// Information about the person or organization that runs the cluster, which the web app shows.
    #[serde(default)]
    pub(crate) operator: OperatorInfo,
    /// Settings for the HTTP endpoints that serve health checks and metrics.
    #[serde(default)]
    pub(crate) health: HealthSection,
    /// Settings that control which networks may read the Prometheus metrics.
    #[serde(default)]
    pub(crate) metrics: MetricsSection,
    /// Settings for obtaining the client listener's certificate with ACME.
    #[serde(default)]
    pub(crate) acme: AcmeSection,
    /// The STUN and TURN servers that help devices behind NAT to make audio and video calls.
    #[serde(default)]
    pub(crate) calls: CallsSection,
    /// Settings for push notifications, which wake sleeping devices.
    #[serde(default)]
    pub(crate) push: PushSection,
    /// Settings for the Meshtastic frontend.
    #[serde(default)]
    pub(crate) mesh: MeshSection,
    /// Settings for the Mosaic frontend.
    #[serde(default)]
    pub(crate) mosaic: MosaicSection,
    /// The limits for clients with which a new cluster starts. After the cluster is formed, it uses
    /// its own stored settings and ignores these values.
    #[serde(default)]
    pub(crate) limits: LimitsSection,
    /// Settings for on-disk storage.
    #[serde(default)]
    pub(crate) storage: StorageSection,
    /// Logging settings.
    #[serde(default)]
    pub(crate) log: LogSection,
    /// Settings for OpenTelemetry traces, which follow individual messages through the cluster.
    #[serde(default)]
    pub(crate) traces: TracesSection,
    /// Settings for graceful shutdown.
    #[serde(default)]
    pub(crate) shutdown: ShutdownSection,
    /// The keys in [`drift::BOOTSTRAP_KEYS`] that are set in the configuration file or the
    /// environment, and not left at their default. These keys only take effect when a cluster is
    /// formed or a node joins.
    #[serde(skip)]
    pub(crate) explicit_keys: BTreeSet<&'static str>,
    /// The deprecated key and value names that were found in the configuration file or in
    /// environment variables.
    #[serde(skip)]
    pub(crate) deprecations: Vec<Deprecation>,
}

/// The `[node]` section: this node's id, data directory and number of threads.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct NodeSection {
    /// The id of this node in the cluster. Never reuse the id for a node with another disk.
    pub(crate) id: u16,
    /// The path of the data directory.
    pub(crate) data_dir: PathBuf,
    /// File with the single-use token for joining the cluster, or for rejoining with an empty disk.
    #[serde(default)]
    pub(crate) join_token_file: Option<PathBuf>,
    /// Number of worker threads. Defaults to the number of CPUs.
    #[serde(default)]
    pub(crate) worker_threads: Option<u16>,
}

/// The `[cluster]` section: the cluster's id, initial nodes, and numbers of shards and replicas.
/// Must be the same on every node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ClusterSection {
    /// The cluster id: 32 hexadecimal digits generated by `init-tls`.
    pub(crate) id: String,
    /// All nodes with which the cluster is first formed. A node that joins later contacts these
    /// nodes to find the cluster.
    pub(crate) members: Vec<MemberSection>,
    /// Number of shards. Cannot be changed after the cluster is formed.
    #[serde(default = "defaults::shards")]
    pub(crate) shards: u16,
    /// Number of replicas of each shard.
    #[serde(default = "defaults::replicas")]
    pub(crate) replicas: u8,
    /// Time that a node may be unreachable before its replicas are recreated on other nodes.
    #[serde(default = "defaults::replace_after", with = "humantime_serde")]
    pub(crate) replace_after: Duration,
    /// Configuration keys whose value may differ from the value that the cluster uses, without
    /// causing a warning. List the keys here that are only meant to set the value for a new
    /// cluster.
    #[serde(default)]
    pub(crate) ignore_drift: Vec<String>,
}

/// An entry of `cluster.members`: one of the nodes with which the cluster is first formed.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MemberSection {
    /// The id of this initial cluster member.
    pub(crate) id: u16,
    /// The peer address as `host:port`. QUIC uses it over UDP, and crash detection over TCP.
    pub(crate) address: String,
    /// The node's failure domain, such as a room or availability zone. Replicas are spread across
    /// zones.
    #[serde(default)]
    pub(crate) zone: String,
}

/// Settings for connections between nodes.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PeerSection {
    /// The address on which this node accepts UDP and TCP connections from other nodes.
    #[serde(default = "defaults::peer_listen")]
    pub(crate) listen: SocketAddr,
    /// PEM file with the node's certificate.
    pub(crate) certificate_file: PathBuf,
    /// PEM file with the node's private key. Should be readable only by its owner.
    pub(crate) private_key_file: PathBuf,
    /// PEM file with the CA that signs node certificates.
    pub(crate) ca_file: PathBuf,
}

/// Settings for the client listener.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ClientSection {
    /// The listen address for HTTP and WebSocket clients.
    #[serde(default = "defaults::client_listen")]
    pub(crate) listen: SocketAddr,
    /// Whether the client listener uses TLS.
    #[serde(default)]
    pub(crate) tls: ClientTls,
    /// PEM file with the server certificate and its chain.
    #[serde(default)]
    pub(crate) certificate_file: Option<PathBuf>,
    /// PEM file with the server's private key.
    #[serde(default)]
    pub(crate) private_key_file: Option<PathBuf>,
    /// The rule that decides which new devices may register, for example only those with an
    /// invitation.
    #[serde(default)]
    pub(crate) registration: RegistrationPolicy,
    /// Templates for the texts that a registering client may sign to prove that it owns its key.
    /// With such a text, the client does not have to fetch a text to sign from the server first.
    #[serde(default)]
    pub(crate) registration_signature_texts: Vec<String>,
    /// The way WebSocket clients confirm that they received a message.
    #[serde(default)]
    pub(crate) acknowledgement: AckPolicy,
    /// The public URL of the cluster, shared by all nodes.
    #[serde(default)]
    pub(crate) public_url: Option<String>,
    /// The WebSocket URL at which clients reach this node directly, instead of any node of the
    /// cluster.
    #[serde(default)]
    pub(crate) websocket_url: Option<String>,
    /// The IP networks of trusted reverse proxies. The node accepts the client addresses that these
    /// proxies report in HTTP headers.
    #[serde(default = "defaults::trusted_proxies")]
    pub(crate) trusted_proxies: Vec<Subnet>,
    /// Maximum allowed difference between a request's `X-MOSA-Timestamp` header and the node's
    /// clock.
    #[serde(default = "defaults::timestamp_skew", with = "humantime_serde")]
    pub(crate) timestamp_skew: Duration,
    /// Maximum number of concurrent client connections.
    #[serde(default = "defaults::max_connections")]
    pub(crate) max_connections: usize,
    /// Memory budget for all clients together. Defaults to 25% of the process's memory limit.
    #[serde(default)]
    pub(crate) max_memory: Option<Size>,
    /// Maximum percentage of the worker threads that the Mosaic server may use. The same limit
    /// applies separately to Meshtastic.
    #[serde(default = "defaults::frontend_cpu_share")]
    pub(crate) frontend_cpu_share: u8,
}

impl ClientSection {
    /// Returns the default settings of the `[client]` section, with the given listen address.
    pub(crate) fn with_listen(listen: SocketAddr) -> Self {
        Self {
            listen,
            tls: ClientTls::default(),
            certificate_file: None,
            private_key_file: None,
            registration: RegistrationPolicy::default(),
            registration_signature_texts: Vec::new(),
            acknowledgement: AckPolicy::default(),
            public_url: None,
            websocket_url: None,
            trusted_proxies: defaults::trusted_proxies(),
            timestamp_skew: defaults::timestamp_skew(),
            max_connections: defaults::max_connections(),
            max_memory: None,
            frontend_cpu_share: defaults::frontend_cpu_share(),
        }
    }
}

/// Whether the client listener uses TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ClientTls {
    /// Clients must use TLS to connect to the node.
    #[default]
    Required,
    /// Clients connect without TLS. This is allowed only if the node listens on a loopback address.
    Off,
}

/// Settings for the admin API.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AdminSection {
    /// The listen address of the admin API. The API uses plain HTTP on a loopback address, and
    /// HTTPS on any other address.
    pub(crate) listen: SocketAddr,
    /// File with the admin token. The admin API is disabled if unset.
    pub(crate) token_file: Option<PathBuf>,
}

impl Default for AdminSection {
    fn default() -> Self {
        Self { listen: defaults::admin_listen(), token_file: None }
    }
}

/// Settings for obtaining the client listener's certificate with ACME.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AcmeSection {
    /// The DNS names for which the cluster requests a certificate with ACME. If the list is empty,
    /// ACME is disabled.
    pub(crate) names: Vec<String>,
    /// The directory URL of the ACME server.
    pub(crate) directory: String,
    /// The contact email address given to the certificate authority.
    pub(crate) contact: Option<String>,
    /// PEM file with the CA of the ACME server's own certificate, if it is not publicly trusted.
    pub(crate) ca_file: Option<PathBuf>,
    /// The listen address for ACME HTTP-01 challenges. All other requests to this address are
    /// redirected to HTTPS.
    pub(crate) http_listen: Option<SocketAddr>,
}

impl Default for AcmeSection {
    fn default() -> Self {
        let directory = "https://acme-v02.api.letsencrypt.org/directory".into();
        Self { names: Vec::new(), directory, contact: None, ca_file: None, http_listen: None }
    }
}

/// The STUN and TURN servers that help devices behind NAT to make audio and video calls.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct CallsSection {
    /// URLs of STUN servers, which let a phone discover its public address.
    pub(crate) stun_urls: Vec<String>,
    /// URLs of TURN servers, which relay an audio or video call if the two devices cannot connect
    /// directly.
    pub(crate) turn_urls: Vec<String>,
    /// File with the secret shared between the TURN servers and the nodes.
    pub(crate) turn_secret_file: Option<PathBuf>,
}

/// Settings for push notifications, which wake sleeping devices.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PushSection {
    /// Whether push notifications are sent.
    pub(crate) enabled: bool,
    /// The operator's email address, which the node gives to push notification services as a
    /// contact.
    pub(crate) contact: Option<String>,
    /// The private IP networks in which the node may contact push notification services. Services
    /// on the public Internet are always allowed.
    pub(crate) allowed_private_networks: Vec<Subnet>,
}

impl Default for PushSection {
    fn default() -> Self {
        Self { enabled: true, contact: None, allowed_private_networks: Vec::new() }
    }
}

/// Settings for the health and metrics endpoints.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct HealthSection {
    /// A dedicated plain HTTP listen address for health checks and metrics. If unset, the client
    /// listener serves them.
    pub(crate) listen: Option<SocketAddr>,
}

/// Settings that control which networks may read the Prometheus metrics.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MetricsSection {
    /// The IP networks that may read the metrics on the port that serves clients.
    pub(crate) allowed_cidrs: Vec<Subnet>,
}

impl Default for MetricsSection {
    fn default() -> Self {
        Self { allowed_cidrs: Subnet::private() }
    }
}

/// Initial client limits. After the cluster is formed, its stored settings apply instead.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct LimitsSection {
    /// Maximum size of a message's content.
    pub(crate) message_size: Size,
    /// Retention time of a message whose sender sets no TTL.
    #[serde(with = "humantime_serde")]
    pub(crate) default_ttl: Duration,
    /// The longest time to live (TTL) that a sender may request for a message.
    #[serde(with = "humantime_serde")]
    pub(crate) max_ttl: Duration,
    /// Average number of HTTP requests and WebSocket frames per second that one device may send to
    /// one node.
    pub(crate) requests_per_second: u32,
    /// Number of requests that a device may send at once, before `requests_per_second` limits it.
    pub(crate) requests_burst: u32,
    /// Maximum number of messages in a mailbox.
    pub(crate) mailbox_messages: u32,
    /// Maximum total size of the messages in a mailbox.
    pub(crate) mailbox_size: Size,
    /// Maximum percentage of a recipient's mailbox that the messages of one sender may fill.
    pub(crate) sender_share: u8,
    /// Percentage of a mailbox's capacity that new senders may fill together. A sender is new for
    /// one day after it registers.
    pub(crate) new_device_share: u8,
    /// Maximum number of messages stored for an unregistered device id.
    pub(crate) unregistered_messages: u32,
    /// Maximum total size of the messages stored for an unregistered device id.
    pub(crate) unregistered_size: Size,
    /// Maximum number of stored messages per sender, across the cluster. 0 means unlimited.
    pub(crate) sender_messages: u32,
    /// Maximum total size of one sender's stored messages, across the cluster. 0 means unlimited.
    pub(crate) sender_size: Size,
    /// Maximum total size of one sender's files, across the cluster. 0 means unlimited.
    pub(crate) sender_files_size: Size,
    /// Percentage of the cluster's disk capacity that new devices may fill together. A device is
    /// new for one day after it registers.
    pub(crate) new_device_disk_share: u8,
    /// Time for which the cluster remembers a message's id, in order to detect that the message is
    /// sent again.
    #[serde(with = "humantime_serde")]
    pub(crate) dedup_window: Duration,
    /// Whether file uploads are enabled.
    pub(crate) files: bool,
    /// Whether the cluster forwards the WebSocket frames of audio and video calls. Such frames are
    /// never stored.
    pub(crate) ephemeral_frames: bool,
    /// Maximum registrations per hour from one IP address. 0 means unlimited.
    pub(crate) registrations_per_hour: u32,
    /// Number of devices that may register at once from one IP address, before
    /// `registrations_per_hour` limits it.
    pub(crate) registrations_burst: u32,
    /// Maximum number of connections and running requests that one node accepts from one IP
    /// address. 0 means unlimited.
    pub(crate) connections_per_address: u32,
    /// Networks in which many users share one IP address, such as a school or a mobile carrier.
    /// Addresses in these networks get higher per-address limits.
    pub(crate) shared_networks: Vec<Subnet>,
    /// Networks from which registrations and connections are rejected.
    pub(crate) banned_networks: Vec<Subnet>,
}

impl Default for LimitsSection {
    fn default() -> Self {
        let (policy, quotas) = (ClientPolicy::default(), ClusterSettings::default().shard_quotas());
        Self {
            message_size: Size(policy.max_content_bytes as u64),
            default_ttl: policy.default_ttl,
            max_ttl: policy.max_ttl,
            requests_per_second: policy.requests_per_second,
            requests_burst: policy.requests_burst,
            mailbox_messages: policy.max_mailbox_messages,
            mailbox_size: Size(policy.max_mailbox_bytes),
            sender_share: SenderShares::default().sender_percent,
            new_device_share: SenderShares::default().new_devices_percent,
            unregistered_messages: quotas.max_unregistered_messages,
            unregistered_size: Size(quotas.max_unregistered_bytes),
            sender_messages: policy.max_sender_messages,
            sender_size: Size(policy.max_sender_bytes),
            sender_files_size: Size(policy.max_sender_file_bytes),
            new_device_disk_share: RuntimeSettings::default().new_device_capacity_percent,
            dedup_window: policy.dedup_window,
            files: policy.files_enabled,
            ephemeral_frames: policy.ephemeral_frames_enabled,
            registrations_per_hour: policy.registrations_per_hour,
            registrations_burst: policy.registrations_burst,
            connections_per_address: policy.max_connections_per_address,
            shared_networks: Vec::new(),
            banned_networks: Vec::new(),
        }
    }
}

impl Config {
    /// Returns the cluster settings that a new cluster takes from this configuration when it is
    /// formed.
    pub(crate) fn initial_settings(&self) -> ClusterSettings {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let limits = &self.limits;
        let mut settings =
            ClusterSettings { default_ttl_ms: millis(limits.default_ttl), ..<_>::default() };
        settings.client_limits = ClientLimits {
            max_message_bytes: limits.message_size.bytes(),
            max_ttl_ms: millis(limits.max_ttl),
            requests_per_second: limits.requests_per_second,
            requests_burst: limits.requests_burst,
        };
        settings.shard_config.max_mailbox_messages = limits.mailbox_messages;
        settings.shard_config.max_mailbox_bytes = limits.mailbox_size.bytes();
        settings.shard_config.shares = SenderShares {
            sender_percent: limits.sender_share,
            new_devices_percent: limits.new_device_share,
        };
        settings.shard_config.dedup_window_ms = millis(limits.dedup_window);
        settings.runtime = RuntimeSettings {
            registration: Some(self.client.registration),
            timestamp_skew_ms: Some(millis(self.client.timestamp_skew)),
            acknowledgement: Some(self.client.acknowledgement),
            stun_urls: Some(self.calls.stun_urls.clone()),
            turn_urls: Some(self.calls.turn_urls.clone()),
            files: limits.files,
            ephemeral_frames: limits.ephemeral_frames,
            push: self.push.enabled,
            registrations_per_hour: limits.registrations_per_hour,
            registrations_burst: limits.registrations_burst,
            connections_per_address: limits.connections_per_address,
            shared_networks: limits.shared_networks.clone(),
            banned_networks: limits.banned_networks.clone(),
            new_device_capacity_percent: limits.new_device_disk_share,
            sender_messages: limits.sender_messages,
            sender_bytes: limits.sender_size.bytes(),
            sender_file_bytes: limits.sender_files_size.bytes(),
            ..RuntimeSettings::default()
        };
        let default_quotas = settings.shard_quotas();
        let configured_quotas = ShardQuotas {
            max_unregistered_messages: limits.unregistered_messages,
            max_unregistered_bytes: limits.unregistered_size.bytes(),
            ..default_quotas
        };
        if configured_quotas != default_quotas {
            *settings.shard_quotas_mut() = configured_quotas;
        }
        settings
    }
}

/// Settings for graceful shutdown.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ShutdownSection {
    /// Maximum time for a graceful shutdown, including closing client connections, transferring
    /// leadership and the final checkpoint.
    #[serde(with = "humantime_serde")]
    pub(crate) timeout: Duration,
    /// Time to keep serving normally after a shutdown signal. Load balancers that do not check
    /// `/readyz` keep sending clients for a while.
    #[serde(with = "humantime_serde")]
    pub(crate) delay: Duration,
}

impl Default for ShutdownSection {
    fn default() -> Self {
        // Kubernetes kills a pod 30 s after asking it to stop, by default. The default shutdown
        // timeout is two thirds of that time.
        Self { timeout: Duration::from_secs(20), delay: Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    //! Tests of configuration parsing, error messages and the reference documentation.

    use std::{collections::BTreeMap, path::Path};

    use serde_json::Value;

    use super::*;

    const CLUSTER: &str = r#"
    [cluster]
    id = "000102030405060708090a0b0c0d0e0f"
    members = [
      { id = 1, address = "a.example:7400" },
      { id = 2, address = "10.0.0.2:7400" },
      { id = 3, address = "[fd00::3]:7400" },
    ]
    "#;
    const NODE: &str = "[node]\nid = 2\ndata-dir = \"data\"\n";
    const PEER: &str = "[peer]\ncertificate-file = \"n.crt\"\nprivate-key-file = \"n.key\"\nca-file = \"ca.crt\"\n";
    const CLIENT: &str = "[client]\ncertificate-file = \"s.crt\"\nprivate-key-file = \"s.key\"\n";

    fn minimal_config() -> String {
        [CLUSTER, NODE, PEER, CLIENT].concat()
    }

    fn load_with(text: &str, environment: &[(&str, &str)]) -> Result<Config, String> {
        let dir = tempfile::tempdir().unwrap();
        for name in ["n.crt", "n.key", "ca.crt", "s.crt", "s.key"] {
            std::fs::write(dir.path().join(name), "").unwrap();
        }
        let path = dir.path().join("heliograph.toml");
        std::fs::write(&path, text).unwrap();
        let environment =
            environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let result = load(&path, environment);
        // Format the full error chain as a user sees it, without the temporary directory.
        result.map_err(|error| {
            format!("{:#}", anyhow::Error::new(error))
                .replace(&format!("{}/", dir.path().display()), "")
        })
    }

    fn load_error(text: &str) -> String {
        load_with(text, &[]).unwrap_err()
    }

    #[test]
    fn minimal_file_uses_documented_defaults() {
        let config = load_with(&minimal_config(), &[]).unwrap();
        assert_eq!(config.node.id, 2);
        assert!(
            config.node.data_dir.is_absolute(),
            "paths should be resolved against the file's directory"
        );
        assert_eq!((config.cluster.shards, config.cluster.replicas), (16, 3));
        assert_eq!(config.cluster.replace_after, Duration::from_secs(600));
        assert_eq!(config.client.listen.to_string(), "0.0.0.0:8443");
        assert_eq!(config.client.registration, RegistrationPolicy::Open);
        assert_eq!(config.shutdown.timeout, Duration::from_secs(20));
    }

    #[test]
    fn admin_token_file_is_optional_but_must_exist() {
        let config = load_with(&minimal_config(), &[]).unwrap();
        assert_eq!(config.admin.listen.to_string(), "127.0.0.1:7401");
        assert_eq!(config.admin.token_file, None);
        let with_token_file = |file| minimal_config() + "[admin]\ntoken-file = \"" + file + "\"\n";
        let config = load_with(&with_token_file("n.key"), &[]).unwrap();
        assert!(config.admin.token_file.is_some_and(|path| path.is_absolute()));
        let error = load_error(&with_token_file("none"));
        assert!(
            error.contains("`admin.token-file` is set to none, which is not a readable"),
            "{error}"
        );
    }

    #[test]
    fn environment_overrides_file() {
        let config = load_with(
            &minimal_config(),
            &[
                ("HELIOGRAPH_NODE__ID", "3"),
                ("HELIOGRAPH_CLIENT__LISTEN", "127.0.0.1:9000"),
                ("HELIOGRAPH_NODE__DATA_DIR", "/elsewhere"),
                ("HELIOGRAPH_SHUTDOWN__TIMEOUT", "5s"),
                ("HELIOGRAPH_LOG__LEVEL", "info,heliograph_cluster=debug"),
                ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "16MiB"),
                ("HELIOGRAPH_CLUSTER__ID", "00000000000000000000000000000012"),
                // Kubernetes sets the next two variables for a service named `heliograph`. They are
                // not configuration overrides and must be ignored.
                ("HELIOGRAPH_SERVICE_HOST", "10.0.0.1"),
                ("HELIOGRAPH_PORT_8443_TCP", "tcp://10.0.0.1:8443"),
                ("UNRELATED__ID", "9"),
            ],
        )
        .unwrap();
        assert_eq!(config.node.id, 3);
        assert_eq!(config.client.listen.port(), 9000);
        assert_eq!(config.node.data_dir, Path::new("/elsewhere"));
        assert_eq!(config.shutdown.timeout, Duration::from_secs(5));
        assert_eq!(config.log.level, "info,heliograph_cluster=debug");
        assert_eq!(config.storage.log_segment_size, Size::mib(16));
        assert_eq!(config.cluster.id, "00000000000000000000000000000012");
    }

    #[test]
    fn invalid_override_error_names_variable() {
        assert_eq!(
            load_with(&minimal_config(), &[("HELIOGRAPH_NODE__ID", "one")]).unwrap_err(),
            "environment variable HELIOGRAPH_NODE__ID: `node.id`: invalid type: found string \"one\", \
             expected u16"
        );
        let error = load_with(&minimal_config(), &[("HELIOGRAPH_CLIENT__LISTN", "x")]).unwrap_err();
        assert!(error.contains("unknown key `client.listn`; valid keys in `client`: listen, tls"));
    }

    #[test]
    fn parse_errors_name_key_and_fix() {
        let cases = [
            (
                minimal_config() + "tsl = \"off\"\n",
                "unknown key `client.tsl`; valid keys in `client`: lis",
            ),
            (
                minimal_config() + "[clinet]\n",
                "unknown section `clinet`; valid sections: node, cluster, peer",
            ),
            (minimal_config().replace(NODE, ""), "the section `node` is missing"),
            (minimal_config().replace("id = 2\n", ""), "`node.id` is missing"),
            (minimal_config().replace("ca-file", "#"), "`peer.ca-file` is missing"),
            (
                minimal_config() + "tls = \"on\"\n",
                "`client.tls` is \"on\"; write \"required\" or \"off\"",
            ),
            (minimal_config().replace("id = 2\n", "id = 70000\n"), "`node.id`"),
            (minimal_config() + "timestamp-skew = 5\n", "`client.timestamp-skew`"),
            (minimal_config() + "listen = \"8443\"\n", "`client.listen`: invalid socket address"),
            (
                minimal_config() + "[storage]\nlog-segment-size = \"64MB\"\n",
                "`storage.log-segment-size`: write a size as a whole number with a unit",
            ),
            ("[node\n".to_owned(), "heliograph.toml: "),
        ];
        for (text, expected) in cases {
            let error = load_error(&text);
            assert!(error.contains(expected), "{error}\n(expected: {expected})");
            assert!(error.starts_with("heliograph.toml"), "{error}");
        }
    }

    /// Returns a valid TOML value for the renamed configuration key `key`. The value differs from
    /// the key's default, so that a test can see its effect.
    fn sample_value(key: &str) -> &'static str {
        match key.rsplit('.').next().unwrap() {
            "max-connections" | "connections-per-address" | "max-hops" => "3",
            "new-device-disk-share" | "new-device-share" => "33",
            "max-memory" | "min-free-disk" => "\"33MiB\"",
            "allowed-cidrs" | "allowed-private-networks" => "[\"192.0.2.0/24\"]",
            "ephemeral-frames" => "false",
            "default-ttl" | "max-ttl" | "key-rotation-interval" => "\"33days\"",
            "timeout" | "delay" => "\"33s\"",
            "blocked-words" | "dht-bootstrap-nodes" => "[\"a.example:1\"]",
            "jwks-url" | "map-attribution" => "\"https://a.example\"",
            "sample-ratio" => "0.5",
            _ => panic!("no sample value for {key}"),
        }
    }

    /// Returns the minimal file with `value` assigned to each of `keys`.
    fn config_with(keys: &[&str], value: &str) -> String {
        let mut sections = BTreeMap::<_, String>::new();
        for key in keys {
            let (section, name) = key.rsplit_once('.').unwrap();
            sections.entry(section).or_default().push_str(&format!("{name} = {value}\n"));
        }
        let client = sections.remove("client").unwrap_or_default();
        let others = sections.iter().map(|(section, lines)| match *section {
            "mesh.issuers" => format!("[[{section}]]\nissuer = 'a'\naudience = 'b'\n{lines}"),
            _ => format!("[{section}]\n{lines}"),
        });
        minimal_config() + &client + &others.collect::<String>()
    }

    /// Loads a configuration. Returns its values by key, and its warnings about deprecated names.
    /// File and directory paths are left out of the values.
    fn values_and_warnings(
        text: &str,
        environment: &[(&str, &str)],
    ) -> (BTreeMap<String, String>, Vec<String>) {
        let config = load_with(text, environment).unwrap();
        let mut values = BTreeMap::new();
        flatten("", &serde_json::to_value(&config).unwrap(), &mut values);
        values.retain(|key, _| !key.ends_with("-file") && !key.ends_with("-dir"));
        (values, config.deprecations.iter().map(ToString::to_string).collect())
    }

    #[test]
    fn deprecated_keys_work_with_warning_unless_replacement_is_set() {
        let (defaults, _) = values_and_warnings(&minimal_config(), &[]);
        for &(old, new) in deprecated::RENAMED_KEYS {
            let value = sample_value(new);
            let (expected, warnings) = values_and_warnings(&config_with(&[new], value), &[]);
            assert!(expected != defaults && warnings.is_empty(), "{new}: {warnings:?}");
            let warning = format!("configuration key `{old}` is deprecated; use `{new}`");
            let actual = values_and_warnings(&config_with(&[old], value), &[]);
            assert_eq!(actual, (expected, vec![warning]));
            let error = load_error(&config_with(&[old, new], value));
            let conflict = format!("`{old}` and its replacement `{new}` are both set");
            assert!(error.starts_with("heliograph.toml:") && error.contains(&conflict), "{error}");
        }
    }

    #[test]
    fn deprecated_variables_work_with_warning_unless_replacement_is_set() {
        let file = minimal_config();
        // Skip the keys in `mesh.issuers`. It is an array of tables, and an environment variable
        // cannot set a single key inside such an array.
        let keys = deprecated::RENAMED_KEYS.iter().filter(|(old, _)| !old.contains("issuers"));
        for &(old, new) in keys {
            let value = sample_value(new);
            let (expected, _) = values_and_warnings(&config_with(&[new], value), &[]);
            let [old, new] = [old, new].map(load::variable_name);
            assert_eq!(values_and_warnings(&file, &[(&new, value)]), (expected.clone(), vec![]));
            let warning = format!("environment variable `{old}` is deprecated; use `{new}`");
            assert_eq!(values_and_warnings(&file, &[(&old, value)]), (expected, vec![warning]));
            let error = load_with(&file, &[(&old, value), (&new, value)]).unwrap_err();
            let conflict = format!("`{old}` and its replacement `{new}` are both set");
            assert!(error.contains(&conflict), "{error}");
        }
        let issuers = "[{issuer=\"a\",audience=\"b\",keys-url=\"https://a.example\"}]";
        let config = load_with(&file, &[("HELIOGRAPH_MESH__ISSUERS", issuers)]).unwrap();
        assert_eq!(config.mesh.issuers[0].jwks_url.as_deref(), Some("https://a.example"));
        assert_eq!(config.deprecations.len(), 1);
    }

    #[test]
    fn variable_overrides_file_across_deprecated_and_current_names() {
        let names = ["shutdown.deadline", "shutdown.timeout"];
        for (key, variable) in [(names[0], names[1]), (names[1], names[0])] {
            let variable = load::variable_name(variable);
            let config = load_with(&config_with(&[key], "'5s'"), &[(&variable, "7s")]).unwrap();
            assert_eq!(config.shutdown.timeout, Duration::from_secs(7));
        }
    }

    #[test]
    fn deprecated_values_work_with_warning() {
        for &(key, old, new) in deprecated::RENAMED_VALUES {
            let file = |value| config_with(&[key], &format!("'{value}'"));
            let (values, _) = values_and_warnings(&file(new), &[]);
            let warning = format!("the value \"{old}\" of `{key}` is deprecated; use \"{new}\"");
            let expected = (values, vec![warning]);
            assert_eq!(values_and_warnings(&file(old), &[]), expected);
            let variable = load::variable_name(key);
            assert_eq!(values_and_warnings(&minimal_config(), &[(&variable, old)]), expected);
        }
        let text =
            minimal_config().replace(NODE, &format!("ignore-drift = ['limits.ttl-max']\n{NODE}"));
        assert_eq!(load_with(&text, &[]).unwrap().cluster.ignore_drift, ["limits.max-ttl"]);
    }

    #[test]
    fn error_in_deprecated_key_points_to_its_line() {
        for value in ["'0s'", "5"] {
            let text = config_with(&["shutdown.deadline"], value);
            let error = load_error(&text);
            let location = format!("heliograph.toml:{}:1: ", text.lines().count());
            assert!(error.starts_with(&location), "{error}");
        }
    }

    #[test]
    fn renamed_limits_match_renamed_cluster_settings() {
        for (old, new) in deprecated::RENAMED_KEYS {
            if let Some(old) = old.strip_prefix("limits.") {
                let replacement = heliograph_cluster_api::Setting::replacement_for(old);
                assert_eq!(replacement, new.strip_prefix("limits."));
            }
        }
    }

    #[test]
    fn upgrade_notes_list_every_deprecated_name() {
        let notes = include_str!("../../../docs/upgrade-notes.md");
        let settings = heliograph_cluster_api::Setting::RENAMED;
        for (old, new) in deprecated::RENAMED_KEYS.iter().chain(settings) {
            assert!(notes.contains(&format!("| `{old}` | `{new}` |")), "{old}");
        }
    }

    #[test]
    fn missing_file_error_names_path() {
        let error = load(Path::new("/nowhere/h.toml"), []).unwrap_err();
        assert_eq!(error.to_string(), "cannot read the configuration file /nowhere/h.toml");
    }

    #[test]
    fn invalid_values_are_rejected_with_fix() {
        let edit = |from: &str, to: &str| minimal_config().replace(from, to);
        let cases = [
            (edit("0a0b0c0d0e0f", ""), "`cluster.id` must be 32 hexadecimal digits"),
            (edit("id = 2\n", "id = 4\n"), "`node.id` is 4, which is not in `cluster.members`"),
            (
                edit("id = 2\n", "id = 4\njoin-token-file = \"t\"\n"),
                "`node.join-token-file` is set to t, which is not a readable file",
            ),
            (edit("id = 2\n", "id = 0\n"), "`node.id` must be from 1 to 65535"),
            (edit("id = 3,", "id = 1,"), "lists node 1 twice"),
            (edit("[fd00::3]", "a.example"), "lists the address a.example:7400 twice"),
            (edit("a.example:7400", "a.example"), "\"a.example\" is not an address"),
            (edit("[fd00::3]:", "fd00::3:"), "\"fd00::3:7400\" is not an address"),
            (edit(NODE, &format!("shards = 0\n{NODE}")), "`cluster.shards` must be from"),
            (edit(NODE, &format!("replicas = 2\n{NODE}")), "`cluster.replicas` must be 1"),
            (
                edit("id = 2\n", "id = 2\nworker-threads = 0\n"),
                "`node.worker-threads` must be from 1 to 1024",
            ),
            (
                edit(NODE, &format!("replace-after = \"5s\"\n{NODE}")),
                "`cluster.replace-after` must be at least \"10s\"",
            ),
            (
                edit(NODE, &format!("replicas = 5\n{NODE}")),
                "`cluster.replicas` is 5, but `cluster.members` lists only 3 nodes",
            ),
            (
                edit("certificate-file = \"s.crt\"\n", ""),
                "`client.certificate-file` is missing; it is required for TLS",
            ),
            (edit("private-key-file = \"s.key\"\n", ""), "`client.private-key-file` is"),
            (edit("ca.crt", "none.crt"), "`peer.ca-file` is set to none.crt, which is not"),
            (
                edit(CLIENT, "[client]\n[acme]\nnames = [\"10.0.0.1\"]\n"),
                "`acme.names` must be DNS names such as",
            ),
            (
                edit(CLIENT, "[client]\n[acme]\nnames = [\"a.org\"]\ndirectory = \"http://a\"\n"),
                "`acme.directory` must begin with",
            ),
        ];
        for (text, expected) in cases {
            let error = load_error(&text);
            assert!(error.contains(expected), "{error}\n(expected: {expected})");
        }
    }

    #[test]
    fn invalid_optional_sections_are_rejected_with_fix() {
        let cases = [
            ("[storage]\nlog-segment-size = \"1KiB\"\n", "must be from 1MiB to 1GiB"),
            ("[storage]\nstate-cache-size = \"1B\"\n", "`storage.state-cache-size` must"),
            ("[shutdown]\ntimeout = \"0s\"\n", "`shutdown.timeout` must be from \"1s\""),
            ("[limits]\nmessage-size = \"1025KiB\"\n", "`limits.message-size` must be a size"),
            ("[limits]\ndefault-ttl = \"91days\"\n", "must be from 1s to `max-ttl`"),
            ("max-connections = 0\n", "`client.max-connections` must be at least 1"),
            ("[calls]\nstun-urls = [\"t:1\"]\n", "`calls.stun-urls` must be addresses such"),
            ("timestamp-skew = \"2days\"\n", "`client.timestamp-skew` must be a duration"),
            ("[calls]\nturn-urls = [\"turn:t\"]\n", "requires `calls.turn-secret-file`"),
            ("[mosaic]\nroles = []\n", "`mosaic.roles` must include at least one of"),
            ("[mosaic]\ninbox = \"private\"\n", "`mosaic.inbox` must be"),
            ("[mosaic]\nurls = [\"https://a.org\"]\n", "`mosaic.urls` must be URLs"),
            ("[acme]\nnames = [\"a.org\"]\n", "and `client.certificate-file` are both set"),
            ("[log]\nlevel = \"loud=very\"\n", "`log.level` is not a valid filter"),
            ("[log]\nlevel = \"warning\"\n", "`log.level` is not a valid filter"),
            ("[log]\nlevel = \"\"\n", "`log.level` is not a valid filter"),
        ];
        for (text, expected) in cases {
            let error = load_error(&(minimal_config() + text));
            assert!(error.contains(expected), "{error}\n(expected: {expected})");
        }
    }

    #[test]
    fn frontend_limits_out_of_range_are_rejected() {
        let cases = [
            (
                minimal_config() + "frontend-cpu-share = 0\n",
                "`client.frontend-cpu-share` is 0, but must be",
            ),
            (
                minimal_config() + "[mosaic]\ndisk-share = 101\n",
                "`mosaic.disk-share` is 101, but must be",
            ),
            (
                minimal_config() + "[mosaic]\nanonymous-retention = \"0s\"\n",
                "`mosaic.anonymous-retention`",
            ),
        ];
        for (text, expected) in cases {
            let error = load_error(&text);
            assert!(error.contains(expected), "{error}\n(expected: {expected})");
        }
    }

    #[test]
    fn initial_member_allows_missing_join_token_file() {
        let text = minimal_config().replace("id = 2\n", "id = 2\njoin-token-file = \"t\"\n");
        assert!(load_with(&text, &[]).is_ok());
    }

    #[test]
    fn plain_http_is_allowed_only_on_loopback() {
        let without_tls =
            |listen: &str| minimal_config() + &format!("tls = \"off\"\nlisten = \"{listen}\"\n");
        for listen in ["127.0.0.1:8080", "[::1]:8080", "127.1.2.3:80"] {
            load_with(&without_tls(listen), &[]).unwrap();
        }
        for listen in ["0.0.0.0:8080", "10.0.0.1:8080", "[::]:8080"] {
            let error = load_error(&without_tls(listen));
            assert!(error.contains("`client.tls` is \"off\", but `client.listen` is"), "{error}");
        }
    }

    #[test]
    fn config_round_trips_through_toml() {
        let config = load_with(&minimal_config(), &[]).unwrap();
        let text = toml::to_string(&config).unwrap();
        let reparsed: Config = toml::from_str(&text).unwrap();
        assert_eq!(
            serde_json::to_value(&config).unwrap(),
            serde_json::to_value(&reparsed).unwrap()
        );
    }

    /// Adds each value in the nested configuration `value` to `out`, under a key such as
    /// `client.listen`. For an array of tables, only the first table is used.
    fn flatten(prefix: &str, value: &Value, out: &mut BTreeMap<String, String>) {
        match value {
            Value::Object(map) => {
                for (key, value) in map {
                    let key =
                        if prefix.is_empty() { key.clone() } else { format!("{prefix}.{key}") };
                    flatten(&key, value, out);
                }
            }
            Value::Array(items) if !items.first().is_some_and(Value::is_object) => {
                drop(out.insert(prefix.to_owned(), value.to_string()));
            }
            Value::Array(items) => flatten(prefix, &items[0], out),
            Value::Null => drop(out.insert(prefix.to_owned(), "–".to_owned())),
            Value::String(text) => drop(out.insert(prefix.to_owned(), format!("\"{text}\""))),
            other => drop(out.insert(prefix.to_owned(), other.to_string())),
        }
    }

    #[test]
    fn reference_docs_list_every_key_and_default() {
        let config = serde_json::to_value(load_with(&minimal_config(), &[]).unwrap()).unwrap();
        let mut keys = BTreeMap::new();
        flatten("", &config, &mut keys);
        for (key, value) in &mut keys {
            let table_key = key.split('.').next_back().unwrap_or_default();
            // A key that the minimal configuration file must set has no default. For such a key,
            // expect the word "required" in the documentation.
            let is_optional = key.starts_with("client.") || key.starts_with("acme.");
            if minimal_config().contains(&format!("{table_key} = ")) && !is_optional {
                *value = "required".to_owned();
            } else if key.starts_with("client.") && key.ends_with("-file") {
                *value = "required with TLS".to_owned();
            }
        }
        let text = include_str!("../../../docs/operations.md");
        let documented: BTreeMap<String, String> = text
            .lines()
            .skip_while(|line| !line.starts_with("## Configuration"))
            .skip(1)
            .take_while(|line| !line.starts_with("## "))
            .filter_map(|line| line.strip_prefix("| `")?.split_once("` | "))
            .map(|(key, rest)| {
                let default = rest.split(" | ").next().unwrap_or_default().trim_matches('`');
                (key.to_owned(), default.to_owned())
            })
            .collect();
        // Convert durations to one format before comparing the documented and actual defaults. The
        // same duration can be written in several ways, such as `60s` and `1m`.
        let normalize = |values: BTreeMap<String, String>| -> BTreeMap<String, String> {
            let normalize = |text: String| match humantime::parse_duration(text.trim_matches('"')) {
                Ok(time) => format!("{time:?}"),
                Err(_) => text,
            };
            values.into_iter().map(|(key, value)| (key, normalize(value))).collect()
        };
        assert_eq!(normalize(documented), normalize(keys));
    }
}
