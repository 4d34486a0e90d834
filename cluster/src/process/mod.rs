//! The identity, configuration and lifetime of this node's process.

mod failure;
pub(crate) mod pending_restore;
pub(crate) mod storage_id;

use std::sync::Arc;

use heliograph_cluster_api::Env;
use heliograph_tasks::Supervisor;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{config::Config, runtime::watch, telemetry::traffic::TrafficCounters};

pub use failure::{JoinRejection, NodeFailure};

/// One run of a node, from startup until it shuts down or fails.
pub(crate) struct Process {
    pub(crate) config: Config,
    pub(crate) env: Env,
    /// Random id of this process.
    pub(crate) boot_id: u64,
    /// The time at which this node started.
    pub(crate) started_at: Instant,
    /// The wall clock at `started_at`, in milliseconds since the Unix epoch.
    pub(crate) started_at_wall_ms: u64,
    /// Random id of this node's data directory.
    pub(crate) storage_id: [u8; 16],
    /// The first fatal failure, if there was one.
    pub(crate) failure: watch::Sender<Option<NodeFailure>>,
    /// Canceled when the node shuts down.
    pub(crate) stopping: CancellationToken,
    /// Owns the node's tasks. They are canceled later than `stopping`, once Raft has stopped.
    pub(crate) tasks: Supervisor,
    pub(crate) traffic: Arc<TrafficCounters>,
}

impl Process {
    pub(crate) fn new(config: Config, env: Env, storage_id: [u8; 16]) -> Arc<Self> {
        Arc::new(Self {
            config,
            boot_id: env.random_u64(),
            started_at_wall_ms: env.clock.wall_ms(),
            env,
            started_at: Instant::now(),
            storage_id,
            failure: watch::Sender::new(None),
            stopping: CancellationToken::new(),
            tasks: Supervisor::default(),
            traffic: TrafficCounters::new(),
        })
    }

    /// Returns the process uptime in milliseconds.
    pub(crate) fn uptime_ms(&self) -> u64 {
        u64::try_from(self.started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
    }

    /// Records a fatal node failure. Only the first failure is kept, and failures during shutdown
    /// are ignored.
    pub(crate) fn fail(&self, failure: NodeFailure) {
        if self.stopping.is_cancelled() {
            return;
        }
        self.failure.send_if_modified(|current| {
            if current.is_some() {
                return false;
            }
            if failure != NodeFailure::DataObsolete {
                tracing::error!(%failure, "fatal node failure");
            }
            *current = Some(failure);
            true
        });
    }
}
