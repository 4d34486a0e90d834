//! What cluster to start.

use std::{path::PathBuf, time::Duration};

use crate::faults::Impairment;

/// How long a node may take to get ready. An unoptimised build on a busy machine needs much of it; a test that waits so
/// long fails.
pub(crate) const READY_TIMEOUT: Duration = Duration::from_secs(90);

/// What cluster to start.
#[derive(Clone, Debug)]
pub struct ClusterOptions {
    /// A word for the directory of kept logs.
    pub name: &'static str,
    /// How many nodes.
    pub nodes: u16,
    /// In how many zones they stand, by turns; 0 for none.
    pub zones: u16,
    /// What their disks are.
    pub disks: DiskMode,
    /// How they reach each other.
    pub peer_network: PeerNetwork,
    /// What is between them from the start, where they are wired by proxies.
    pub impairment: Impairment,
    /// What their wall clocks are.
    pub clocks: ClockMode,
    /// What they speak with clients.
    pub client_protocol: ClientProtocol,
    /// Whether radios of this machine reach them by MQTT, without a password.
    pub mqtt_enabled: bool,
    /// The binary under test; [`super::heliograph_binary`] when not given.
    pub binary: Option<PathBuf>,
    /// Configuration of all nodes, as variables of the environment.
    pub settings: Vec<(String, String)>,
    /// How long a node may take to get ready.
    pub ready_timeout: Duration,
}

/// What the disks of a cluster are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum DiskMode {
    /// Those of this machine.
    Real,
    /// Those of this machine, behind a library that can cut their power and make them fail.
    Faulty {
        /// Decides what chance decides.
        seed: u64,
    },
}

/// Whether nodes know each other by the addresses of the proxies between them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerNetwork {
    /// They talk straight to each other.
    Direct,
    /// Everything between them goes through proxies.
    Proxied,
}

/// What the wall clocks of a cluster are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClockMode {
    /// That of this machine.
    Real,
    /// That of this machine, behind libfaketime.
    Faulty,
}

/// What nodes speak with clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum ClientProtocol {
    /// HTTP and WS.
    Plain,
    /// HTTPS and WSS, with certificates of the cluster's own authority.
    Tls,
}

impl ClusterOptions {
    /// Three nodes.
    pub fn three_nodes(name: &'static str) -> Self {
        Self {
            name,
            nodes: 3,
            zones: 0,
            disks: DiskMode::Real,
            peer_network: PeerNetwork::Direct,
            impairment: Impairment::default(),
            clocks: ClockMode::Real,
            client_protocol: ClientProtocol::Plain,
            mqtt_enabled: false,
            binary: None,
            settings: Vec::new(),
            ready_timeout: READY_TIMEOUT,
        }
    }

    /// Three nodes whose disks can fail.
    pub fn three_nodes_with_faulty_disks(name: &'static str, seed: u64) -> Self {
        Self { disks: DiskMode::Faulty { seed }, ..Self::three_nodes(name) }
    }
}
