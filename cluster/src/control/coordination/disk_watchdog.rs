//! Disk stall detection.
//!
//! A frozen file system or a hung volume returns no error: its syncs just do not return. The
//! watchdog therefore probes the log regularly, even on an idle node, and treats a probe that takes
//! too long as a disk failure that lasts until the disk responds again.
//!
//! A stalled node cannot hand its leaderships over, because Raft may itself be waiting for the
//! disk. Instead it stops sending and serving Raft RPCs, and names itself as a suspect in its
//! heartbeats so that its peers elect new leaders at once. To Raft this is a network partition.
//! The node still routes its clients' requests to the leaders on other nodes.

use std::{pin::pin, sync::Arc, time::Duration};

use heliograph_cluster_api::admin::{AlarmKind, DiskUsage};
use tokio::time::{sleep, timeout};

use super::heartbeat::Heartbeats;
use crate::{
    health::NodeHealth,
    process::Process,
    replication::replicas::Replicas,
    runtime::{spawn_blocking, write_durably},
};

/// The time between two test syncs of the disk.
///
/// A disk that has stalled also counts as stalled for at least this long. The value must exceed the
/// leader lease (1 s). Otherwise a former leader could use its old lease again after a new leader
/// was elected.
const PROBE_INTERVAL: Duration = Duration::from_secs(2);
/// A sync that takes this long is a stall. Overloaded disks take up to about a second.
const STALL_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of shorter timeouts into which `STALL_TIMEOUT` is split. If the whole process is paused,
/// only one of them expires, so the pause is not mistaken for a disk stall.
const TIMEOUT_STEPS: u32 = 10;
/// The time that a status report waits for the disk. The requester waits 2 s for the report.
const REPORT_TIMEOUT: Duration = Duration::from_millis(1500);

const STALL_ALARM_DETAIL: &str = "A disk sync has not returned for 5 s. The node leads no groups and does \
    not count toward any majority until the disk responds. Check the volume and the kernel log.";

component! {
    /// Takes the node out of its Raft groups while its disk is stalled.
    pub(crate) struct DiskWatchdog {
        replicas: Arc<Replicas>,
        health: Arc<NodeHealth>,
        heartbeats: Arc<Heartbeats>,
    }
}

impl DiskWatchdog {
    /// Watches the disk until the node stops.
    pub(crate) async fn run(self: Arc<Self>) {
        loop {
            sleep(PROBE_INTERVAL).await;
            let mut probe = pin!(probe(&self.replicas));
            if completes_in_time(&mut probe).await {
                self.resume();
            } else {
                self.suspend();
                probe.await;
            }
        }
    }

    fn suspend(&self) {
        // Set the stall flag first, which ends this node's leader leases. The heartbeat makes the
        // other nodes elect new leaders, so it must come second.
        self.health.disk.set_stalled(true);
        self.heartbeats.send();
        self.health.alarms.raise(AlarmKind::DiskStalled, None, STALL_ALARM_DETAIL);
    }

    fn resume(&self) {
        if !self.health.disk.is_stalled() {
            return;
        }
        self.health.disk.set_stalled(false);
        self.health.alarms.clear(AlarmKind::DiskStalled, None);
        self.heartbeats.send();
    }
}

/// Starts a disk sync and returns `true` if it has not finished after a short wait.
///
/// The cluster status uses this to report a hanging disk in the seconds before the disk watchdog
/// detects the stall.
pub(crate) async fn is_sync_pending(replicas: &Replicas, health: &NodeHealth) -> bool {
    health.disk.is_stalled() || timeout(REPORT_TIMEOUT, probe(replicas)).await.is_err()
}

/// Returns the disk's usage, or `None` if the file system does not report it in time.
pub(crate) async fn disk_usage(process: &Process, health: &NodeHealth) -> Option<DiskUsage> {
    // Do not query a stalled disk. Each call to a hung file system would block one more thread.
    if health.disk.is_stalled() {
        return None;
    }
    let host = Arc::clone(&process.config.host);
    timeout(REPORT_TIMEOUT, spawn_blocking(move || host.disk_usage())).await.ok()?
}

async fn probe(replicas: &Replicas) {
    // Ignore a write error, because this function only detects a disk that hangs. The log store
    // reports the error in its health status, and the `disk_fail_safe` module handles it.
    let _ = write_durably(replicas.stores.log.as_ref(), |log, done| log.probe(done)).await;
}

async fn completes_in_time(probe: &mut (impl Future<Output = ()> + Unpin)) -> bool {
    for _ in 0..TIMEOUT_STEPS {
        if timeout(STALL_TIMEOUT / TIMEOUT_STEPS, &mut *probe).await.is_ok() {
            return true;
        }
    }
    false
}
