//! The configuration file of `heliograph serve`.
//!
//! TOML with kebab-case keys, durations as `"5s"`, sizes as `"64MiB"`, secrets by file. Unknown
//! keys are refused. `docs/operations.md` lists every key; a test holds that table against
//! [`Config`].

mod defaults;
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
use heliograph_cluster_api::{Acknowledgement, ClientPolicy, RegistrationPolicy};
use heliograph_server::Subnet;
use serde::{Deserialize, Serialize};

use crate::frontends::OperatorInfo;

pub(crate) use self::{
    load::load,
    mesh::{BillingSection, IssuerSection, MeshSection},
    mosaic::MosaicSection,
    storage::StorageSection,
    telemetry::{LogFormat, LogSection, TracesSection},
    validate::is_host,
};

/// Where nodes listen for peers unless told otherwise; in the range that IANA leaves unassigned.
pub(crate) const DEFAULT_PEER_PORT: u16 = 7_400;

/// One node's configuration.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct Config {
    /// This node.
    pub(crate) node: NodeSection,
    /// The cluster it belongs to; the same on every node.
    pub(crate) cluster: ClusterSection,
    /// How it talks to its peers.
    pub(crate) peer: PeerSection,
    /// How clients talk to it.
    pub(crate) client: ClientSection,
    /// How operators talk to it.
    #[serde(default)]
    pub(crate) admin: AdminSection,
    /// Who runs it.
    #[serde(default)]
    pub(crate) operator: OperatorInfo,
    /// How those who watch it ask how it does.
    #[serde(default)]
    pub(crate) health: HealthSection,
    /// Who issues the client port's certificate.
    #[serde(default)]
    pub(crate) acme: AcmeSection,
    /// What calls need behind home routers.
    #[serde(default)]
    pub(crate) calls: CallsSection,
    /// How devices that sleep are woken.
    #[serde(default)]
    pub(crate) push: PushSection,
    /// How web users reach the radios of a mesh.
    #[serde(default)]
    pub(crate) mesh: MeshSection,
    /// How Mosaic clients reach this node.
    #[serde(default)]
    pub(crate) mosaic: MosaicSection,
    /// What clients may do, in the cluster that this node forms with others.
    #[serde(default)]
    pub(crate) limits: LimitsSection,
    /// What it keeps on disk.
    #[serde(default)]
    pub(crate) storage: StorageSection,
    /// What it tells about itself.
    #[serde(default)]
    pub(crate) log: LogSection,
    /// How single messages are followed.
    #[serde(default)]
    pub(crate) traces: TracesSection,
    /// How it ends.
    #[serde(default)]
    pub(crate) shutdown: ShutdownSection,
    /// Those of [`drift::KEYS`] that the file or the environment sets.
    #[serde(skip)]
    pub(crate) explicit_keys: BTreeSet<&'static str>,
}

/// This node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct NodeSection {
    /// Its id, never reused for another disk.
    pub(crate) id: u16,
    /// Where its data lies.
    pub(crate) data_dir: PathBuf,
    /// The file with the one-use token with which it joins, or comes back with an empty disk.
    #[serde(default)]
    pub(crate) join_token_file: Option<PathBuf>,
    /// Threads that serve; as many as there are processors when not given.
    #[serde(default)]
    pub(crate) worker_threads: Option<u16>,
}

/// The cluster.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ClusterSection {
    /// 32 hexadecimal digits, made by `init-tls`.
    pub(crate) id: String,
    /// The first members, all of them on every node; a node that joins finds the cluster by them.
    pub(crate) members: Vec<MemberSection>,
    /// How many shards the mailboxes are spread over; fixed when the cluster forms.
    #[serde(default = "defaults::shards")]
    pub(crate) shards: u16,
    /// How many nodes hold each shard.
    #[serde(default = "defaults::replicas")]
    pub(crate) replicas: u8,
    /// How long a node may be silent before its replicas are made anew on others.
    #[serde(default = "defaults::replace_after", with = "humantime_serde")]
    pub(crate) replace_after: Duration,
    /// Keys that only provide initial values, and are not reported if the cluster has other values.
    #[serde(default)]
    pub(crate) ignore_drift: Vec<String>,
}

