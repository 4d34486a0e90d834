//! The versions of the cluster secrets that peers report in their heartbeats.
//!
//! A node that was down or cut off can reach the shards before its metadata has caught up. It
//! learns from the first heartbeat that its secrets were replaced, and stops using them.

use std::{
    collections::BTreeMap,
    sync::atomic::{AtomicU32, Ordering},
};

use heliograph_transport::NodeId;
use parking_lot::Mutex;

/// The [`Secrets::version`](heliograph_cluster_api::Secrets::version) of each peer.
#[derive(Debug, Default)]
pub(crate) struct PeerSecrets {
    versions: Mutex<BTreeMap<NodeId, u32>>,
    /// The highest value in `versions`. Every authenticated request reads it.
    newest: AtomicU32,
}

impl PeerSecrets {
    /// Records the version in a peer's heartbeat.
    pub(crate) fn record(&self, peer: NodeId, version: u32) {
        let mut versions = self.versions.lock();
        if versions.insert(peer, version) != Some(version) {
            self.newest.store(versions.values().copied().max().unwrap_or(0), Ordering::Relaxed);
        }
    }

    /// Returns the version that `peer` reported last, or 0.
    pub(crate) fn version_of(&self, peer: NodeId) -> u32 {
        self.versions.lock().get(&peer).copied().unwrap_or(0)
    }

    /// Returns the highest version that a peer reports, or 0.
    pub(crate) fn newest(&self) -> u32 {
        self.newest.load(Ordering::Relaxed)
    }
}
