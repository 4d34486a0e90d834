//! Handles requests to store, read and check the blobs (files and large messages) of this node's
//! replicas.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use heliograph_storage::GroupId;
use heliograph_transport::{BoxFuture, NodeId};
use tokio::time::Instant;

use super::{
    local::LocalBlobs,
    repair::BlobRepairer,
    replica_nodes,
    wire::{self, BlobCall, BlobRequest, BlobResponse},
};
use crate::{
    machine::ReleasedBlob, membership::Membership, raft::spawn_blocking, replicas::Replicas,
};

/// Handles blob requests from peers and from this node.
pub(crate) struct BlobServer {
    membership: Arc<Membership>,
    pub(super) replicas: Arc<Replicas>,
    local: Arc<LocalBlobs>,
    repairer: Arc<BlobRepairer>,
}

impl BlobServer {
    pub(crate) fn new(
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        local: &Arc<LocalBlobs>,
        repairer: &Arc<BlobRepairer>,
    ) -> Arc<Self> {
        Arc::new(Self {
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            local: Arc::clone(local),
            repairer: Arc::clone(repairer),
        })
    }

    /// Handles a peer's blob request. The caller has already removed the first byte, which selects
    /// the service. Returns `None` to reject the request.
    pub(crate) async fn handle_rpc(self: Arc<Self>, request: Bytes) -> Option<Bytes> {
        let response = self.handle_request(wire::decode(&request)?).await?;
        Some(wire::encode_response(&response))
    }

    /// Handles a blob request from a peer or from this node. Returns `None` if the replica is not
    /// running here or its disk fails.
    async fn handle_request(&self, request: BlobRequest) -> Option<BlobResponse> {
        match request {
            BlobRequest::Put { group, blob, index, chunk } => {
                self.local.put_chunk((group, blob, index), chunk).await
            }
            BlobRequest::Get { group, blob, index } => {
                self.local.get_chunk((group, blob, index)).await
            }
            BlobRequest::GetRoot { group, blob, chunk_count, fetch_missing } => {
                self.local.pending_writes.wait_for(blob).await;
                let replica = self.replicas.group(group)?;
                let root = || {
                    let store = Arc::clone(&self.replicas.stores.blobs);
                    spawn_blocking(move || store.root_checksum(group, blob, chunk_count))
                };
                let mut local_root = root().await;
                if fetch_missing && local_root.is_none() {
                    self.repairer.complete_upload(&replica, blob, chunk_count).await?;
                    local_root = root().await;
                }
                let root = local_root.map(|root| Bytes::copy_from_slice(&root));
                Some(BlobResponse::Root { replica: *replica.raft.node_id(), root })
            }
            BlobRequest::IsComplete { group, replica, index } => {
                let group =
                    self.replicas.group(group).filter(|group| *group.raft.node_id() == replica)?;
                let complete_at = self.repairer.complete_at(&group).await;
                Some(BlobResponse::Complete(complete_at.is_some_and(|at| at >= index)))
            }
            BlobRequest::Abort { group, blob, chunk_count } => {
                let replica = self.replicas.group(group)?;
                self.local.abort_upload(&replica, (blob, chunk_count)).await?;
                Some(BlobResponse::NotFound)
            }
        }
    }

    /// Deletes the chunks of an upload from all replicas that respond before `deadline`.
    pub(super) async fn abort(
        &self,
        group: GroupId,
        (blob, chunk_count): ReleasedBlob,
        deadline: Instant,
    ) {
        let call = BlobCall::new(BlobRequest::Abort { group, blob, chunk_count });
        let nodes = replica_nodes(&self.membership, group).into_iter();
        join_all(nodes.map(|node| self.send(&call, node, deadline))).await;
    }

    /// Sends a request to `node`, which may be this node. A remote request is queued before this
    /// function returns. The future yields `None` if the request fails or the node has no such
    /// replica.
    pub(super) fn send(
        &self,
        call: &BlobCall,
        node: NodeId,
        deadline: Instant,
    ) -> BoxFuture<'_, Option<BlobResponse>> {
        if node != self.membership.local_id() {
            return Box::pin(call.send(self.membership.network.as_ref(), node, deadline));
        }
        let response = self.handle_request(call.request.clone());
        Box::pin(async move { tokio::time::timeout_at(deadline, response).await.ok()? })
    }
}
