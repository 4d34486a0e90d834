//! Collects the requests for push notifications, as the frontend on each node does.

use std::sync::Arc;

use heliograph_cluster_api::{ContactChange, WakeUp};
use parking_lot::Mutex;

use crate::support::{
    cluster::{Cluster, NODES, deadline},
    device::Device,
};

/// The wake-ups that the nodes have reported, each with the index of its node.
#[derive(Default)]
pub(crate) struct WakeUps(Arc<Mutex<Vec<(usize, WakeUp)>>>);

impl WakeUps {
    pub(crate) fn collect(cluster: &Cluster) -> Self {
        let wake_ups = Self::default();
        (0..NODES).for_each(|node| wake_ups.collect_from(cluster, node));
        wake_ups
    }

    /// Starts collecting from one node. Call it again after the node has restarted.
    pub(crate) fn collect_from(&self, cluster: &Cluster, node: usize) {
        let (relay, wake_ups) = (cluster.relay(node), Arc::clone(&self.0));
        tokio::spawn(async move {
            loop {
                let wake_up = relay.next_device_to_wake().await;
                wake_ups.lock().push((node, wake_up));
            }
        });
    }

    /// Returns the wake-ups since the previous call.
    pub(crate) fn take(&self) -> Vec<(usize, WakeUp)> {
        std::mem::take(&mut self.0.lock())
    }
}

/// Registers a device that has enabled push notifications.
pub(crate) async fn register_phone(cluster: &Cluster, name: &str) -> Device {
    let phone = Device::register(cluster, 0, name).await;
    let enable = ContactChange::SetPushEnabled(true);
    cluster.relay(0).update_contacts(&phone.id, enable, None, deadline()).await.unwrap();
    phone
}
