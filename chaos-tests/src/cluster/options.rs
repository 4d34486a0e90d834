//! Options for starting a local cluster.

use std::{path::PathBuf, time::Duration};

use crate::faults::Distances;

/// Maximum time for a node to become ready before the test fails. The limit is high, because a
/// debug build starts slowly on a busy machine.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// The configuration of a local cluster.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// A short name, used for the cluster's directory and its saved logs.
    pub name: &'static str,
    /// The number of nodes.
    pub nodes: u16,
    /// The number of zones (`a`, `b` and so on), to which nodes are assigned round-robin. 0 disables zones.
    pub zones: u16,
    /// Whether disk faults can be injected.
    pub disks: DiskMode,
    /// Whether nodes connect to each other directly or through fault-injecting proxies.
    pub peer_network: PeerNetwork,
    /// The distances between zones, which need proxied links. Clients are not affected.
    pub distances: Distances,
    /// Whether clock faults can be injected.
    pub clocks: ClockMode,
    /// The protocol that nodes use on their client port.
    pub client_protocol: ClientProtocol,
    /// Whether local radios can connect over MQTT without a password.
    pub mqtt_enabled: bool,
    /// Whether the default rate limits and quotas of `heliograph serve` apply. If they do, each
    /// client needs its own source address.
    pub production_limits: bool,
    /// Whether each node runs in its own session. Linux then divides the CPUs among the nodes
    /// instead of their threads (`autogroup` in `sched(7)`), so a flooded node takes less from the
    /// others. The nodes no longer receive the signals of this program's process group.
    pub separate_sessions: bool,
    /// The binary under test. Defaults to [`super::heliograph_binary`].
    pub binary: Option<PathBuf>,
    /// Environment variables that configure every node.
    pub settings: Vec<(String, String)>,
    /// Maximum time for a node to become ready.
    pub ready_timeout: Duration,
}

/// Whether disk faults can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskMode {
    /// Nodes use the real disk directly.
    Real,
    /// Each node has its own file system of this size, in memory.
    Small(crate::faults::DiskSize),
    /// Nodes use the disk through a preloaded library that simulates power cuts and I/O errors.
    Faulty {
        /// The seed for the random decisions of the library that injects disk faults.
        seed: u64,
    },
}

/// Whether nodes connect to each other directly or through fault-injecting proxies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerNetwork {
    /// Nodes connect to each other directly.
    Direct,
    /// All traffic between nodes passes through proxies.
    Proxied,
}

/// Whether clock faults can be injected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockMode {
    /// Nodes use the real wall clock, so clock faults cannot be injected.
    Real,
    /// Nodes read the wall clock through the libfaketime library, so the test can make their clocks
    /// jump.
    Faulty,
}

/// The protocol that nodes use on their client port.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientProtocol {
    /// Unencrypted HTTP and WebSocket.
    Plain,
    /// HTTPS and secure WebSocket, with certificates from the cluster's own certificate authority.
    Tls,
}

impl ClusterOptions {
    /// Returns the default options for a 3-node cluster.
    pub fn three_nodes(name: &'static str) -> Self {
        Self {
            name,
            nodes: 3,
            zones: 0,
            disks: DiskMode::Real,
            peer_network: PeerNetwork::Direct,
            distances: Distances::default(),
            clocks: ClockMode::Real,
            client_protocol: ClientProtocol::Plain,
            mqtt_enabled: false,
            production_limits: false,
            separate_sessions: false,
            binary: None,
            settings: Vec::new(),
            ready_timeout: READY_TIMEOUT,
        }
    }

    /// Returns the options for a 3-node cluster with disk fault injection.
    pub fn three_nodes_with_faulty_disks(name: &'static str, seed: u64) -> Self {
        Self { disks: DiskMode::Faulty { seed }, ..Self::three_nodes(name) }
    }
}
