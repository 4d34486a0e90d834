//! A simulated node, with an in-memory disk, paused time and seeded randomness.
//!
//! The test binaries `sim` and `delivery` and the Mosaic simulation in `chaos-tests` all include
//! this file. It is not part of a library, so `cargo run` does not compile it.
#![allow(dead_code, reason = "each test binary uses only some of the helpers")]

use std::{sync::Arc, time::Duration};

use heliograph_cluster::{Config, Node, Stores};
use heliograph_cluster_api::{Clock, Entropy, Env};
use heliograph_storage::{
    Keyring, MemoryBlobDisk, MemoryBlobStore, MemoryKeyDisk, MemoryLog, MemoryLogDisk,
    MemorySnapshotDisk, MemoryStateDisk, MemoryStore, SnapshotStore,
};
use heliograph_transport::{Network, NodeId, SimFabric};
use parking_lot::Mutex;
use rand::{Rng as _, rngs::SmallRng};
use tokio::{
    runtime::{Builder, Runtime},
    sync::Notify,
    task::JoinHandle,
    time::{Instant, sleep, sleep_until},
};

/// The wall clock time at which every simulation starts, in January 2027.
pub(crate) const START_MS: u64 = 1_800_000_000_000;

/// Returns a single-threaded runtime with paused time, and seeds Raft's randomness on this thread.
pub(crate) fn runtime(seed: u64) -> Runtime {
    heliograph_cluster::simulation::seed_raft(seed);
    let runtime = Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.expect("a runtime without I/O needs no resources")
}

/// Returns the id of the node with this index. Ids start at 1.
pub(crate) fn node_id(index: usize) -> NodeId {
    NodeId(u16::try_from(index + 1).expect("a simulation has few nodes"))
}

/// A wall clock that follows the simulated time.
pub(crate) struct SimClock {
    /// The start of the simulation.
    pub(crate) origin: Instant,
    /// Milliseconds by which this node's wall clock is ahead of the clock that all nodes share.
    pub(crate) skew_ms: u64,
    /// Milliseconds by which all wall clocks have jumped.
    pub(crate) jump_ms: Arc<Mutex<i64>>,
}

impl SimClock {
    /// Returns a clock without skew that never jumps.
    pub(crate) fn exact(origin: Instant) -> Self {
        Self { origin, skew_ms: 0, jump_ms: Arc::default() }
    }
}

impl Clock for SimClock {
    fn wall_ms(&self) -> u64 {
        let elapsed = u64::try_from(self.origin.elapsed().as_millis());
        let elapsed = elapsed.expect("the elapsed milliseconds fit in a u64");
        (START_MS + elapsed + self.skew_ms).saturating_add_signed(*self.jump_ms.lock())
    }
}

struct SimEntropy(Mutex<SmallRng>);

impl Entropy for SimEntropy {
    fn fill(&self, bytes: &mut [u8]) {
        self.0.lock().fill_bytes(bytes);
    }
}

/// Returns an environment that takes all its randomness from `rng`.
pub(crate) fn sim_env(clock: SimClock, rng: SmallRng) -> Env {
    Env { clock: Arc::new(clock), entropy: Arc::new(SimEntropy(Mutex::new(rng))) }
}

/// A node's persistent storage, which survives a crash.
pub(crate) struct Disk {
    pub(crate) log: Arc<MemoryLogDisk>,
    pub(crate) state: MemoryStateDisk,
    pub(crate) snapshots: MemorySnapshotDisk,
    pub(crate) blobs: MemoryBlobDisk,
    pub(crate) keys: MemoryKeyDisk,
}

impl Disk {
    pub(crate) fn empty() -> Self {
        Self {
            log: MemoryLogDisk::new(),
            state: MemoryStateDisk::new(),
            snapshots: MemorySnapshotDisk::new(),
            blobs: MemoryBlobDisk::new(),
            keys: MemoryKeyDisk::new(),
        }
    }

    /// Opens the storage keys. New keys come from `rng`.
    pub(crate) fn open_keys(&self, rng: SmallRng, now_ms: u64) -> Keyring {
        let entropy = SimEntropy(Mutex::new(rng));
        let entropy = Box::new(move |bytes: &mut [u8]| entropy.fill(bytes));
        Keyring::open_memory(&self.keys, entropy, now_ms).expect("the keys should be readable")
    }