/// One first member.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct MemberSection {
    /// Its node id.
    pub(crate) id: u16,
    /// Where its peers reach it: `host:port`, UDP for QUIC and TCP for the tripwire.
    pub(crate) address: String,
    /// Where it stands (a room, a building, a provider's zone): replicas are spread over zones.
    #[serde(default)]
    pub(crate) zone: String,
}

/// How this node talks to its peers.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PeerSection {
    /// Where it listens, UDP and TCP.
    #[serde(default = "defaults::peer_listen")]
    pub(crate) listen: SocketAddr,
    /// Its certificate, PEM.
    pub(crate) certificate_file: PathBuf,
    /// The key to it, PEM, readable by the owner alone.
    pub(crate) private_key_file: PathBuf,
    /// The CA that signs nodes, PEM.
    pub(crate) ca_file: PathBuf,
}

/// How clients talk to this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ClientSection {
    /// Where it listens, HTTPS and WSS (or HTTP and WS without TLS).
    #[serde(default = "defaults::client_listen")]
    pub(crate) listen: SocketAddr,
    /// Whether the client port speaks TLS.
    #[serde(default)]
    pub(crate) tls: ClientTls,
    /// The certificate for it, PEM, with its chain.
    #[serde(default)]
    pub(crate) certificate_file: Option<PathBuf>,
    /// The key to it, PEM.
    #[serde(default)]
    pub(crate) private_key_file: Option<PathBuf>,
    /// Who may register a device.
    #[serde(default)]
    pub(crate) registration: RegistrationPolicy,
    /// What clients may sign that ask for no challenge.
    #[serde(default)]
    pub(crate) registration_signature_texts: Vec<String>,
    /// What tells that a device on WebSocket has a message.
    #[serde(default)]
    pub(crate) acknowledgement: Acknowledgement,
    /// Where clients reach the cluster, one address for all nodes.
    #[serde(default)]
    pub(crate) public_url: Option<String>,
    /// Where clients reach this very node by WebSocket.
    #[serde(default)]
    pub(crate) websocket_url: Option<String>,
    /// Proxies that are believed when they say what the client asked for.
    #[serde(default = "defaults::trusted_proxies")]
    pub(crate) trusted_proxies: Vec<Subnet>,
    /// How far `X-MOSA-Timestamp` may be off.
    #[serde(default = "defaults::timestamp_skew", with = "humantime_serde")]
    pub(crate) timestamp_skew: Duration,
    /// The most connections at a time.
    #[serde(default = "defaults::max_connections")]
    pub(crate) connections_max: usize,
    /// What all clients may hold in memory; a quarter of what the system allows when not given.
    #[serde(default)]
    pub(crate) memory_max: Option<Size>,
    /// Percentage of the worker threads that Mosaic and the mesh gateway may each use.
    #[serde(default = "defaults::frontend_cpu_share")]
    pub(crate) frontend_cpu_share: u8,
}

impl ClientSection {
    /// The defaults, at another address.
    pub(crate) fn with_listen(listen: SocketAddr) -> Self {
        Self {
            listen,
            tls: ClientTls::default(),
            certificate_file: None,
            private_key_file: None,
            registration: RegistrationPolicy::default(),
            registration_signature_texts: Vec::new(),
            acknowledgement: Acknowledgement::default(),
            public_url: None,
            websocket_url: None,
            trusted_proxies: defaults::trusted_proxies(),
            timestamp_skew: defaults::timestamp_skew(),
            connections_max: defaults::max_connections(),
            memory_max: None,
            frontend_cpu_share: defaults::frontend_cpu_share(),
        }
    }
}

/// Whether the client port speaks TLS.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum ClientTls {
    /// It does.
    #[default]
    Required,
    /// It does not: on loopback alone.
    Off,
}

