//! Opens a node's on-disk storage and its connections to other nodes. Each possible failure is
//! given a process exit code.

use std::{
    io::{self, ErrorKind},
    net::SocketAddr,
    panic,
    sync::Arc,
    thread,
    time::Duration,
};

use anyhow::Context as _;
use heliograph_cluster::{self as cluster, Stores};
use heliograph_cluster_api::{Env, JoinToken};
use heliograph_server::{self as server, ListenerConfig};
use heliograph_storage::{
    Error as StorageError, FileBlobStore, Keyring, Owner, RecoveryReport, SegmentLog,
    SegmentLogConfig, SledConfig, SledStore, SnapshotStore, StateOpenOutcome, Volume,
    log_expectations,
};
use heliograph_transport::{
    Capabilities, NodeId,
    identity::Identity,
    quic::{BindError, QuicConfig, QuicLimits, QuicNetwork},
};

use super::{certificates::Certificates, disk_limits::DiskLimits, storage_keys};
use crate::{
    config::{ClientTls, Config, StorageSection, TestHooks},
    data_dir::{DataDir, DataDirError, Intent, Location, NodeKind},
    exit::{ExitError, ExitReason, OrExit as _},
    frontends::AcmeFrontend,
    fs_util, random,
    server_dir::ServerDir,
};

/// Fails if the verdict on the data directory is a refusal. Access errors do not count, because
/// this user may differ from the node's user, and a node waits for a failed disk.
pub(super) fn check_data_dir(config: &Config, intent: Intent) -> Result<(), ExitError> {
    match data_dir_location(config).check(intent) {
        Err(error @ DataDirError::Refused(_)) => {
            Err(ExitError::new(ExitReason::DataDirectory, error))
        }
        _ => Ok(()),
    }
}

/// Opens the data directory for a node that starts.
pub(super) fn open_data_dir(config: &Config) -> Result<Arc<DataDir>, ExitError> {
    DataDir::open(&data_dir_location(config), serving_intent(config))
        .or_exit(ExitReason::DataDirectory)
}

/// Returns the places of the node's files.
pub(crate) fn data_dir_location(config: &Config) -> Location {
    let location = Location::new(&config.node.data_dir, config.storage.key_dir.as_deref());
    let may_need_stamp = ServerDir::of(config).is_some() || !config.cluster.seeds.is_empty();
    if may_need_stamp { location.with_host_stamp() } else { location }
}

/// Returns the node and the cluster to which the data directory must belong.
pub(crate) fn data_dir_owner(config: &Config) -> Owner {
    Owner { node: config.node.id, cluster_id: config.cluster_id() }
}

/// Returns the intent with which the node starts.
pub(super) fn serving_intent(config: &Config) -> Intent {
    let kind = if ServerDir::of(config).is_some() {
        NodeKind::SingleServer
    } else if config.is_dev_node() || !config.cluster.seeds.is_empty() {
        NodeKind::OnCommand
    } else {
        NodeKind::Listed
    };
    Intent::Serve(data_dir_owner(config), kind)
}

/// Opens the log, state, snapshot and blob stores. Blocks, possibly for a long time on a large data
/// directory.
pub(crate) fn open_stores(
    config: &StorageSection,
    hooks: &TestHooks,
    dir: &Arc<DataDir>,
) -> Result<Stores, ExitError> {
    let wrapping = storage_keys::load_wrapping_keys(config.wrapping_key_file.as_deref())?;
    let keys = storage_keys::open_keyring(dir, wrapping)?;
    open_stores_with_keys(hooks, dir, keys).or_exit(ExitReason::DataDirectory)
}

