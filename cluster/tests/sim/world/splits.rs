//! Shard splits in the simulated cluster, with faults at each of their steps.

use std::{sync::Arc, time::Duration};

use heliograph_cluster::{
    Topology,
    model::{ShardId, Slot},
};
use heliograph_cluster_api::admin::{AdminCommand, ClusterAdmin};
use heliograph_testkit::eventually;
use rand::{RngExt, SeedableRng, rngs::SmallRng};
use tokio::{
    task::JoinHandle,
    time::{Instant, sleep},
};

use super::{ClusterSpec, SETTLE_TIMEOUT, World};
use crate::{
    faults::{self, Fault},
    simulate,
};

/// Maximum time that a test waits for the next step of a split before it injects a fault anyway.
const STEP_TIMEOUT: Duration = Duration::from_millis(1500);

impl World {
    /// Returns the seeds that suit [`World::shard_with_mailbox_in_upper_half`]. With about 1 seed
    /// in 1,000, the first mailbox is in the first slot of a shard, which no split moves.
    pub(crate) fn seeds_with_movable_mailbox(
        seeds: impl IntoIterator<Item = u64>,
        spec: ClusterSpec,
    ) -> impl Iterator<Item = u64> {
        seeds.into_iter().filter(move |seed| {
            simulate(*seed, |seed| async move {
                let world = Self::start_with_spec(seed, spec).await;
                let slots = world.topology().slots(world.shard_of_first_mailbox());
                world.slot_of_first_mailbox().0 != slots.start
            })
        })
    }

    /// Returns the newest topology that a running node knows.
    pub(crate) fn newest_topology(&self) -> Option<Arc<Topology>> {
        let running = self.running.iter().flatten();
        running.filter_map(|it| it.node.topology()).max_by_key(|topology| topology.version)
    }

    pub(crate) fn shard_count(&self) -> u16 {
        self.newest_topology().map_or(super::SHARDS, |topology| topology.shard_count())
    }

    fn admins(&self) -> Vec<Arc<dyn ClusterAdmin>> {
        self.running.iter().flatten().map(|running| running.node.admin()).collect()
    }

    /// Returns a shard that stores one of the test's mailboxes, or the newest shard. Splitting the
    /// newest shard tests a child whose own split is very recent.
    fn shard_to_split(&mut self, topology: &Topology) -> ShardId {
        let device = self.principals.get(self.rng.random_range(0..=self.principals.len()));
        let slot = device.map(|principal| topology.key_hasher().mailbox(&principal.device).slot());
        slot.map_or(ShardId(topology.shard_count() - 1), |slot| topology.shard_of(slot))
    }

    /// Runs client traffic for `duration` while splitting one shard after another. Injects a random
    /// fault within 60 ms of each step of a split.
    pub(crate) async fn run_with_splits_and_faults(&mut self, duration: Duration) {
        let end = Instant::now() + duration;
        self.start_clients(end);
        let clients = std::mem::take(&mut self.clients);
        let faults = async {
            while Instant::now() < end {
                let before = self.newest_topology().and_then(|it| it.splitting().copied());
                if before.is_none() {
                    self.repair_and_request_split().await;
                }
                let deadline = Instant::now() + STEP_TIMEOUT;
                while Instant::now() < deadline
                    && self.newest_topology().and_then(|it| it.splitting().copied()) == before
                {
                    sleep(Duration::from_millis(1)).await;
                }
                // A fault during the preparation often cancels the split, so skip most of those.
                if before.is_none() && self.rng.random_bool(0.7) {
                    continue;
                }
                sleep(Duration::from_micros(self.rng.random_range(0..60_000))).await;
                let fault = Fault::random(self.node_count(), &mut self.rng);
                faults::inject(self, fault).await;
                self.check_one_leader_per_term();
            }
        };
        clients.run_until(faults).await;
        self.clients = clients;
    }

    /// Ends all faults, because a split needs every replica, and requests a split.
    async fn repair_and_request_split(&mut self) {
        self.fabric.heal();
        for index in 0..self.node_count() {
            faults::inject(self, Fault::Start(index)).await;
        }
        let Some(topology) = self.newest_topology() else { return };
        let command = AdminCommand::Split { shard: self.shard_to_split(&topology).0 };
        let admin = self.admins().swap_remove(0);
        tokio::spawn(async move { admin.execute(command, Instant::now() + STEP_TIMEOUT).await });
    }

    /// Requests splits of random shards, until `count` shards exist or the task is aborted.
    pub(crate) fn split_in_background(&mut self, count: u16) -> JoinHandle<()> {
        let (admins, mut rng) = (self.admins(), SmallRng::seed_from_u64(self.rng.random()));
        tokio::spawn(async move {
            for admin in admins.iter().cycle().take(1000) {
                sleep(Duration::from_millis(rng.random_range(0..400))).await;
                let shard = rng.random_range(0..count);
                let deadline = Instant::now() + STEP_TIMEOUT;
                // Most requests fail, because the shard does not exist or a split is in progress.
                let _ = admin.execute(AdminCommand::Split { shard }, deadline).await;
                let status = admin.status(deadline).await;
                if status.is_ok_and(|status| status.groups.len() > usize::from(count)) {
                    return;
                }
            }
        })
    }

    /// Returns the shard that stores the first mailbox.
    pub(crate) fn shard_of_first_mailbox(&self) -> ShardId {
        self.topology().shard_of(self.slot_of_first_mailbox())
    }

    fn slot_of_first_mailbox(&self) -> Slot {
        self.topology().key_hasher().mailbox(&self.principals[0].device).slot()
    }

    /// Returns a shard whose next split moves the first mailbox to the child. Splits shards until
    /// there is such a shard.
    pub(crate) async fn shard_with_mailbox_in_upper_half(&self) -> ShardId {
        for _ in 0..10 {
            let shard = self.shard_of_first_mailbox();
            let slots = self.topology().slots(shard);
            if self.slot_of_first_mailbox().0 >= slots.start.midpoint(slots.end) {
                return shard;
            }
            self.split(shard).await;
        }
        panic!("seed {}: the mailbox is in the first slot of its shard", self.seed)
    }

    /// Splits `shard`, and waits until the split has finished.
    pub(crate) async fn split(&self, shard: ShardId) {
        self.wait_for_splits().await;
        let count = self.shard_count();
        eventually("the split is committed", SETTLE_TIMEOUT, async || {
            let topology = self.topology();
            if topology.shard_count() > count {
                return Ok(());
            }
            let (command, deadline) =
                (AdminCommand::Split { shard: shard.0 }, Instant::now() + STEP_TIMEOUT);
            Err(match topology.splitting() {
                Some(_) => None,
                None => Some(self.admin().execute(command, deadline).await),
            })
        })
        .await;
        self.wait_for_splits().await;
    }

    /// Waits until every running node knows that no split is in progress.
    pub(crate) async fn wait_for_splits(&self) {
        eventually("no split is in progress", SETTLE_TIMEOUT, async || {
            let newest = self.newest_topology();
            let pending = newest.as_ref().and_then(|topology| topology.splitting().copied());
            let is_shared = self.running.iter().flatten().all(|it| it.node.topology() == newest);
            if is_shared && pending.is_none() { Ok(()) } else { Err(pending) }
        })
        .await;
    }
}