/// How operators talk to this node.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AdminSection {
    /// Where it listens: plain HTTP on loopback, else HTTPS.
    pub(crate) listen: SocketAddr,
    /// The file with the operators' token; without it the port stays closed.
    pub(crate) token_file: Option<PathBuf>,
}

impl Default for AdminSection {
    fn default() -> Self {
        Self { listen: defaults::admin_listen(), token_file: None }
    }
}

/// Who issues the client port's certificate to the cluster itself.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct AcmeSection {
    /// Names under which clients reach the cluster; without one there is nothing to ask for.
    pub(crate) names: Vec<String>,
    /// The directory of an authority that speaks ACME.
    pub(crate) directory: String,
    /// Whom it may write to.
    pub(crate) contact: Option<String>,
    /// Who signs the authority's own certificate, PEM, where browsers do not know it.
    pub(crate) ca_file: Option<PathBuf>,
    /// Where the authority looks by plain HTTP; all others are sent to HTTPS from there.
    pub(crate) http_listen: Option<SocketAddr>,
}

impl Default for AcmeSection {
    fn default() -> Self {
        let directory = "https://acme-v02.api.letsencrypt.org/directory".into();
        Self { names: Vec::new(), directory, contact: None, ca_file: None, http_listen: None }
    }
}

/// Servers by which calls get through home routers.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct CallsSection {
    /// Those that tell a phone its public address.
    pub(crate) stun_urls: Vec<String>,
    /// Those that carry a call where nothing else gets through.
    pub(crate) turn_urls: Vec<String>,
    /// The file with the secret that they share with the nodes.
    pub(crate) turn_secret_file: Option<PathBuf>,
}

/// How devices that sleep are woken.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct PushSection {
    /// Whether they are.
    pub(crate) enabled: bool,
    /// An e-mail address at which push services reach who runs this.
    pub(crate) contact: Option<String>,
    /// Networks in which push services may be beside the Internet.
    pub(crate) networks: Vec<Subnet>,
}

impl Default for PushSection {
    fn default() -> Self {
        Self { enabled: true, contact: None, networks: Vec::new() }
    }
}

/// How those who watch this node ask how it does, and what it measures.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct HealthSection {
    /// A port for it alone, plain HTTP; without one the client port answers.
    pub(crate) listen: Option<SocketAddr>,
    /// Networks that may read the metrics on the client port.
    pub(crate) watchers: Vec<Subnet>,
}

impl Default for HealthSection {
    fn default() -> Self {
        Self { listen: None, watchers: Subnet::private() }
    }
}

/// What clients may do. The cluster forms with it; later its own settings count.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct LimitsSection {
    /// The content of a message.
    pub(crate) message_size: Size,
    /// How long a message waits where its sender says nothing.
    #[serde(with = "humantime_serde")]
    pub(crate) ttl_default: Duration,
    /// How long a sender may let it wait.
    #[serde(with = "humantime_serde")]
    pub(crate) ttl_max: Duration,
    /// Requests and frames a second of one device at one node, over a long time.
    pub(crate) requests_per_second: u32,
    /// The same at once.
    pub(crate) requests_burst: u32,
    /// Messages that may wait in a mailbox.
    pub(crate) mailbox_messages: u32,
    /// What they may take together.
    pub(crate) mailbox_size: Size,
    /// How much of it one sender may fill, in hundredths.
    pub(crate) sender_share: u8,
    /// How much all together who registered within the last day.
    pub(crate) newcomers_share: u8,
    /// Messages that may wait for an id that nobody registered.
    pub(crate) unregistered_messages: u32,
    /// What they may take together.
    pub(crate) unregistered_size: Size,
    /// Messages of one sender that may wait for others, everywhere together; 0 for no bound.
    pub(crate) sender_messages: u32,
    /// What they may take together; 0 for no bound.
    pub(crate) sender_size: Size,
    /// What files of one sender may take, everywhere together; 0 for no bound.
    pub(crate) sender_files_size: Size,
    /// How much of all disks those may fill who registered within the last day, in hundredths.
    pub(crate) newcomers_room: u8,
    /// How long a message id is remembered.
    #[serde(with = "humantime_serde")]
    pub(crate) dedup_window: Duration,
    /// Whether files are taken.
    pub(crate) files: bool,
    /// Whether frames are carried that are never stored.
    pub(crate) live_frames: bool,
    /// New devices an hour from one address; 0 for no bound.
    pub(crate) registrations_per_hour: u32,
    /// The same at once.
    pub(crate) registrations_burst: u32,
    /// Connections and unfinished requests of one address at one node; 0 for no bound.
    pub(crate) connections_by_address: u32,
    /// Networks where many people share an address.
    pub(crate) shared_networks: Vec<Subnet>,
    /// Networks from which nobody registers or connects.
    pub(crate) banned_networks: Vec<Subnet>,
}

