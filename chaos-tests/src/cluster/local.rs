//! A cluster of `heliograph serve` child processes on the local machine.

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
    sync::{OwnedSemaphorePermit, Semaphore, watch},
    time::{Instant, sleep},
};

use super::{
    ManifestNode, ProcessHandle, ProcessUsage, heliograph_binary,
    layout::{ClusterLayout, PORT_COUNT},
    options::{ClockMode, ClusterOptions, DiskMode, PeerNetwork},
    ports::PortBlock,
    process::Process,
    run_directory,
};
use crate::{
    faults::{FaultyClock, FaultyDisk, LinkProxies, SmallDisk, disk, power_cut},
    wire::{ClientEndpoint, TlsMode},
};

/// Maximum time to wait for a graceful shutdown. Covers the node's own deadlines of 10 s and 13 s,
/// plus a margin.
const STOP_TIMEOUT: Duration = Duration::from_secs(20);
/// Maximum time to wait for a killed process to exit. The kernel must free its memory first.
const KILL_TIMEOUT: Duration = Duration::from_secs(20);
/// The interval between readiness checks.
const POLL_INTERVAL: Duration = Duration::from_millis(25);
/// The timeout of one `/readyz` request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(2);
/// The environment variable that, if set, keeps the data directory of every run.
const KEEP_DATA_ENV_VAR: &str = "HELIOGRAPH_CHAOS_KEEP";

/// The maximum number of clusters that run at the same time in one test process. Two fit on a
/// 2-core machine, because a cluster spends half its time waiting for faults and restarts. More
/// clusters would slow each other down.
const MAX_CONCURRENT_CLUSTERS: usize = 2;
static CLUSTER_PERMITS: LazyLock<Arc<Semaphore>> =
    LazyLock::new(|| Arc::new(Semaphore::new(MAX_CONCURRENT_CLUSTERS)));

/// Settings for nodes in tests with disk faults. The settings make log segments small, and make
/// checkpoints and snapshots frequent, so that even a short test creates all three.
const FAULTY_DISK_SETTINGS: [(&str, &str); 4] = [
    ("HELIOGRAPH_TEST_HOOKS__LOG_SEGMENT_SIZE", "1MiB"),
    ("HELIOGRAPH_TEST_HOOKS__CHECKPOINT_AGE", "2s"),
    ("HELIOGRAPH_TEST_HOOKS__SNAPSHOT_AGE", "7s"),
    ("HELIOGRAPH_TEST_HOOKS__SNAPSHOT_LOG_SIZE", "2MiB"),
];

/// A local cluster whose processes are killed when it is dropped, even during a panic.
#[derive(Debug)]
pub struct LocalCluster {
    options: ClusterOptions,
    pub(super) layout: ClusterLayout,
    security: TlsMode,
    nodes: Vec<ManifestNode>,
    /// Nodes that have left the cluster.
    removed_nodes: BTreeMap<u16, ManifestNode>,
    running: BTreeMap<u16, Process>,
    /// The id of each node's latest process.
    pids: watch::Sender<BTreeMap<u16, u32>>,
    disks: BTreeMap<u16, FaultyDisk>,
    small_disks: BTreeMap<u16, SmallDisk>,
    clocks: BTreeMap<u16, FaultyClock>,
    links: Option<LinkProxies>,
    /// The join token files of nodes that are joining or being replaced.
    pub(super) join_tokens: BTreeMap<u16, PathBuf>,
    /// The binary that each node runs.
    binaries: BTreeMap<u16, PathBuf>,
    dir: TempDir,
    keep_logs: bool,
    _ports: PortBlock,
    _permit: OwnedSemaphorePermit,
}

impl LocalCluster {
    /// Starts a cluster in a new directory and waits until every node is ready.
    ///
    /// # Errors
    /// Returns an error if the binary cannot be built or the cluster is not ready in time.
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
        let nodes: Vec<ManifestNode> = layout.members().iter().map(|id| layout.node(*id)).collect();
        let links = match options.peer_network {
            PeerNetwork::Direct => {
                ensure!(options.distances.0.is_empty(), "distances need proxied links");
                None
            }
            PeerNetwork::Proxied => {
                // Also start a network proxy for the spare node, which may join the cluster later.
                let ids = 1..=layout.spare_node_id();
                let links = ids.flat_map(|id| layout.peer_addresses(id).map(|it| (id, it)));
                let links: Vec<_> = links.collect();
                let distance = |a, b| options.distances.between(&layout.zone(a), &layout.zone(b));
                Some(LinkProxies::start(&links, distance)?)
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
            pids: watch::Sender::default(),
            disks: BTreeMap::new(),
            small_disks: BTreeMap::new(),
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
            cluster.allow_new_cluster(*id)?;
        }
        if let Err(error) = cluster.start_nodes(&ids).await {
            cluster.keep_logs = true;
            return Err(error);
        }
        Ok(cluster)
    }

