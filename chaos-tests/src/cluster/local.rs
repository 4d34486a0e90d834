//! A cluster on this machine: processes of `heliograph serve`, children of this one.

use std::{
    collections::BTreeMap,
    fs,
    net::SocketAddr,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use hyper::StatusCode;
use rustix::process::Signal;
use tempfile::TempDir;
use tokio::{
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{Instant, sleep},
};

use super::{
    NodeInfo, ProcessHandle, ProcessUsage, heliograph_binary,
    layout::{ClusterLayout, PORT_COUNT},
    options::{ClockMode, ClusterOptions, DiskMode, PeerNetwork},
    ports::PortBlock,
    process::Process,
    run_directory,
};
use crate::{
    faults::{FaultyClock, FaultyDisk, LinkProxies, disk, power_cut},
    wire::{ClientEndpoint, TlsMode},
};

/// How long processes may take to end: their own 10 s and 13 s, and a little.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a killed process may take to be gone; the kernel frees its memory first.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// How often a condition is looked at that tells nobody of itself.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// How long one question to `/readyz` may take.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// Keeps the data of every run when set.
const KEEP_DATA_ENV_VAR: &str = "HELIOGRAPH_CHAOS_KEEP";

/// How many clusters a test process runs at a time. Half of their time they wait, for faults to last and for
/// nodes to come back; more of them would measure each other on two cores.
const MAX_CONCURRENT_CLUSTERS: usize = 2;
static CLUSTER_PERMITS: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new(MAX_CONCURRENT_CLUSTERS)));

/// What nodes with faulty disks are set to: files as small, and checkpoints and snapshots as often,
/// that a short run has them all.
const FAULTY_DISK_SETTINGS: [(&str, &str); 4] = [
    ("HELIOGRAPH_STORAGE__LOG_SEGMENT_SIZE", "1MiB"),
    ("HELIOGRAPH_STORAGE__CHECKPOINT_AGE", "2s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_AGE", "7s"),
    ("HELIOGRAPH_STORAGE__SNAPSHOT_LOG_SIZE", "2MiB"),
];

/// A cluster whose processes are gone when it is dropped, panics included.
#[derive(Debug)]
pub struct LocalCluster {
    options: ClusterOptions,
    pub(super) layout: ClusterLayout,
    security: TlsMode,
    nodes: Vec<NodeInfo>,
    /// Those that have left.
    removed_nodes: BTreeMap<u16, NodeInfo>,
    running: BTreeMap<u16, Process>,
    disks: BTreeMap<u16, FaultyDisk>,
    clocks: BTreeMap<u16, FaultyClock>,
    links: Option<LinkProxies>,
    /// The files with the tokens of nodes that join or begin anew.
    pub(super) join_tokens: BTreeMap<u16, PathBuf>,
    /// What each node is started from.
    binaries: BTreeMap<u16, PathBuf>,
    dir: TempDir,
    keep_logs: bool,
    _ports: PortBlock,
    _permit: OwnedSemaphorePermit,
}

impl LocalCluster {
    /// Starts a cluster on a fresh directory and waits until every node is ready.
    ///
    /// # Errors
    /// When the binary cannot be built, or the cluster is not ready in time.
    pub async fn start(options: ClusterOptions) -> Result<Self> {
        let permit = CLUSTER_PERMITS.clone().acquire_owned().await?;
        let binary = match &options.binary {
            Some(binary) => binary.clone(),
            None => heliograph_binary()?,
        };
        let dir = tempfile::Builder::new().prefix(options.name).tempdir_in(run_directory()?)?;
        let ports = PortBlock::reserve(PORT_COUNT)?;
        let layout = ClusterLayout::create(&dir.path().join("data"), &binary, &ports, &options)?;
        let security = layout.security()?;
        let nodes: Vec<NodeInfo> = layout.members().iter().map(|id| layout.node(*id)).collect();
        let links = match options.peer_network {
            PeerNetwork::Direct => None,
            PeerNetwork::Proxied => {
                // With one for a node that joins later.
                let ids = 1..=layout.spare_node_id();
                let links = ids.map(|id| (id, layout.peer_address(id))).collect();
                let links = LinkProxies::start(links).await?;
                links.set_impairment(options.impairment, 0);
                Some(links)
            }
        };
        let mut cluster = Self {
            options,
            layout,
            security,
            removed_nodes: BTreeMap::new(),
            binaries: nodes.iter().map(|node| (node.id, binary.clone())).collect(),
            nodes,
            running: BTreeMap::new(),
            disks: BTreeMap::new(),
            join_tokens: BTreeMap::new(),
            clocks: BTreeMap::new(),
            links,
            dir,
            keep_logs: false,
            _ports: ports,
            _permit: permit,
        };
        let ids = cluster.ids();
        for id in &ids {
            cluster.set_up_fault_injection(*id)?;
        }
        if let Err(error) = cluster.start_nodes(&ids).await {
            cluster.keep_logs = true;
            return Err(error);
        }
        Ok(cluster)
    }