    /// Opens only the log of a stopped node. The caller must sync its writes.
    pub(crate) fn open_log(&self) -> MemoryLog {
        MemoryLog::new(Arc::clone(&self.log), Box::new(|| ()))
    }

    /// Opens all stores. The caller must sync the log, or call [`OpenDisk::with_sync_delay`].
    pub(crate) fn open(&self, keys: Keyring) -> OpenDisk {
        let queued = Arc::new(Notify::new());
        let wake = Arc::clone(&queued);
        let log = MemoryLog::new(Arc::clone(&self.log), Box::new(move || wake.notify_one()));
        let (log, state) = (Arc::new(log), Arc::new(MemoryStore::open(&self.state)));
        let snapshots = SnapshotStore::open_memory_encrypted(&self.snapshots, keys.clone());
        let snapshots = Arc::new(snapshots.expect("the snapshots should be readable"));
        let blobs = Arc::new(MemoryBlobStore::open(&self.blobs));
        let stores = Stores {
            log: log.clone(),
            state: state.clone(),
            snapshots: snapshots.clone(),
            blobs: blobs.clone(),
            keys,
        };
        let stalled_until = Arc::new(Mutex::new(Instant::now()));
        OpenDisk { stores, log, state, snapshots, blobs, queued, stalled_until, sync_task: None }
    }
}

/// The stores that one process has opened on a [`Disk`].
pub(crate) struct OpenDisk {
    /// The stores as the node sees them. A test may wrap them before the node starts.
    pub(crate) stores: Stores,
    pub(crate) log: Arc<MemoryLog>,
    state: Arc<MemoryStore>,
    snapshots: Arc<SnapshotStore>,
    blobs: Arc<MemoryBlobStore>,
    /// Notified when the log has writes to sync.
    queued: Arc<Notify>,
    /// No sync completes before this time.
    stalled_until: Arc<Mutex<Instant>>,
    sync_task: Option<JoinHandle<()>>,
}

impl OpenDisk {
    /// Starts a task that syncs queued log writes. `delay` returns the duration of each sync.
    pub(crate) fn with_sync_delay(
        mut self,
        mut delay: impl FnMut() -> Duration + Send + 'static,
    ) -> Self {
        let (log, queued) = (Arc::clone(&self.log), Arc::clone(&self.queued));
        let stalled_until = Arc::clone(&self.stalled_until);
        self.sync_task = Some(tokio::spawn(async move {
            loop {
                queued.notified().await;
                sleep(delay()).await;
                let until = *stalled_until.lock();
                if until > Instant::now() {
                    sleep_until(until).await;
                }
                log.sync();
            }
        }));
        self
    }

    /// Blocks all syncs of the log for `duration`.
    pub(crate) fn stall(&self, duration: Duration) {
        *self.stalled_until.lock() = Instant::now() + duration;
    }

    /// Makes all further writes to the rows, the snapshots and the blobs fail.
    pub(crate) fn crash_stores(&self) {
        self.state.crash();
        self.snapshots.crash();
        self.blobs.crash();
    }

    fn stop_syncing(&self) {
        if let Some(task) = &self.sync_task {
            task.abort();
        }
    }
}

/// A running node and its stores.
pub(crate) struct SimNode {
    id: NodeId,
    pub(crate) node: Node,
    pub(crate) disk: OpenDisk,
}

impl SimNode {
    /// Starts a node, without waiting until it is ready.
    pub(crate) async fn start(
        config: Config,
        disk: OpenDisk,
        network: Arc<dyn Network>,
        env: Env,
    ) -> Self {
        let id = config.node;
        let started = Node::start(config, disk.stores.clone(), network, env).await;
        let node = started.unwrap_or_else(|error| panic!("node {} failed to start: {error}", id.0));
        Self { id, node, disk }
    }

    /// Disconnects the node, and discards its unsynced log writes except for the first `persisted`.
    /// Returns the task that stops the node's own tasks.
    pub(crate) fn crash(self, fabric: &SimFabric, persisted: usize) -> JoinHandle<()> {
        fabric.crash(self.id);
        self.disk.log.crash(persisted);
        self.disk.stop_syncing();
        tokio::spawn(self.node.shutdown(Duration::ZERO))
    }

    /// Shuts the node down gracefully, as on SIGTERM.
    pub(crate) async fn stop(self, timeout: Duration) {
        self.node.shutdown(timeout).await;
        self.disk.stop_syncing();
    }
}