    /// Sets up a node's faulty disk and faulty clock, if the options enable them.
    fn set_up_fault_injection(&mut self, id: u16) -> Result<()> {
        let data_dir = self.node(id)?.data_dir.clone();
        let node_dir = data_dir.parent().context("the data directory has no parent directory")?;
        if let DiskMode::Faulty { .. } = self.options.disks {
            self.disks.insert(id, FaultyDisk::new(&data_dir, node_dir)?);
        }
        if let DiskMode::Small(size) = self.options.disks {
            self.small_disks.insert(id, SmallDisk::mount(&data_dir, size)?);
        }
        if self.options.clocks == ClockMode::Faulty {
            self.clocks.insert(id, FaultyClock::new(node_dir)?);
        }
        Ok(())
    }

    /// Prepares the files of a node that is about to join, and returns its peer address.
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

    /// Wipes the disk of a stopped node that has left the cluster, and removes it from the node
    /// list.
    pub(crate) fn decommission_node(&mut self, id: u16) -> Result<()> {
        self.wipe_disk(id)?;
        let index = self.nodes.iter().position(|node| node.id == id);
        let node = self.nodes.remove(index.with_context(|| format!("unknown node {id}"))?);
        self.removed_nodes.insert(id, node);
        Ok(())
    }

    /// Returns all current and former nodes, which are all the nodes that have a log file.
    pub fn all_known_nodes(&self) -> Vec<ManifestNode> {
        self.nodes.iter().chain(self.removed_nodes.values()).cloned().collect()
    }

    /// Returns the spare node, which is not an initial member and can join later.
    pub fn spare_node(&self) -> ManifestNode {
        self.layout.node(self.layout.spare_node_id())
    }

    pub(crate) async fn start_nodes(&mut self, ids: &[u16]) -> Result<()> {
        self.restart(ids)?;
        for id in ids {
            self.wait_ready(*id).await?;
        }
        Ok(())
    }

    /// Returns the ids of all current nodes, whether running or not.
    pub fn ids(&self) -> Vec<u16> {
        self.nodes.iter().map(|node| node.id).collect()
    }

    /// Returns the faulty disk of node `id`.
    ///
    /// # Errors
    /// Returns an error if disk fault injection is not enabled for the node.
    pub fn disk(&self, id: u16) -> Result<&FaultyDisk> {
        self.disks.get(&id).with_context(|| match disk::preload_library() {
            Err(error) => format!("{error:#}"),
            Ok(_) => format!("disk fault injection is not enabled for node {id}"),
        })
    }

    /// Returns the small file system of node `id`.
    ///
    /// # Errors
    /// Returns an error if the cluster does not use [`DiskMode::Small`].
    pub fn small_disk(&self, id: u16) -> Result<&SmallDisk> {
        self.small_disks.get(&id).with_context(|| format!("node {id} has no small disk"))
    }

    /// Returns the faulty wall clock of node `id`.
    ///
    /// # Errors
    /// Returns an error if clock fault injection is not enabled for the node.
    pub fn clock(&self, id: u16) -> Result<&FaultyClock> {
        self.clocks
            .get(&id)
            .with_context(|| format!("clock fault injection is not enabled for node {id}"))
    }

    /// Returns the proxies on the links between nodes.
    ///
    /// # Errors
    /// Returns an error if the nodes connect to each other directly.
    pub fn links(&self) -> Result<&LinkProxies> {
        self.links.as_ref().context("links between nodes are not proxied")
    }

    /// Prepares the empty disk of node `id` for a new cluster.
    ///
    /// # Errors
    /// Returns an error if the node is unknown or its disk cannot be written.
    pub fn allow_new_cluster(&self, id: u16) -> Result<()> {
        let small_disk = self.small_disks.get(&id).map(SmallDisk::path);
        let dir = small_disk.as_ref().unwrap_or(&self.node(id)?.data_dir);
        fs::create_dir_all(dir)?;
        Ok(fs::write(dir.join("new-cluster"), "")?)
    }

    /// Deletes all data of node `id`, which must not be running.
    ///
    /// # Errors
    /// Returns an error if the node is unknown or its files cannot be deleted.
    pub fn wipe_disk(&mut self, id: u16) -> Result<()> {
        let small_disk = self.small_disks.get(&id).map(SmallDisk::path);
        power_cut::clear_dir(small_disk.as_ref().unwrap_or(&self.node(id)?.data_dir))?;
        self.disks.get(&id).map_or(Ok(()), |disk| power_cut::clear_dir(&disk.shadow_dir))
    }

