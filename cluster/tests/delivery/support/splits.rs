//! Splits shards of the simulated cluster, and registers devices that a split will move.

use heliograph_cluster::model::{ShardId, Slot};
use heliograph_cluster_api::{admin::AdminCommand, model::DeviceId};
use heliograph_testkit::eventually;

use crate::support::{
    cluster::{Cluster, TEST_TIMEOUT, deadline},
    device::Device,
};

impl Cluster {
    /// Splits `shard` and waits until the split has finished. Returns the new shard.
    pub(crate) async fn split(&self, shard: ShardId) -> ShardId {
        let child = ShardId(self.topology().shard_count());
        let admin = self.running_nodes().next().unwrap().admin();
        admin.execute(AdminCommand::Split { shard: shard.0 }, deadline()).await.unwrap();
        eventually("the new shard exists", TEST_TIMEOUT, async || {
            self.topology().placement(child).is_some()
        })
        .await;
        self.wait_for_splits().await;
        child
    }

    /// Waits until no running node knows of a split in progress.
    pub(crate) async fn wait_for_splits(&self) {
        eventually("the split has finished", TEST_TIMEOUT, async || {
            self.running_nodes().all(|node| node.topology().unwrap().splitting().is_none())
        })
        .await;
    }

    /// Registers a device that the next split of its shard moves to the new shard.
    pub(crate) async fn register_in_upper_half(&self, prefix: &str) -> Device {
        let topology = self.topology();
        let name = self.device_name(prefix, |slot| {
            let slots = topology.slots(topology.shard_of(slot));
            slot.0 >= slots.start.midpoint(slots.end)
        });
        Device::register(self, 0, &name).await
    }

    /// Registers a device of `shard` through `node`.
    pub(crate) async fn register_in_shard(
        &self,
        prefix: &str,
        shard: ShardId,
        node: usize,
    ) -> Device {
        let topology = self.topology();
        let name = self.device_name(prefix, |slot| topology.shard_of(slot) == shard);
        Device::register(self, node, &name).await
    }

    fn device_name(&self, prefix: &str, is_wanted: impl Fn(Slot) -> bool) -> String {
        let hasher = self.topology().key_hasher();
        let mut names = (0..100_000).map(|number| format!("{prefix}-{number}"));
        names.find(|name| is_wanted(hasher.mailbox(&DeviceId::new(name).unwrap()).slot())).unwrap()
    }
}