/// Opens the stores like [`open_stores`], but with the given storage keys.
pub(crate) fn open_stores_with_keys(
    hooks: &TestHooks,
    dir: &Arc<DataDir>,
    keys: Keyring,
) -> anyhow::Result<Stores> {
    dir.claim_stores()?;
    let snapshots = SnapshotStore::open_encrypted(&dir.path(Volume::Snapshots), keys.clone())
        .context("cannot open the snapshot files")?;
    let blobs =
        FileBlobStore::open(&dir.path(Volume::Blobs)).context("cannot open the blob store")?;
    let blobs = blobs.owned_by(dir.blob_owner());
    let mut log = SegmentLogConfig::new(dir.path(Volume::Log), u64::from_le_bytes(random::bytes()));
    log.keys = keys.clone();
    log.segment_bytes = DiskLimits::new(hooks, &dir.path(Volume::Log)).segment_bytes;
    let (state, log, report) = open_state_and_log(hooks, dir, log, &keys)?;
    // A corrupt state store has been moved aside with its stamp.
    dir.claim_stores()?;
    tracing::info!(
        segments = report.segments,
        records = report.records,
        outlined = report.indexed_segments,
        bytes = report.bytes_read,
        epoch = report.epoch,
        torn = report.torn_write.is_some(),
        "log opened"
    );
    for corruption in &report.corruptions {
        tracing::error!(
            path = %corruption.path.display(),
            offset = corruption.offset,
            reason = corruption.reason,
            "Raft log is corrupt, replicas that lost log entries will not vote; check this disk"
        );
    }
    let (log, snapshots, blobs) = (Arc::new(log), Arc::new(snapshots), Arc::new(blobs));
    Ok(Stores { log, state, snapshots, blobs, keys })
}

/// Opens the state database and the Raft log in parallel, because opening each can be slow.
///
/// The state database records which entries the Raft log must contain. Nothing is written to the
/// log until that record has been read.
fn open_state_and_log(
    hooks: &TestHooks,
    dir: &DataDir,
    log: SegmentLogConfig,
    keys: &Keyring,
) -> anyhow::Result<(Arc<SledStore>, SegmentLog, RecoveryReport)> {
    let mut state = None;
    let result = thread::scope(|scope| -> anyhow::Result<_> {
        let state_thread = thread::Builder::new().name("state-open".into());
        let state_thread = state_thread.spawn_scoped(scope, || open_state(hooks, dir, keys));
        let state_thread = state_thread.context("cannot start a thread")?;
        let result = SegmentLog::open_with_expectations(log, || {
            let state_result =
                state_thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
            let expectations = match &state_result {
                Ok(state_result) => log_expectations(&**state_result),
                Err(_) => Err(StorageError::Closed),
            };
            state = Some(state_result);
            expectations
        });
        Ok(result)
    })?;
    // Check the result of opening the state database before the result of opening the log. If the
    // database fails to open, the log fails too, and the log's error would hide the cause.
    let state = state.transpose()?;
    let (log, report) = result.context("cannot open the log")?;
    let state =
        state.context("the log was opened without being checked against the state store")?;
    Ok((state, log, report))
}

fn open_state(hooks: &TestHooks, dir: &DataDir, keys: &Keyring) -> anyhow::Result<Arc<SledStore>> {
    let value_file_bytes = DiskLimits::new(hooks, &dir.path(Volume::State)).value_file_bytes;
    let sled = SledConfig { value_file_bytes, ..SledConfig::default() };
    let (state, outcome) = SledStore::open_encrypted(&dir.path(Volume::State), sled, keys)
        .context("cannot open the state store")?;
    if let StateOpenOutcome::Rebuilt { moved_to } = outcome {
        tracing::warn!(
            moved_to = %moved_to.display(),
            "state store is unreadable, rebuilding it from snapshots and log"
        );
    }
    Ok(state)
}

/// Returns the error for a listen address that cannot be bound, with advice for the operator.
pub(super) fn listen_error(config: &Config, address: SocketAddr, error: &io::Error) -> ExitError {
    let found = config.listen_addresses().into_iter().find(|(_, listen)| *listen == address);
    let key = found.map_or("the listen address".to_owned(), |(key, _)| format!("`{key}`"));
    let file = ServerDir::of(config).map(|dir| format!(" in {}", dir.config_file().display()));
    let change = format!("change {key}{}", file.unwrap_or_default());
    // An address that is in use or missing may become available, for example once the network is up
    // after a reboot. Its exit code therefore lets systemd restart the node.
    let (reason, advice) = match error.kind() {
        ErrorKind::AddrInUse => (
            ExitReason::AddressInUse,
            format!(
                "Stop the program that `sudo ss -lnptu 'sport = :{}'` shows, or {change}",
                address.port()
            ),
        ),
        ErrorKind::AddrNotAvailable => {
            (ExitReason::AddressInUse, format!("Add that address to this machine, or {change}"))
        }
        ErrorKind::PermissionDenied => (
            ExitReason::Configuration,
            format!(
                "Ports below 1024 need a privilege: run `sudo setcap cap_net_bind_service=+ep {}` \
                 once, or {change}",
                std::env::current_exe().unwrap_or_else(|_| "heliograph".into()).display()
            ),
        ),
        _ => (ExitReason::Configuration, format!("To use another address, {change}")),
    };
    ExitError::new(reason, anyhow::anyhow!("cannot listen on {address}: {error}. {advice}"))
}