    /// Puts a node on a disk and a clock that can fail, where that is asked for.
    fn set_up_fault_injection(&mut self, id: u16) -> Result<()> {
        let data_dir = self.node(id)?.data_dir.clone();
        let node_dir = data_dir.parent().context("a node has a directory")?;
        if let DiskMode::Faulty { .. } = self.options.disks {
            self.disks.insert(id, FaultyDisk::new(&data_dir, node_dir)?);
        }
        if self.options.clocks == ClockMode::Faulty {
            self.clocks.insert(id, FaultyClock::new(node_dir)?);
        }
        Ok(())
    }

    /// Makes all that a node needs that is to join; answers where its peers will reach it.
    pub(super) fn provision_node(&mut self, id: u16) -> Result<SocketAddr> {
        let binary = self.initial_binary()?;
        self.layout.provision_node(&binary, id)?;
        self.removed_nodes.remove(&id);
        self.nodes.push(self.layout.node(id));
        self.nodes.sort_by_key(|node| node.id);
        self.binaries.entry(id).or_insert(binary);
        self.set_up_fault_injection(id)?;
        Ok(self.layout.peer_address(id))
    }

    /// Node `id` has left and does not run: its disk is for somebody else.
    pub(super) fn decommission_node(&mut self, id: u16) -> Result<()> {
        self.wipe_disk(id)?;
        let index = self.nodes.iter().position(|node| node.id == id);
        let node = self.nodes.remove(index.with_context(|| format!("no node {id}"))?);
        self.removed_nodes.insert(id, node);
        Ok(())
    }

    /// Those that were there once, and those that are: all that have a log.
    pub fn all_known_nodes(&self) -> Vec<NodeInfo> {
        self.nodes.iter().chain(self.removed_nodes.values()).cloned().collect()
    }

    /// The node that may join: it is none of the founders.
    pub fn spare_node(&self) -> NodeInfo {
        self.layout.node(self.layout.spare_node_id())
    }

    pub(super) async fn start_nodes(&mut self, ids: &[u16]) -> Result<()> {
        self.restart(ids)?;
        for id in ids {
            self.wait_ready(*id).await?;
        }
        Ok(())
    }