impl Default for LimitsSection {
    fn default() -> Self {
        let (policy, quotas) = (ClientPolicy::default(), ClusterSettings::default().shard_quotas());
        Self {
            message_size: Size(policy.max_content_bytes as u64),
            ttl_default: policy.default_ttl,
            ttl_max: policy.max_ttl,
            requests_per_second: policy.requests_per_second,
            requests_burst: policy.requests_burst,
            mailbox_messages: policy.max_mailbox_messages,
            mailbox_size: Size(policy.max_mailbox_bytes),
            sender_share: SenderShares::default().sender_percent,
            newcomers_share: SenderShares::default().new_devices_percent,
            unregistered_messages: quotas.max_unregistered_messages,
            unregistered_size: Size(quotas.max_unregistered_bytes),
            sender_messages: policy.max_sender_messages,
            sender_size: Size(policy.max_sender_bytes),
            sender_files_size: Size(policy.max_sender_file_bytes),
            newcomers_room: RuntimeSettings::default().new_device_capacity_percent,
            dedup_window: policy.dedup_window,
            files: policy.files_enabled,
            live_frames: policy.ephemeral_frames_enabled,
            registrations_per_hour: policy.registrations_per_hour,
            registrations_burst: policy.registrations_burst,
            connections_by_address: policy.max_connections_per_address,
            shared_networks: Vec::new(),
            banned_networks: Vec::new(),
        }
    }
}

