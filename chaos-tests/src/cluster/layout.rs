//! What lies in the directory of a cluster: certificates, the operators' token, a configuration a node.
//!
//! Ports are the same on all nodes.

use std::{
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context as _, Result, ensure};

use super::{
    ClientPort, NodeInfo, Options, Wiring,
    address::{FOUNDERS_MAX, NODES_MAX, address_of, proxy_of},
    ports::PortBlock,
};
use crate::wire::Security;

/// What clients, peers, operators and radios are served at, counted from the block's first port.
const HTTP: u16 = 0;
const PEER: u16 = 1;
const ADMIN: u16 = 2;
const MQTT: u16 = 3;
/// How many ports a cluster takes.
pub(super) const PORTS: u16 = 4;
/// The token of the operators of clusters that live for minutes on loopback.
const TOKEN: &str = "chaos-chaos-chaos-chaos-chaos-chaos";
const TOKEN_FILE: &str = "admin-token";
/// Of `limits`, as TOML: all clients are new, and come from one address.
pub(crate) const LIMITS: [(&str, &str); 5] = [
    ("sender-messages", "0"),
    ("sender-size", "\"0B\""),
    ("newcomers-room", "100"),
    ("registrations-per-hour", "0"),
    ("connections-by-address", "0"),
];

/// The directory of a cluster.
#[derive(Debug)]
pub(super) struct Layout {
    dir: PathBuf,
    first_port: u16,
    wiring: Wiring,
    client: ClientPort,
    radios: bool,
    zones: u16,
    members: Vec<u16>,
    cluster_id: String,
}

impl Layout {
    /// Makes certificates and configurations for nodes 1 to `nodes`.
    pub(super) fn create(
        dir: &Path,
        binary: &Path,
        ports: &PortBlock,
        options: &Options,
    ) -> Result<Self> {
        let Options { nodes, zones, wiring, client, radios, .. } = *options;
        ensure!((1..=FOUNDERS_MAX).contains(&nodes), "a cluster has 1 to {FOUNDERS_MAX} nodes");
        fs::create_dir_all(dir)?;
        let token = dir.join(TOKEN_FILE);
        fs::write(&token, TOKEN)?;
        let private = std::os::unix::fs::PermissionsExt::from_mode(0o600);
        fs::set_permissions(&token, private)?;
        let mut layout = Self {
            dir: dir.to_owned(),
            first_port: ports.first,
            wiring,
            client,
            radios,
            zones,
            members: (1..=nodes).collect(),
            cluster_id: String::new(),
        };
        layout.found(binary)?;
        Ok(layout)
    }

    /// Makes certificates and configurations of a cluster of its own, in place of those that are there.
    pub(super) fn found(&mut self, binary: &Path) -> Result<()> {
        let tls = self.tls();
        if tls.exists() {
            fs::remove_dir_all(&tls)?;
        }
        let mut command = Command::new(binary);
        command.arg("init-tls").arg("--dir").arg(&tls);
        for id in &self.members {
            command.arg("--node").arg(spec(*id));
        }
        carry_out(&mut command)?;
        let roster: toml::Table = fs::read_to_string(tls.join("cluster.toml"))?.parse()?;
        self.cluster_id = find_id(&roster).context("the roster has no cluster id")?;
        self.members.iter().try_for_each(|id| self.configure(*id))
    }

    /// Signs and configures one node more, where that was not done before.
    pub(super) fn enlist(&self, binary: &Path, id: u16) -> Result<()> {
        ensure!((1..=NODES_MAX).contains(&id), "nodes are numbered up to {NODES_MAX}");
        let tls = self.tls();
        if !tls.join(format!("node-{id}.crt")).exists() {
            let mut command = Command::new(binary);
            command.args(["init-tls", "--dir"]).arg(&tls).arg("--add-node").arg(spec(id));
            carry_out(&mut command)?;
        }
        self.configure(id)
    }

    /// What is known of a node before it runs.
    pub(super) fn node(&self, id: u16) -> NodeInfo {
        let dir = self.node_dir(id);
        NodeInfo {
            id,
            pid: 0,
            http: self.at(id, HTTP),
            mqtt: self.radios.then(|| self.at(id, MQTT)),
            admin: Some(self.at(id, ADMIN)),
            data_dir: dir.join("data"),
            config: dir.join("heliograph.toml"),
            log: dir.join("log"),
        }
    }

    /// What clients must speak, and whom they trust.
    pub(super) fn security(&self) -> Result<Security> {
        match self.client {
            ClientPort::Plain => Ok(Security::Plain),
            ClientPort::Tls => Security::trusting(&fs::read(self.dir.join("tls/client-ca.crt"))?),
        }
    }