/// Binds the address on which this node accepts connections from other nodes.
pub(super) fn bind_network(
    config: &Config,
    identity: Identity,
) -> Result<Arc<QuicNetwork>, ExitError> {
    let listen = config.peer.listen;
    let quic = QuicConfig {
        node: NodeId(config.node.id),
        cluster_id: config.cluster_id(),
        listen,
        identity,
        limits: QuicLimits::default(),
        capabilities: Capabilities::new(Env::system().random_u64(), cluster::SUPPORTED_FEATURES),
    };
    QuicNetwork::bind(quic).map_err(|error| {
        if let BindError::Socket { source, .. } = &error {
            return listen_error(config, listen, source);
        }
        ExitError::new(ExitReason::Configuration, error)
            .context(format!("`peer.listen`: cannot listen on {listen} (UDP and TCP)"))
    })
}

/// Loads the join token, if its file is configured and exists.
fn load_join_token(config: &Config) -> Result<Option<JoinToken>, ExitError> {
    let Some(path) = &config.node.join_token_file else { return Ok(None) };
    let context = || format!("`node.join-token-file`: {}", path.display());
    let text = fs_util::if_exists(heliograph_text_file::read(path)).with_context(context);
    let text = text.or_exit(ExitReason::Configuration)?;
    // A missing token file is not an error here. If this node needed a join token, the
    // configuration validation would already have failed.
    let Some(text) = text else {
        tracing::info!(path = %path.display(), "join token file not found, starting without a token");
        return Ok(None);
    };
    text.parse::<JoinToken>().map(Some).with_context(context).or_exit(ExitReason::Configuration)
}

/// Builds the configuration for `heliograph_cluster` from the values in the node's configuration
/// file.
pub(crate) fn cluster_config(config: &Config) -> Result<cluster::Config, ExitError> {
    let cluster_id = config.cluster_id();
    let members = config.cluster.members.iter().map(|member| cluster::InitialMember {
        id: NodeId(member.id),
        address: member.address.clone(),
        zone: member.zone.clone(),
    });
    let members = members.collect();
    let mut cluster = cluster::Config::new(NodeId(config.node.id), cluster_id, members);
    cluster.shards = config.cluster.shards;
    cluster.splits_automatically = config.cluster.split.automatic;
    cluster.replicas = config.cluster.replicas;
    cluster.settings = config.initial_settings();
    cluster.shared_hashes = config.shared_hashes();
    // The initial members serve as seeds if the configuration has no others.
    cluster.seeds = match config.cluster.seeds.is_empty() {
        true => cluster.members.iter().map(|member| member.address.clone()).collect(),
        false => config.cluster.seeds.clone(),
    };
    (cluster.address, cluster.zone) = config.own_address_and_zone();
    cluster.replace_lost_disks = config.cluster.replace_lost_disks;
    cluster.join_token = load_join_token(config)?;
    cluster.replace_after = config.cluster.replace_after;
    cluster.client_url.clone_from(&config.client.websocket_url);
    cluster.key_rotation_interval = config.storage.key_rotation_interval;
    let disk = DiskLimits::new(&config.test_hooks, &config.node.data_dir);
    cluster.min_free_disk_bytes = disk.min_free_bytes;
    cluster.log_segment_bytes = disk.segment_bytes;
    cluster.expiring_clock_jump = config.test_hooks.expiring_clock_jump;
    cluster.scrub.interval = config.test_hooks.scrub_interval;
    cluster.scrub.bytes_per_second = config.test_hooks.scrub_rate.bytes();
    super::resource_limits::fit_checkpoints(&mut cluster.checkpoint);
    cluster.checkpoint.max_age = config.test_hooks.checkpoint_age;
    cluster.checkpoint.max_snapshot_age = config.test_hooks.snapshot_age;
    cluster.checkpoint.snapshot_log_bytes = disk.snapshot_log_bytes;
    cluster.checkpoint.max_unflushed_bytes =
        cluster.checkpoint.max_unflushed_bytes.min(disk.max_unflushed_bytes);
    Ok(cluster)
}

