//! Compares the values that stay in each node's own configuration, but must be the same on all
//! nodes. The nodes exchange only hashes, because some of the values are secrets.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use heliograph_transport::{Lane, NodeId};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

use super::metadata_client::RPC_TIMEOUT;
use crate::{
    process::Process,
    replication::membership::Membership,
    rpc::{Call, Encoded, Request},
};

/// Requests the boot id of a node's process, and the hashes of its shared values by key.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetConfigHashes;

impl Request for GetConfigHashes {
    const NAME: &str = "GetConfigHashes";
    type Handler = Process;
    type Response = (u64, BTreeMap<String, u64>);

    async fn handle(self, process: &Process, _: Call) -> Option<Self::Response> {
        Some((process.boot_id, process.config.shared_hashes.clone()))
    }
}

/// The keys in which each peer's configuration differs from this node's.
#[derive(Debug, Default)]
pub struct ConfigDifferences(BTreeMap<NodeId, (u64, BTreeSet<String>)>);

impl ConfigDifferences {
    /// Returns each key that differs, with the live peers that have another value.
    pub fn by_key(&self) -> BTreeMap<&str, Vec<NodeId>> {
        let mut nodes = BTreeMap::<_, Vec<_>>::new();
        for (node, (_, keys)) in &self.0 {
            keys.iter().for_each(|key| nodes.entry(key.as_str()).or_default().push(*node));
        }
        nodes
    }

    /// Asks the live peers that have started since the last call. A process never changes its values.
    pub(crate) async fn update(&mut self, process: &Process, membership: &Membership) {
        let mut peers = membership.peer_table.boot_ids();
        peers.retain(|node, _| membership.is_live_peer(*node));
        self.0.retain(|node, (boot_id, _)| peers.get(node) == Some(boot_id));
        peers.retain(|node, _| !self.0.contains_key(node));
        let own = &process.config.shared_hashes;
        let ask = async |node: NodeId| {
            let (request, deadline) =
                (Encoded::new(&GetConfigHashes), Instant::now() + RPC_TIMEOUT);
            let response = request.send(&*membership.network, node, Lane::Urgent, deadline).await;
            let (boot_id, mut hashes) = response.ok()?;
            // A key that only one of two releases has cannot differ.
            hashes.retain(|key, hash| own.get(key).is_some_and(|own| own != hash));
            Some((node, (boot_id, hashes.into_keys().collect())))
        };
        self.0.extend(join_all(peers.into_keys().map(ask)).await.into_iter().flatten());
    }
}