impl Config {
    /// The settings that a cluster forms with.
    pub(crate) fn initial_settings(&self) -> ClusterSettings {
        let millis = |duration: Duration| u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        let limits = &self.limits;
        let mut settings =
            ClusterSettings { default_ttl_ms: millis(limits.ttl_default), ..<_>::default() };
        settings.client_limits = ClientLimits {
            max_message_bytes: limits.message_size.bytes(),
            max_ttl_ms: millis(limits.ttl_max),
            requests_per_second: limits.requests_per_second,
            requests_burst: limits.requests_burst,
        };
        settings.shard_config.max_mailbox_messages = limits.mailbox_messages;
        settings.shard_config.max_mailbox_bytes = limits.mailbox_size.bytes();
        settings.shard_config.shares = SenderShares {
            sender_percent: limits.sender_share,
            new_devices_percent: limits.newcomers_share,
        };
        settings.shard_config.dedup_window_ms = millis(limits.dedup_window);
        settings.runtime = RuntimeSettings {
            registration: Some(self.client.registration),
            timestamp_skew_ms: Some(millis(self.client.timestamp_skew)),
            acknowledgement: Some(self.client.acknowledgement),
            stun_urls: Some(self.calls.stun_urls.clone()),
            turn_urls: Some(self.calls.turn_urls.clone()),
            files: limits.files,
            live_frames: limits.live_frames,
            push: self.push.enabled,
            registrations_per_hour: limits.registrations_per_hour,
            registrations_burst: limits.registrations_burst,
            connections_by_address: limits.connections_by_address,
            shared_networks: limits.shared_networks.clone(),
            banned_networks: limits.banned_networks.clone(),
            new_device_capacity_percent: limits.newcomers_room,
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

/// How this node ends.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct ShutdownSection {
    /// How long a clean shutdown may take: closing client connections, handing leadership away,
    /// the last checkpoint.
    #[serde(with = "humantime_serde")]
    pub(crate) deadline: Duration,
    /// How long the node goes on as before, once it is asked to end: balancers that look at something else than `/readyz`
    /// send it clients for a while.
    #[serde(with = "humantime_serde")]
    pub(crate) notice: Duration,
}

impl Default for ShutdownSection {
    fn default() -> Self {
        // Two thirds of the 30 s that Kubernetes grants before it kills.
        Self { deadline: Duration::from_secs(20), notice: Duration::ZERO }
    }
}

#[cfg(test)]
mod tests {
    //! Configuration: what is read, what is refused and with which words, what is documented.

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
        // What a person sees: the whole chain, with the directory's name taken out.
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
        assert!(config.node.data_dir.is_absolute(), "paths are relative to the file");
        assert_eq!((config.cluster.shards, config.cluster.replicas), (16, 3));
        assert_eq!(config.cluster.replace_after, Duration::from_secs(600));
        assert_eq!(config.client.listen.to_string(), "0.0.0.0:8443");
        assert_eq!(config.client.registration, RegistrationPolicy::Open);
        assert_eq!(config.shutdown.deadline, Duration::from_secs(20));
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
            error.contains("`admin.token-file` names none, which is not a readable"),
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
                ("HELIOGRAPH_SHUTDOWN__DEADLINE", "5s"),
                ("HELIOGRAPH_LOG__LEVEL", "info,heliograph_cluster=debug"),
                ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "16MiB"),
                ("HELIOGRAPH_CLUSTER__ID", "00000000000000000000000000000012"),
                // Kubernetes sets these for a service named heliograph.
                ("HELIOGRAPH_SERVICE_HOST", "10.0.0.1"),
                ("HELIOGRAPH_PORT_8443_TCP", "tcp://10.0.0.1:8443"),
                ("UNRELATED__ID", "9"),
            ],
        )
        .unwrap();
        assert_eq!(config.node.id, 3);
        assert_eq!(config.client.listen.port(), 9000);
        assert_eq!(config.node.data_dir, Path::new("/elsewhere"));
        assert_eq!(config.shutdown.deadline, Duration::from_secs(5));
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
        assert!(
            error.contains("there is no key `client.listn`; in `client` there are: listen, tls")
        );
    }

    #[test]
    fn parse_errors_name_key_and_fix() {
        let cases = [
            (
                minimal_config() + "tsl = \"off\"\n",
                "there is no key `client.tsl`; in `client` there are: lis",
            ),
            (
                minimal_config() + "[clinet]\n",
                "there is no section `clinet`; there are: node, cluster, peer",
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

    #[test]
    fn missing_file_error_names_path() {
        let error = load(Path::new("/nowhere/h.toml"), []).unwrap_err();
        assert_eq!(error.to_string(), "cannot read the configuration file /nowhere/h.toml");
    }

    #[test]
    fn invalid_values_are_rejected_with_fix() {
        let cases = [
            (
                minimal_config().replace("0a0b0c0d0e0f", ""),
                "`cluster.id` must be 32 hexadecimal digits",
            ),
            (
                minimal_config().replace("id = 2\n", "id = 4\n"),
                "`node.id` is 4, which `cluster.members` do",
            ),
            (
                minimal_config().replace("id = 2\n", "id = 4\njoin-token-file = \"t\"\n"),
                "`node.join-token-file` names t, which is not a readable file",
            ),
            (minimal_config().replace("id = 2\n", "id = 0\n"), "`node.id` must be from 1 to 65535"),
            (minimal_config().replace("id = 3,", "id = 1,"), "names node 1 twice"),
            (
                minimal_config().replace("[fd00::3]", "a.example"),
                "names the address a.example:7400 twice",
            ),
            (
                minimal_config().replace("a.example:7400", "a.example"),
                "\"a.example\" is not an address",
            ),
            (
                minimal_config().replace("[fd00::3]:", "fd00::3:"),
                "\"fd00::3:7400\" is not an address",
            ),
            (
                minimal_config().replace(NODE, &format!("shards = 0\n{NODE}")),
                "`cluster.shards` must be from",
            ),
            (
                minimal_config().replace(NODE, &format!("replicas = 2\n{NODE}")),
                "`cluster.replicas` must be 1",
            ),
            (
                minimal_config().replace("id = 2\n", "id = 2\nworker-threads = 0\n"),
                "`node.worker-threads` must be from 1 to 1024",
            ),
            (
                minimal_config().replace(NODE, &format!("replace-after = \"5s\"\n{NODE}")),
                "`cluster.replace-after` must be at least \"10s\"",
            ),
            (
                minimal_config().replace(NODE, &format!("replicas = 5\n{NODE}")),
                "`cluster.replicas` is 5, but `cluster.members` names 3 nodes",
            ),
            (
                minimal_config().replace("certificate-file = \"s.crt\"\n", ""),
                "`client.certificate-file` is missing; the client port speaks TLS",
            ),
            (
                minimal_config().replace("private-key-file = \"s.key\"\n", ""),
                "`client.private-key-file` is",
            ),
            (
                minimal_config().replace("ca.crt", "none.crt"),
                "`peer.ca-file` names none.crt, which is not",
            ),
            (
                minimal_config() + "[storage]\nlog-segment-size = \"1KiB\"\n",
                "must be from 1MiB to 1GiB",
            ),
            (
                minimal_config() + "[storage]\nstate-cache-size = \"1B\"\n",
                "`storage.state-cache-size` must",
            ),
            (
                minimal_config() + "[shutdown]\ndeadline = \"0s\"\n",
                "`shutdown.deadline` must be from \"1s\"",
            ),
            (
                minimal_config() + "[limits]\nmessage-size = \"1025KiB\"\n",
                "`limits.message-size` must be from",
            ),
            (
                minimal_config() + "[limits]\nttl-default = \"91days\"\n",
                "must be from 1s to `ttl-max`",
            ),
            (
                minimal_config() + "connections-max = 0\n",
                "`client.connections-max` must be at least 1",
            ),
            (
                minimal_config() + "[calls]\nstun-urls = [\"t:1\"]\n",
                "`calls.stun-urls` must be addresses such",
            ),
            (
                minimal_config() + "timestamp-skew = \"2days\"\n",
                "`client.timestamp-skew` must be from 1s",
            ),
            (
                minimal_config() + "[calls]\nturn-urls = [\"turn:t\"]\n",
                "needs `calls.turn-secret-file`",
            ),
            (minimal_config() + "[mosaic]\nroles = []\n", "`mosaic.roles` must name one of"),
            (minimal_config() + "[mosaic]\ninbox = \"private\"\n", "`mosaic.inbox` must be"),
            (
                minimal_config() + "[mosaic]\nurls = [\"https://a.org\"]\n",
                "`mosaic.urls` must be addresses",
            ),
            (
                minimal_config() + "[acme]\nnames = [\"a.org\"]\n",
                "and `client.certificate-file` as well",
            ),
            (
                minimal_config().replace(CLIENT, "[client]\n[acme]\nnames = [\"10.0.0.1\"]\n"),
                "`acme.names` must be names such as",
            ),
            (
                minimal_config().replace(
                    CLIENT,
                    "[client]\n[acme]\nnames = [\"a.org\"]\ndirectory = \"http://a\"\n",
                ),
                "`acme.directory` must begin with",
            ),
            (minimal_config() + "[log]\nlevel = \"loud=very\"\n", "`log.level` is not a filter"),
            (minimal_config() + "[log]\nlevel = \"warning\"\n", "`log.level` is not a filter"),
            (minimal_config() + "[log]\nlevel = \"\"\n", "`log.level` is not a filter"),
        ];
        for (text, expected) in cases {
            let error = load_error(&text);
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

    /// Every key of `value` with its value; arrays of tables count as one table.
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
            // What the minimal file had to give.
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
        // A duration is the same in many words.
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
