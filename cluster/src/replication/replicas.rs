//! The Raft replicas that run on this node, and the stores that hold their data.
//!
//! Any component may look up a replica. Only the node actor starts and stops replicas, and other
//! components send it a [`ReplicaRequest`].

use std::{
    collections::BTreeMap,
    sync::{Arc, OnceLock},
};

use heliograph_cluster_api::admin::Backlog;
use heliograph_storage::{Error as StorageError, GroupId, GroupState};
use parking_lot::{Mutex, RwLock};
use ractor::ActorRef;
use tokio::sync::oneshot;

use crate::{
    config::Stores,
    metadata::group_ids::{METADATA_GROUP, is_reserved, shard_of},
    model::ShardId,
    process::NodeFailure,
    replication::{membership::Membership, raft::RaftGroup, shard::local_shards::LocalShards},
    runtime::{spawn_blocking, write_durably},
};

/// A request to start, stop or re-seed replicas on this node. `NodeActor` handles these requests.
pub(crate) enum ReplicaRequest {
    /// Starts or deletes local replicas, so that this node runs the replicas that the metadata
    /// assigns to it.
    Tick,
    /// Opens the metadata replica that is stored on disk and replies with the result. The number is
    /// the replica's incarnation (generation).
    ///
    /// Only `NodeActor` starts and stops replicas. This prevents two Raft instances of one replica,
    /// which would share an identity and a log.
    OpenMetadata(u32, oneshot::Sender<Result<(), NodeFailure>>),
    /// Starts the metadata replica with this incarnation (generation number). A local metadata
    /// replica with a lower incarnation is deleted first.
    StartMetadata(u32),
    /// Re-seeds the corrupt replica of this group. The number is the replica's incarnation, which
    /// increases with each re-seed. It keeps a late request from affecting a replica that was
    /// already re-seeded.
    Reseed(GroupId, u32),
    /// Stops the local replica of this group and requests that it is re-seeded, because it was
    /// rolled back or has diverged. The number is the replica's incarnation (generation).
    Quarantine(GroupId, u32, QuarantineReason),
    /// Makes the node actor panic.
    #[cfg(test)]
    Panic,
}

/// The reason why a replica must be discarded and copied again from the leader (re-seeded),
/// although its files are not corrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum QuarantineReason {
    /// The disk was rolled back to an older state, so the replica has lost some of its Raft votes
    /// and log entries.
    Rollback,
    /// The replica has data that the majority of its group does not have. A copy of the replica is
    /// saved before it is re-seeded.
    Divergence,
}

component! {
    /// The local replicas and their stores.
    pub(crate) struct Replicas {
        pub(crate) stores: Stores,
    } state {
        pub(crate) groups: RwLock<BTreeMap<GroupId, Arc<RaftGroup>>>,
        pub(crate) shards: Arc<LocalShards>,
        /// The corrupt local replicas that are waiting to be re-seeded. Maps each group to its
        /// replica's incarnation (generation number).
        pub(crate) corrupt: Mutex<BTreeMap<GroupId, u32>>,
        /// The actor that starts and stops local replicas.
        pub(crate) node_actor: OnceLock<ActorRef<ReplicaRequest>>,
    }
}

impl Replicas {
    /// Returns `true` if the log store has a log of any shard, even one that is not running.
    pub(crate) fn has_shard_logs(&self) -> bool {
        self.stores.log.groups().iter().any(|id| *id != METADATA_GROUP && !is_reserved(*id))
    }

    /// Returns `true` if this node has ever stored an entry in one of its current shard logs.
    pub(crate) fn has_shard_entries(&self) -> bool {
        let has_entries = |id: GroupId| self.stores.log.group(id).last.is_some();
        self.stores
            .log
            .groups()
            .into_iter()
            .any(|id| id != METADATA_GROUP && !is_reserved(id) && has_entries(id))
    }

    pub(crate) fn group(&self, group: GroupId) -> Option<Arc<RaftGroup>> {
        self.groups.read().get(&group).cloned()
    }

    pub(crate) fn all_groups(&self) -> Vec<Arc<RaftGroup>> {
        self.groups.read().values().cloned().collect()
    }

    /// Returns the waiting messages of a local replica. Returns `None` for the metadata group, and
    /// for a replica that is still counting its messages.
    pub(crate) fn backlog(&self, group: &RaftGroup) -> Option<Backlog> {
        let now_ms = self.shards.get(shard_of(group.id)?)?.now_ms();
        let backlog = group.state.backlog()?;
        let age_ms = backlog.oldest_ms.map_or(0, |oldest_ms| now_ms.saturating_sub(oldest_ms));
        Some(Backlog {
            messages: backlog.messages,
            bytes: backlog.bytes,
            oldest_age_seconds: age_ms / 1000,
        })
    }

    /// Returns `true` if all shard replicas assigned to this node are open. A shard that a
    /// split is creating does not count, or each split would make its nodes briefly not ready.
    pub(crate) fn has_opened_shards(&self, membership: &Membership) -> bool {
        let Some(topology) = membership.topology() else { return false };
        let is_established = |shard: &ShardId| !topology.is_being_created(*shard);
        let open = self.shards.all().into_iter().map(|handle| handle.id());
        topology.shards_of(membership.local_id()).filter(is_established).count()
            == open.filter(is_established).count()
    }

    /// Returns `true` if all stores still accept writes.
    pub(crate) fn is_storage_healthy(&self) -> bool {
        self.stores.failure().is_none()
    }

    /// Deletes all data that this node stores for a group whose replica is stopped. The log is
    /// deleted last, so that the node can resume an interrupted deletion after a restart.
    pub(crate) async fn drop_group(&self, group: GroupId) -> Result<(), StorageError> {
        drop_group(&self.stores, group).await
    }

    /// Stops a corrupt replica and requests a re-seed.
    ///
    /// The replica restarts empty once the metadata group approves. Approval is denied if too few
    /// healthy replicas would remain.
    pub(crate) fn reseed(&self, replica: &RaftGroup) {
        self.request(ReplicaRequest::Reseed(replica.id, replica.incarnation()));
    }

    /// Stops a replica that was rolled back or has diverged, and requests a re-seed.
    pub(crate) fn quarantine(&self, replica: &RaftGroup, reason: QuarantineReason) {
        self.request(ReplicaRequest::Quarantine(replica.id, replica.incarnation(), reason));
    }

    /// Sends a request to the node actor.
    pub(crate) fn request(&self, request: ReplicaRequest) {
        if let Some(actor) = self.node_actor.get() {
            // Ignore a send error, which occurs only while the node is shutting down.
            let _ = actor.cast(request);
        }
    }
}

/// Deletes all data of a group that is not running.
pub(crate) async fn drop_group(stores: &Stores, group: GroupId) -> Result<(), StorageError> {
    let Stores { state, snapshots, blobs, .. } = stores.clone();
    spawn_blocking(move || {
        blobs.drop_group(group)?;
        GroupState::open(state, group)?.erase()?;
        snapshots.remove(group);
        Ok::<_, StorageError>(())
    })
    .await?;
    write_durably(stores.log.as_ref(), |log, done| log.drop_group(group, done)).await
}
