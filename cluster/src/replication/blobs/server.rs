//! The requests that check or delete the whole blobs (files and large messages) of a replica. A
//! node rejects them if the replica is not running or its disk fails.

use std::sync::Arc;

use futures_util::{FutureExt as _, StreamExt as _, stream::FuturesUnordered};
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{BoxFuture, Lane};
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout_at};

use super::{local::LocalBlobs, repair::BlobRepairer, replica_nodes};
use crate::{
    machine::ReleasedBlob,
    metadata::group_ids::METADATA_GROUP,
    replication::{membership::Membership, replicas::Replicas},
    rpc::{Call, Encoded, Request},
};

/// Makes a replica fetch the chunks of an upload that it lacks, and requests the root checksum,
/// which covers all chunks.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct GetRoot {
    pub(crate) group: GroupId,
    pub(crate) blob: BlobId,
    pub(crate) chunk_count: u32,
}

/// The response to [`GetRoot`].
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Root {
    /// The Raft id of the replica.
    pub(crate) replica: u64,
    /// The checksum, or `None` if the replica still lacks a chunk.
    pub(crate) root: Option<[u8; 32]>,
}

impl Request for GetRoot {
    const NAME: &str = "GetRoot";
    type Handler = BlobServer;
    type Response = Root;

    async fn handle(self, server: &BlobServer, _: Call) -> Option<Root> {
        let Self { group, blob, chunk_count } = self;
        server.local.pending_writes.wait_for(blob).await;
        let replica = server.replicas.group(group)?;
        let read_root = || server.local.read_root(group, (blob, chunk_count));
        let mut root = read_root().await;
        if root.is_none() {
            server.repairer.complete_from_lineage(&replica, blob, chunk_count).await?;
            root = read_root().await;
        }
        Some(Root { replica: *replica.raft.node_id(), root })
    }
}

/// Asks whether a replica has applied its log up to `index`, and has every blob that its data
/// references.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct HasAllBlobs {
    pub(crate) group: GroupId,
    /// The Raft id of the replica.
    pub(crate) replica: u64,
    pub(crate) index: u64,
}

impl Request for HasAllBlobs {
    const NAME: &str = "HasAllBlobs";
    type Handler = BlobServer;
    type Response = bool;

    async fn handle(self, server: &BlobServer, _: Call) -> Option<bool> {
        let group = server.replicas.group(self.group);
        let group = group.filter(|group| *group.raft.node_id() == self.replica)?;
        Some(server.repairer.complete_at(&group).await.is_some_and(|at| at >= self.index))
    }
}

/// Requests a scrub of a replica, and asks whether that scrub has left the replica without corrupt
/// or missing data. The sender repeats the request until the response is `true`.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct IsScrubbed {
    pub(crate) group: GroupId,
    /// The Raft id of the replica.
    pub(crate) replica: u64,
    /// The version of the group's placement. Each version needs its own scrub.
    pub(crate) version: u64,
}

impl Request for IsScrubbed {
    const NAME: &str = "IsScrubbed";
    type Handler = BlobServer;
    type Response = bool;

    async fn handle(self, server: &BlobServer, _: Call) -> Option<bool> {
        let group = server.replicas.group(self.group);
        let group = group.filter(|group| *group.raft.node_id() == self.replica)?;
        Some(
            group.scrub_request.poll(self.version)
                && server.replicas.stores.log.corruption(group.id).is_none()
                && (group.id == METADATA_GROUP || server.repairer.is_complete(&group).await),
        )
    }
}

/// Deletes the chunks of an aborted upload.
#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct AbortUpload {
    pub(crate) group: GroupId,
    pub(crate) blob: BlobId,
    pub(crate) chunk_count: u32,
}

impl Request for AbortUpload {
    const NAME: &str = "AbortUpload";
    type Handler = BlobServer;
    type Response = ();

    async fn handle(self, server: &BlobServer, _: Call) -> Option<()> {
        let replica = server.replicas.group(self.group)?;
        server.local.abort_upload(&replica, (self.blob, self.chunk_count)).await
    }
}

component! {
    /// Handles blob requests from peers and from this node.
    pub(crate) struct BlobServer {
        pub(super) membership: Arc<Membership>,
        pub(super) replicas: Arc<Replicas>,
        pub(super) local: Arc<LocalBlobs>,
        pub(crate) repairer: Arc<BlobRepairer>,
    }
}

impl BlobServer {
    /// Deletes the chunks of an upload from all replicas that respond before `deadline`.
    pub(super) async fn abort(
        &self,
        group: GroupId,
        (blob, chunk_count): ReleasedBlob,
        deadline: Instant,
    ) {
        let request = AbortUpload { group, blob, chunk_count };
        self.broadcast(self, group, &request, deadline).count().await;
    }

    /// Sends a request to every node that may have a replica of `group`. On this node, `handler`
    /// handles it. The other requests are queued before this function returns.
    ///
    /// The stream yields `None` for each node that does not respond.
    pub(super) fn broadcast<'a, R: Request + Clone>(
        &self,
        handler: &'a R::Handler,
        group: GroupId,
        request: &R,
        deadline: Instant,
    ) -> FuturesUnordered<BoxFuture<'a, Option<R::Response>>> {
        let (network, mut encoded) = (&*self.membership.network, None);
        let send = |node| {
            if node == network.local_id() {
                let response = request.clone().handle(handler, Call { from: node, deadline });
                return timeout_at(deadline, response).map(|response| response.ok()?).boxed();
            }
            let encoded = encoded.get_or_insert_with(|| Encoded::new(request));
            encoded.send(network, node, Lane::Bulk, deadline).map(Result::ok).boxed()
        };
        replica_nodes(&self.membership, group).into_iter().map(send).collect()
    }
}