    /// The ids of all nodes, running or not.
    pub fn ids(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// The disk of node `id`.
    ///
    /// # Errors
    /// When it is one that cannot be made to fail.
    pub fn disk(&self, id: u16) -> Result<&FaultyDisk> {
        self.disks.get(&id).with_context(|| match disk::preload_library() {
            Err(error) => format!("{error:#}"),
            Ok(_) => format!("node {id} has no disk that can fail"),
        })
    }

    /// The wall clock of node `id`.
    ///
    /// # Errors
    /// When it is that of the machine.
    pub fn clock(&self, id: u16) -> Result<&FaultyClock> {
        self.clocks.get(&id).with_context(|| format!("node {id} has no clock that can be wrong"))
    }

    /// What is between the nodes.
    ///
    /// # Errors
    /// When they talk straight to each other.
    pub fn links(&self) -> Result<&LinkProxies> {
        self.links.as_ref().context("the nodes talk straight to each other")
    }

    /// Everything on the disk of node `id`, which does not run, is gone.
    ///
    /// # Errors
    /// When it cannot be removed.
    pub fn wipe_disk(&mut self, id: u16) -> Result<()> {
        power_cut::clear_dir(&self.node(id)?.data_dir)?;
        self.disks.get(&id).map_or(Ok(()), |disk| power_cut::clear_dir(&disk.shadow_dir))
    }

    /// A hold on the process of node `id`.
    ///
    /// # Errors
    /// When it does not run.
    pub fn process_handle(&self, id: u16) -> Result<ProcessHandle> {
        self.running.get(&id).with_context(|| format!("node {id} does not run"))?.handle()
    }

    /// The binary that the nodes were started with first.
    ///
    /// # Errors
    /// When it cannot be built.
    pub fn initial_binary(&self) -> Result<PathBuf> {
        self.options.binary.clone().map_or_else(heliograph_binary, Ok)
    }

    /// From its next start on, node `id` is this binary.
    pub fn set_binary(&mut self, id: u16, binary: &Path) {
        self.binaries.insert(id, binary.to_owned());
    }

    /// All nodes, running or not, in the order of their ids.
    pub fn nodes(&self) -> &[NodeInfo] {
        &self.nodes
    }

    /// Where the nodes serve clients.
    pub fn client_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.http).collect()
    }

    /// The client ports of the nodes.
    pub fn endpoints(&self) -> Vec<ClientEndpoint> {
        self.nodes.iter().map(|node| self.endpoint(node)).collect()
    }

    /// The client port of a node.
    pub(super) fn endpoint(&self, node: &NodeInfo) -> ClientEndpoint {
        ClientEndpoint { addr: node.http, tls: self.security.clone() }
    }

    /// What is known of node `id`.
    ///
    /// # Errors
    /// When there is no such node.
    pub fn node(&self, id: u16) -> Result<&NodeInfo> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| format!("no node {id}"))
    }

    /// What node `id` uses now.
    ///
    /// # Errors
    /// When it does not run.
    pub fn usage(&self, id: u16) -> Result<ProcessUsage> {
        self.running.get(&id).context("the node does not run")?.usage()
    }

    /// `kill -9` of these nodes at once; answers when they are gone.
    ///
    /// # Errors
    /// When one does not run, or does not go.
    pub async fn kill(&mut self, ids: &[u16]) -> Result<()> {
        let mut killed = Vec::new();
        for id in ids {
            let process = self.running.remove(id);
            killed.push(process.with_context(|| format!("node {id} does not run"))?);
        }
        for process in &killed {
            process.signal(Signal::KILL)?;
        }
        for process in &mut killed {
            process.wait_for_exit(KILL_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Stops these nodes cleanly at the same time.
    ///
    /// # Errors
    /// When one does not run, or does not stop in time.
    pub async fn terminate(&mut self, ids: &[u16]) -> Result<()> {
        let mut stopping = Vec::new();
        for id in ids {
            let process = self.running.remove(id);
            stopping.push(process.with_context(|| format!("node {id} does not run"))?);
        }
        for process in &stopping {
            process.signal(Signal::TERM)?;
        }
        for process in &mut stopping {
            process.wait_for_exit(STOP_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Whether node `id` runs, in the process it was last started in.
    pub fn is_running(&mut self, id: u16) -> bool {
        self.running.get_mut(&id).is_some_and(|process| !process.has_exited())
    }

    /// SIGTERM to node `id`; answers when it is gone.
    ///
    /// # Errors
    /// When it does not run, does not end in time, or does not end with 0.
    pub async fn stop_node(&mut self, id: u16) -> Result<()> {
        let process = self.running.remove(&id);
        let mut process = process.with_context(|| format!("node {id} does not run"))?;
        process.signal(Signal::TERM)?;
        process.wait_for_exit(STOP_TIMEOUT).await?;
        let code = process.exit_code();
        ensure!(code == Some(0), "node {id} ended with {code:?} instead of 0");
        Ok(())
    }

    /// The binary of node `id`, with what it is to find in its environment.
    pub(super) fn command(&self, id: u16) -> Result<Command> {
        let mut command = Command::new(self.binaries.get(&id).context("a node has a binary")?);
        let mut preload = Vec::new();
        if let (Some(disk), DiskMode::Faulty { seed }) = (self.disks.get(&id), self.options.disks) {
            preload.push(disk::preload_library()?);
            command.envs(disk.environment(seed ^ u64::from(id))).envs(FAULTY_DISK_SETTINGS);
        }
        if let Some(clock) = self.clocks.get(&id) {
            preload.push(clock.library.clone());
            command.envs(clock.environment());
        }
        if !preload.is_empty() {
            command.env("LD_PRELOAD", std::env::join_paths(preload)?);
        }
        if let Some(token) = self.join_tokens.get(&id) {
            command.env("HELIOGRAPH_NODE__JOIN_TOKEN_FILE", token);
        }
        command.envs(self.options.settings.iter().map(|(name, value)| (name, value)));
        Ok(command)
    }

    /// Starts nodes that do not run on their directories; does not wait until they are ready.
    ///
    /// # Errors
    /// When one runs, or cannot be started.
    pub fn restart(&mut self, ids: &[u16]) -> Result<()> {
        for &id in ids {
            ensure!(!self.running.contains_key(&id), "node {id} runs");
            let node = self.node(id)?;
            let log = fs::File::options().create(true).append(true).open(&node.log)?;
            let mut command = self.command(id)?;
            command.args(["serve", "--until-stdin-ends", "--config"]).arg(&node.config);
            command.stdout(log.try_clone()?).stderr(log);
            let process = Process::spawn(&mut command)?;
            let pid = process.pid();
            self.running.insert(id, process);
            if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
                node.pid = pid;
            }
        }
        Ok(())
    }

    /// Starts a node that has ended, however that came.
    ///
    /// # Errors
    /// When it cannot be started.
    pub fn restart_exited(&mut self, id: u16) -> Result<()> {
        self.running.remove(&id);
        self.restart(&[id])
    }

    /// Waits until node `id` says that it is ready.
    ///
    /// # Errors
    /// When it ends or is not ready in time.
    pub async fn wait_ready(&mut self, id: u16) -> Result<()> {
        let deadline = Instant::now() + self.options.ready_timeout;
        let mut client = self.endpoint(self.node(id)?).rest_client(None);
        loop {
            let process = self.running.get_mut(&id).context("the node does not run")?;
            ensure!(!process.has_exited(), "node {id} ended before it was ready");
            let last_result = client.get("/readyz", REQUEST_TIMEOUT).await;
            if matches!(&last_result, Ok(response) if response.status == StatusCode::OK) {
                return Ok(());
            }
            ensure!(Instant::now() < deadline, "node {id} was not ready in time: {last_result:?}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Stops everything cleanly and starts it again on the same directory.
    ///
    /// # Errors
    /// When a process does not stop, or the cluster does not come up.
    pub async fn restart_all(&mut self) -> Result<()> {
        self.stop().await?;
        let ids = self.ids();
        self.start_nodes(&ids).await
    }

    /// Stops everything cleanly.
    ///
    /// # Errors
    /// When a process does not stop in time.
    pub async fn stop(&mut self) -> Result<()> {
        let running: Vec<u16> = self.running.keys().copied().collect();
        self.terminate(&running).await
    }

    /// Sends a signal to a running node.
    ///
    /// # Errors
    /// When it does not run.
    pub fn signal(&self, id: u16, signal: Signal) -> Result<()> {
        self.running.get(&id).with_context(|| format!("node {id} does not run"))?.signal(signal)
    }

    /// Keeps the logs when the cluster is dropped, as after a panic.
    pub fn keep_logs(&mut self) {
        self.keep_logs = true;
    }

    /// Whether everything of this run is kept, whatever comes out.
    pub fn should_keep_data(&self) -> bool {
        std::env::var_os(KEEP_DATA_ENV_VAR).is_some()
    }

    /// Where kept logs go; further evidence may be put there.
    ///
    /// # Errors
    /// When the directory cannot be made.
    pub fn artifacts_dir(&self) -> Result<PathBuf> {
        let name = format!("{}-{}", self.options.name, std::process::id());
        let dir = run_directory()?.join("evidence").join(name);
        fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// Where everything of this cluster lies.
    pub(super) fn data_dir(&self) -> PathBuf {
        self.dir.path().join("data")
    }

    fn copy_logs(&self) -> Result<PathBuf> {
        let artifacts_dir = self.artifacts_dir()?;
        let copy = |from: &Path, to: String| fs::copy(from, artifacts_dir.join(to)).map(drop);
        for entry in fs::read_dir(self.data_dir())? {
            let log = entry?.path().join("log");
            if log.is_file() {
                let node = log.parent().and_then(Path::file_name).unwrap_or_default();
                copy(&log, format!("{}.log", node.to_string_lossy()))?;
            }
        }
        Ok(artifacts_dir)
    }
}

impl Drop for LocalCluster {
    fn drop(&mut self) {
        self.running.clear();
        if self.keep_logs || std::thread::panicking() {
            match self.copy_logs() {
                Ok(artifacts_dir) => {
                    eprintln!("the nodes' logs are kept in {}", artifacts_dir.display())
                }
                Err(error) => eprintln!("the nodes' logs could not be kept: {error:#}"),
            }
        }
        if self.should_keep_data() {
            self.dir.disable_cleanup(true);
            eprintln!("the cluster's directory is kept: {}", self.dir.path().display());
        }
    }
}
