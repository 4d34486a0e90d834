//! Sends the relay's requests and notices to other nodes. Each message starts with the relay's
//! service tag, and travels on the QUIC stream (lane) assigned to its shard.

use std::{fmt, sync::Arc};

use bytes::Bytes;
use heliograph_transport::{CallError, Lane, Network, NodeId, NotifyError};
use tokio::time::Instant;

use crate::{model::ShardId, rpc::service_tag};

/// Client for relay requests and notices to peers. Clones share the network.
#[derive(Clone)]
pub(crate) struct PeerClient {
    network: Arc<dyn Network>,
}

impl fmt::Debug for PeerClient {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("PeerClient")
    }
}

impl PeerClient {
    pub(crate) fn new(network: Arc<dyn Network>) -> Self {
        Self { network }
    }

    /// Sends a request to node `to` on the QUIC stream assigned to `shard`, and returns the
    /// response. Build `request` with [`PeerClient::buffer`].
    pub(crate) async fn call(
        &self,
        to: NodeId,
        shard: ShardId,
        request: Bytes,
        deadline: Instant,
    ) -> Result<Bytes, CallError> {
        self.network.call(to, lane(shard), request, deadline).await
    }

    /// Sends a one-way message to node `to` on the QUIC stream assigned to `shard`. Delivery is not
    /// guaranteed. Build `payload` with [`PeerClient::buffer`].
    pub(crate) fn notify(
        &self,
        to: NodeId,
        shard: ShardId,
        payload: Bytes,
    ) -> Result<(), NotifyError> {
        self.network.notify(to, lane(shard), payload)
    }

    /// Returns a buffer that starts with the relay service tag.
    pub(crate) fn buffer(capacity: usize) -> Vec<u8> {
        service_tag::buffer(service_tag::RELAY, capacity)
    }
}

fn lane(shard: ShardId) -> Lane {
    Lane::Shared(u32::from(shard.0))
}