    /// The id of a node that joins.
    pub(super) fn newcomer(&self) -> u16 {
        self.members.len() as u16 + 1
    }

    /// The ids of the first members.
    pub(super) fn members(&self) -> &[u16] {
        &self.members
    }

    /// Where a node's peers reach it.
    pub(super) fn peer_address(&self, id: u16) -> SocketAddr {
        let ip = match self.wiring {
            Wiring::Direct => address_of(id),
            Wiring::Proxied => proxy_of(id),
        };
        SocketAddr::new(ip, self.first_port + PEER)
    }

    /// Where a node stands; empty without zones.
    pub(super) fn zone(&self, id: u16) -> String {
        (id - 1).checked_rem(self.zones).map_or_else(String::new, |at| format!("zone-{}", at + 1))
    }

    /// The folder of `init-tls`.
    pub(super) fn tls(&self) -> PathBuf {
        self.dir.join("tls")
    }

    /// What the operators' requests carry.
    pub(super) fn token() -> &'static str {
        TOKEN
    }

    /// Where that lies for commands.
    pub(super) fn token_file(&self) -> PathBuf {
        self.dir.join(TOKEN_FILE)
    }

    fn at(&self, id: u16, port: u16) -> SocketAddr {
        SocketAddr::new(address_of(id), self.first_port + port)
    }

    fn node_dir(&self, id: u16) -> PathBuf {
        self.dir.join(format!("node-{id}"))
    }

    fn configure(&self, id: u16) -> Result<()> {
        let dir = self.node_dir(id);
        fs::create_dir_all(&dir)?;
        let tls = self.tls();
        let members: Vec<String> = self
            .members
            .iter()
            .map(|id| {
                let (address, zone) = (self.peer_address(*id), self.zone(*id));
                format!("{{ id = {id}, address = \"{address}\", zone = {zone:?} }}")
            })
            .collect();
        let replicas = self.members.len().min(3);
        let http = self.at(id, HTTP);
        let client = match self.client {
            ClientPort::Plain => {
                format!("tls = \"off\"\nwebsocket-url = \"ws://{http}/ws\"\n")
            }
            ClientPort::Tls => format!(
                "websocket-url = \"wss://{http}/ws\"\ncertificate-file = {:?}\n\
                 private-key-file = {:?}\n",
                tls.join(format!("node-{id}-https.crt")),
                tls.join(format!("node-{id}-https.key")),
            ),
        };
        let radios = match self.radios {
            true => format!(
                "[mesh]\nlisten = \"{}\"\ntrusted-networks = [\"127.0.0.0/8\"]\n\n",
                self.at(id, MQTT)
            ),
            false => String::new(),
        };
        let text = format!(
            "[node]\nid = {id}\ndata-dir = {data:?}\n\n\
             [cluster]\nid = \"{cluster}\"\nmembers = [{members}]\nshards = 6\n\
             replicas = {replicas}\nreplace-after = \"60s\"\n\n\
             [peer]\nlisten = \"{peer}\"\ncertificate-file = {certificate:?}\n\
             private-key-file = {key:?}\nca-file = {ca:?}\n\n\
             {radios}[client]\nlisten = \"{http}\"\nregistration = \"open\"\n{client}\n\
             [admin]\nlisten = \"{admin}\"\ntoken-file = {token:?}\n\n\
             [limits]\n{limits}shared-networks = [\"127.0.0.0/8\"]\n\n\
             [shutdown]\ndeadline = \"10s\"\n",
            limits = LIMITS.map(|(key, value)| format!("{key} = {value}\n")).concat(),
            data = dir.join("data"),
            cluster = self.cluster_id,
            members = members.join(", "),
            replicas = if replicas == 2 { 1 } else { replicas },
            peer = self.at(id, PEER),
            certificate = tls.join(format!("node-{id}.crt")),
            key = tls.join(format!("node-{id}.key")),
            ca = tls.join("cluster-ca.crt"),
            admin = self.at(id, ADMIN),
            token = self.token_file(),
        );
        Ok(fs::write(dir.join("heliograph.toml"), text)?)
    }
}

/// A node as `init-tls` takes it.
fn spec(id: u16) -> String {
    format!("{id}={},{}", address_of(id), proxy_of(id))
}

/// The cluster's id: 32 hexadecimal digits, wherever the roster has it.
fn find_id(table: &toml::Table) -> Option<String> {
    table.values().find_map(|value| match value {
        toml::Value::String(text) if text.len() == 32 => Some(text.clone()),
        toml::Value::Table(table) => find_id(table),
        _ => None,
    })
}

/// Runs a command, which must end with 0.
pub(crate) fn carry_out(command: &mut Command) -> Result<()> {
    let output = command.output().context("the binary cannot be run")?;
    let errors = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{command:?}: {errors}");
    Ok(())
}