/// Builds the configuration like [`cluster_config`], but ignores the initial members if there are
/// seeds. Such a node creates a cluster only after `cluster init`.
pub(super) fn serving_cluster_config(config: &Config) -> Result<cluster::Config, ExitError> {
    let mut cluster = cluster_config(config)?;
    if !config.cluster.seeds.is_empty() {
        cluster.members.clear();
    }
    Ok(cluster)
}

/// Builds the configuration of the client, admin and health listeners.
pub(super) fn server_config(
    config: &Config,
    certificates: &Certificates,
    acme: Option<&AcmeFrontend>,
) -> server::ServerConfig {
    let client = &config.client;
    let mut client_listener =
        ListenerConfig::new(client.listen, certificates.client_security(config, acme));
    client_listener.limits.max_connections = client.max_connections;
    client_listener.limits.keep_alive_timeout = client.keep_alive_timeout;
    if let Some(size) = client.max_memory {
        client_listener.limits.max_memory_bytes =
            usize::try_from(size.bytes()).unwrap_or(usize::MAX);
    }
    client_listener.limits.drain_timeout =
        ShutdownBudget::new(config.shutdown.timeout).request_drain;
    // Without TLS, the port is on loopback, where other hosts reach it only through a local proxy.
    let local_proxy = (client.tls == ClientTls::Off).then(|| server::Subnet::LOOPBACK.to_vec());
    client_listener.trusted_proxies =
        client.trusted_proxies.clone().or(local_proxy).unwrap_or_default();
    client_listener.forwarding_header = client.forwarding_header;
    client_listener.proxy_protocol = config.proxy_protocol_config();
    let admin_listener = config.admin.token_file.as_ref().map(|_| ListenerConfig {
        proxy_protocol: config.proxy_protocol_config(),
        trusted_proxies: config.admin.trusted_proxies.clone(),
        forwarding_header: config.admin.forwarding_header,
        ..ListenerConfig::internal(config.admin.listen, certificates.admin_security(config))
    });
    server::ServerConfig {
        client: client_listener,
        admin: admin_listener,
        health: config.health.listen,
    }
}

/// Time limits for the steps of a graceful shutdown.
///
/// Together the steps take at most 75% of `shutdown.timeout`. The remaining time is for closing
/// connections and for writing the in-memory state to disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ShutdownBudget {
    /// Time allowed for transferring this node's Raft leaderships to other nodes. A transfer takes
    /// milliseconds, unless the new leader's log is behind.
    pub(super) leadership_transfer: Duration,
    /// Time allowed during shutdown for load balancers to notice that the node's readiness check
    /// fails. The node closes its WebSocket connections during the same period.
    pub(super) readiness_propagation: Duration,
    /// The period over which the node gradually closes its WebSocket connections. With the default
    /// shutdown timeout and 50,000 connections, 10,000 clients per second reconnect to other nodes.
    pub(super) connection_drain: Duration,
    /// Time allowed during shutdown for client requests in progress to finish.
    pub(super) request_drain: Duration,
    /// Time allowed for the last step of the shutdown. The node transfers any Raft leaderships that
    /// it gained after the shutdown began, and handles the final acknowledgments.
    pub(super) node_shutdown: Duration,
}

impl ShutdownBudget {
    pub(super) fn new(deadline: Duration) -> Self {
        Self {
            leadership_transfer: deadline / 8,
            readiness_propagation: deadline / 4,
            connection_drain: deadline / 4,
            request_drain: deadline / 4,
            node_shutdown: deadline / 16,
        }
    }
}
