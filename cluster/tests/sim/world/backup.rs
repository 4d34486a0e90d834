//! Backup and restore of the simulated cluster while transfers are running.

use std::{pin::pin, rc::Rc, sync::Arc, time::Duration};

use heliograph_cluster::{
    backup::{BackupStats, Manifest, ManifestGroup, restore},
    group_name,
};
use heliograph_cluster_api::admin::ClusterAdmin;
use heliograph_storage::{GroupId, MemorySnapshotDisk, SnapshotStore};
use heliograph_testkit::eventually;
use heliograph_transport::SimConfig;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::time::Instant;

use super::{ClusterSpec, SETTLE_TIMEOUT, World, node_id};
use crate::{
    bank,
    sim_node::{OpenDisk, START_MS},
};

/// The number of clients that transfer money between accounts during a backup. With this many
/// clients, at least one transfer is always in progress.
const TRANSFER_CLIENTS: usize = 12;

/// The id of the cluster that is restored from a backup.
const RESTORED_CLUSTER_ID: [u8; 16] = [8; 16];

/// An in-memory equivalent of the output of `heliograph backup`.
pub(crate) struct Backup {
    manifest: Manifest,
    groups: SnapshotStore,
}

impl World {
    /// Runs simulated clients that transfer money between bank accounts for `duration`.
    pub(crate) async fn run_transfers(&mut self, duration: Duration) {
        self.with_transfers(tokio::time::sleep(duration)).await;
    }

    /// Takes a backup while simulated clients transfer money between accounts. Network partitions
    /// and delays are injected meanwhile, so that the shards receive the backup request at
    /// different times.
    pub(crate) async fn back_up(&mut self) -> Backup {
        let mut rng = SmallRng::seed_from_u64(self.rng.random());
        let fabric = self.fabric.clone();
        let admins: Vec<_> =
            self.running.iter().flatten().map(|running| running.node.admin()).collect();
        let nodes = self.node_count();
        fabric.reconfigure(|network| {
            network.spike_probability = 0.1;
            network.max_spike_delay = Duration::from_millis(300);
        });
        self.with_transfers(async move {
            let faults = async {
                for _ in 0..rng.random_range(0..4) {
                    tokio::time::sleep(Duration::from_millis(rng.random_range(0..300))).await;
                    fabric.isolate(node_id(rng.random_range(0..nodes)));
                    tokio::time::sleep(Duration::from_millis(rng.random_range(500..2500))).await;
                    fabric.heal();
                }
                std::future::pending().await
            };
            tokio::time::sleep(Duration::from_secs(2)).await;
            tokio::select! {
                biased; // Use a fixed polling order: first the backup, then the faults.
                backup = take_backup(&admins) => {
                    fabric.heal();
                    fabric.reconfigure(|network| *network = SimConfig::default());
                    backup
                }
                unreachable = faults => unreachable,
            }
        })
        .await
    }

    async fn with_transfers<T>(&mut self, work: impl Future<Output = T>) -> T {
        let stop = self.start_transfer_clients(TRANSFER_CLIENTS);
        let transfers = Rc::clone(&self.transfers);
        let run = async {
            let output = work.await;
            stop.set(true);
            eventually("every transfer has an outcome", SETTLE_TIMEOUT, async || {
                !bank::has_pending_transfers(&transfers)
            })
            .await;
            output
        };
        self.clients.run_until(run).await
    }

    /// Restores a new cluster from a backup and starts it.
    pub(crate) async fn from_backup(seed: u64, backup: &Backup) -> Self {
        let mut world = Self::for_restore(seed, ClusterSpec::THREE_NODES);
        world.restore(0, backup).await;
        for index in 0..world.node_count() {
            world.start_node(index).await;
        }
        world.wait_until_ready().await;
        world
    }

    /// Creates the stopped, empty nodes of a cluster that is to be restored.
    pub(crate) fn for_restore(seed: u64, spec: ClusterSpec) -> Self {
        let mut world = Self::new(seed, spec, RESTORED_CLUSTER_ID);
        world.configure = super::add_seeds;
        world
    }

    /// Restores one node's storage from the backup.
    pub(crate) async fn restore(&mut self, index: usize, backup: &Backup) {
        let rng = SmallRng::seed_from_u64(self.rng.random());
        let disk = &self.disks[index];
        let OpenDisk { stores, log, .. } = disk.open(disk.open_keys(rng, START_MS));
        let config = self.config(index);
        let Backup { manifest, groups } = backup;
        let now_ms = self.wall_ms();
        let mut restoring = pin!(restore(manifest, groups, None, &config, &stores, now_ms, |_| ()));
        loop {
            tokio::select! {
                biased; // Check whether the restore has finished before syncing the log again.
                result = &mut restoring => {
                    result.unwrap();
                    break;
                }
                () = tokio::task::yield_now() => {
                    log.sync();
                }
            }
        }
        self.disks[index].keys = self.disks[index].keys.detach();
    }

    /// Waits until every money transfer has reached its destination account. Then checks that the
    /// sum of all account balances is unchanged.
    pub(crate) async fn check_balances(&self) {
        let node = &self
            .running
            .iter()
            .flatten()
            .next()
            .expect("at least one node should be running")
            .node;
        bank::check_balances(&node.entities(), SETTLE_TIMEOUT).await;
    }
}

/// Takes a backup by downloading a snapshot of every Raft group through one node. If a download
/// fails, starts again with the next node in `admins`.
async fn take_backup(admins: &[Arc<dyn ClusterAdmin>]) -> Backup {
    let deadline = Instant::now() + SETTLE_TIMEOUT;
    for admin in admins.iter().cycle() {
        let groups = SnapshotStore::open_memory(&MemorySnapshotDisk::new()).unwrap();
        if let Some(entries) = download_snapshots(&**admin, &groups).await {
            let manifest = Manifest {
                format: 3,
                backup_id: entries[1].blake3.clone(),
                release: "0".into(),
                cluster_id: "another".into(),
                started_ms: 1,
                finished_ms: 2,
                shards: u16::try_from(entries.len() - 1).unwrap(),
                total: BackupStats::default(),
                notice: String::new(),
                groups: entries,
            };
            return Backup { manifest, groups };
        }
        assert!(Instant::now() < deadline, "timed out trying to take a backup");
        tokio::time::sleep(Duration::from_millis(200)).await;
    }
    unreachable!("cycling over a non-empty list of nodes never ends")
}

async fn download_snapshots(
    admin: &dyn ClusterAdmin,
    store: &SnapshotStore,
) -> Option<Vec<ManifestGroup>> {
    let deadline = || Instant::now() + Duration::from_secs(30);
    let mut groups = Vec::new();
    for cut in admin.start_backup(deadline()).await.ok()? {
        let snapshot = admin.wait_for_snapshot(cut, deadline()).await.ok()?;
        let (group, applied) = (GroupId(snapshot.group), hex::decode(&snapshot.applied).unwrap());
        let mut receiver = store.receive(group, applied.into(), snapshot.bytes).unwrap();
        let mut hasher = blake3::Hasher::new();
        while receiver.offset() < snapshot.bytes {
            let chunk = admin
                .read_snapshot_chunk(snapshot.clone(), receiver.offset(), deadline())
                .await
                .ok()?;
            hasher.update(&chunk);
            receiver.append(receiver.offset(), chunk).unwrap();
        }
        receiver.finish().unwrap();
        let (name, blake3) = (group_name(group), hasher.finalize().to_hex().to_string());
        groups.push(ManifestGroup {
            name,
            snapshot,
            blake3,
            stats: BackupStats::default(),
            blobs: 0,
        });
    }
    Some(groups)
}