    /// Returns a handle for sending signals to the process of node `id`.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn process_handle(&self, id: u16) -> Result<ProcessHandle> {
        self.running.get(&id).with_context(|| format!("node {id} is not running"))?.handle()
    }

    /// Returns the binary that the cluster was first started with.
    ///
    /// # Errors
    /// Returns an error if the binary cannot be found or built.
    pub fn initial_binary(&self) -> Result<PathBuf> {
        self.options.binary.clone().map_or_else(heliograph_binary, Ok)
    }

    /// Sets an environment variable for all nodes, from their next start.
    pub fn add_setting(&mut self, name: &str, value: &str) {
        self.options.settings.push((name.to_owned(), value.to_owned()));
    }

    /// Sets the binary that node `id` runs from its next start.
    pub fn set_binary(&mut self, id: u16, binary: &Path) {
        self.binaries.insert(id, binary.to_owned());
    }

    /// Returns all current nodes in order of id, whether running or not.
    pub fn nodes(&self) -> &[ManifestNode] {
        &self.nodes
    }

    /// Returns the client address of each node.
    pub fn client_addresses(&self) -> Vec<SocketAddr> {
        self.nodes.iter().map(|node| node.http).collect()
    }

    /// Returns the token for the admin API.
    pub fn admin_token(&self) -> &'static str {
        ClusterLayout::admin_token()
    }

    /// Returns the client endpoint of each node, including its TLS settings.
    pub fn endpoints(&self) -> Vec<ClientEndpoint> {
        self.nodes.iter().map(|node| self.endpoint(node)).collect()
    }

    /// Returns the client endpoint of a node, including its TLS settings.
    pub(super) fn endpoint(&self, node: &ManifestNode) -> ClientEndpoint {
        ClientEndpoint { addr: node.http, tls: self.security.clone(), source: None }
    }

    /// Returns the addresses and file locations of node `id`.
    ///
    /// # Errors
    /// Returns an error if the node is unknown.
    pub fn node(&self, id: u16) -> Result<&ManifestNode> {
        self.nodes.iter().find(|node| node.id == id).with_context(|| format!("unknown node {id}"))
    }

    /// Returns the current resource usage of node `id`.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn usage(&self, id: u16) -> Result<ProcessUsage> {
        self.running.get(&id).context("the node is not running")?.usage()
    }

    /// Returns the id of each node's latest process, in a form that follows restarts.
    pub(crate) fn watch_pids(&self) -> watch::Receiver<BTreeMap<u16, u32>> {
        self.pids.subscribe()
    }

    /// Sends SIGKILL to the given nodes at the same time and waits until they have exited.
    ///
    /// # Errors
    /// Returns an error if a node is not running or does not exit in time.
    pub async fn kill(&mut self, ids: &[u16]) -> Result<()> {
        let mut killed = Vec::new();
        for id in ids {
            let process = self.running.remove(id);
            killed.push(process.with_context(|| format!("node {id} is not running"))?);
        }
        for process in &killed {
            process.signal(Signal::KILL)?;
        }
        for process in &mut killed {
            process.wait_for_exit(KILL_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Sends SIGTERM to the given nodes at the same time and waits until they have exited.
    ///
    /// # Errors
    /// Returns an error if a node is not running or does not exit in time.
    pub async fn terminate(&mut self, ids: &[u16]) -> Result<()> {
        let mut stopping = Vec::new();
        for id in ids {
            let process = self.running.remove(id);
            stopping.push(process.with_context(|| format!("node {id} is not running"))?);
        }
        for process in &stopping {
            process.signal(Signal::TERM)?;
        }
        for process in &mut stopping {
            process.wait_for_exit(STOP_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Returns `true` if the most recently started process of node `id` is still running.
    pub fn is_running(&mut self, id: u16) -> bool {
        self.running.get_mut(&id).is_some_and(|process| !process.has_exited())
    }

    /// Sends SIGTERM to node `id` and waits until it has exited.
    ///
    /// # Errors
    /// Returns an error if the node is not running, does not exit in time or exits with a nonzero
    /// status.
    pub async fn stop_node(&mut self, id: u16) -> Result<()> {
        let process = self.running.remove(&id);
        let mut process = process.with_context(|| format!("node {id} is not running"))?;
        process.signal(Signal::TERM)?;
        process.wait_for_exit(STOP_TIMEOUT).await?;
        let code = process.exit_code().with_context(|| format!("a signal killed node {id}"))?;
        ensure!(code == 0, "node {id} exited with status {code}, expected 0");
        Ok(())
    }

    /// Returns a command that can read the disk of node `id`, which may be in a mount namespace.
    pub(super) fn command_on_disk(&self, id: u16, binary: &Path) -> Command {
        self.small_disks.get(&id).map_or_else(|| Command::new(binary), |disk| disk.command(binary))
    }

    /// Returns a command that runs the binary of node `id` with that node's environment.
    pub(super) fn command(&self, id: u16) -> Result<Command> {
        let binary = self.binaries.get(&id).context("no binary is set for the node")?;
        let mut command = if self.options.separate_sessions {
            let mut command = self.command_on_disk(id, Path::new("setsid"));
            command.arg(binary);
            command
        } else {
            self.command_on_disk(id, binary)
        };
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

    /// Starts stopped nodes on their existing data directories. Does not wait until they are ready.
    ///
    /// # Errors
    /// Returns an error if a node is already running or cannot be started.
    pub fn restart(&mut self, ids: &[u16]) -> Result<()> {
        for &id in ids {
            ensure!(!self.running.contains_key(&id), "node {id} is already running");
            let node = self.node(id)?;
            let log = fs::File::options().create(true).append(true).open(&node.log)?;
            let mut command = self.command(id)?;
            command.args(["serve", "--until-stdin-ends", "--config"]).arg(&node.config);
            command.stdout(log.try_clone()?).stderr(log);
            let process = Process::spawn(&mut command)?;
            let pid = process.pid();
            self.running.insert(id, process);
            self.pids.send_modify(|pids| pids.extend([(id, pid)]));
            if let Some(node) = self.nodes.iter_mut().find(|node| node.id == id) {
                node.pid = pid;
            }
        }
        Ok(())
    }

    /// Restarts a node whose process has exited for any reason.
    ///
    /// # Errors
    /// Returns an error if the node cannot be started.
    pub fn restart_exited(&mut self, id: u16) -> Result<()> {
        self.running.remove(&id);
        self.restart(&[id])
    }

    /// Waits until `/readyz` of node `id` succeeds.
    ///
    /// # Errors
    /// Returns an error if the node exits or is not ready in time.
    pub async fn wait_ready(&mut self, id: u16) -> Result<()> {
        let deadline = Instant::now() + self.options.ready_timeout;
        let mut client = self.endpoint(self.node(id)?).rest_client(None);
        loop {
            let process = self.running.get_mut(&id).context("the node is not running")?;
            ensure!(!process.has_exited(), "node {id} exited before it was ready");
            let problem = match client.get("/readyz", REQUEST_TIMEOUT).await {
                Ok(response) if response.status == StatusCode::OK => return Ok(()),
                Ok(response) => format!("{} {}", response.status, response.body),
                Err(error) => error.to_string(),
            };
            ensure!(Instant::now() < deadline, "node {id} was not ready in time: {problem}");
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Gracefully stops all nodes and restarts them on the same data directories.
    ///
    /// # Errors
    /// Returns an error if a node does not stop or does not become ready again.
    pub async fn restart_all(&mut self) -> Result<()> {
        self.stop().await?;
        let ids = self.ids();
        self.start_nodes(&ids).await
    }

    /// Gracefully stops all nodes.
    ///
    /// # Errors
    /// Returns an error if a node does not stop in time.
    pub async fn stop(&mut self) -> Result<()> {
        let running: Vec<u16> = self.running.keys().copied().collect();
        self.terminate(&running).await
    }

    /// Sends a signal to a running node.
    ///
    /// # Errors
    /// Returns an error if the node is not running.
    pub fn signal(&self, id: u16, signal: Signal) -> Result<()> {
        self.running.get(&id).with_context(|| format!("node {id} is not running"))?.signal(signal)
    }

    /// Makes the cluster save the node logs when it is dropped. By default, the logs are saved only
    /// after a panic.
    pub fn keep_logs(&mut self) {
        self.keep_logs = true;
    }

    /// Returns `true` if `HELIOGRAPH_CHAOS_KEEP` is set, so that the run's data is kept regardless
    /// of the result.
    pub fn should_keep_data(&self) -> bool {
        std::env::var_os(KEEP_DATA_ENV_VAR).is_some()
    }

    /// Returns the directory for saved logs and other artifacts, creating it if needed.
    ///
    /// # Errors
    /// Returns an error if the directory cannot be created.
    pub fn artifacts_dir(&self) -> Result<PathBuf> {
        let name = format!("{}-{}", self.options.name, std::process::id());
        let dir = run_directory()?.join("evidence").join(name);
        fs::create_dir_all(&dir)?;
        Ok(dir)
    }

    /// Returns the directory that contains all files of this cluster.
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
                    eprintln!("node logs saved in {}", artifacts_dir.display())
                }
                Err(error) => eprintln!("cannot save node logs: {error:#}"),
            }
        }
        if self.should_keep_data() {
            self.dir.disable_cleanup(true);
            eprintln!("cluster directory kept at {}", self.dir.path().display());
        }
    }
}
