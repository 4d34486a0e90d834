//! The components that the handlers of admin requests use.
//!
//! A handler returns `None` if this node does not lead the request's group, or if the outcome is
//! unknown. [`super::AdminClient::call_leader`] retries in both cases.

use std::{collections::BTreeMap, sync::Arc};

use heliograph_cluster_api::admin::BackupSnapshot;
use heliograph_storage::GroupId;
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::{controller_handle::ControllerHandle, node_report::NodeReporter};
use crate::{
    model::ShardId,
    process::Process,
    replication::{
        blobs::BlobRepairer,
        membership::Membership,
        raft::RaftGroup,
        replicas::Replicas,
        shard::{backup_barrier::BackupBarrier, handle::ShardHandle},
    },
    runtime::watch,
};

/// Maximum number of backup snapshots that a node writes at the same time.
const MAX_CONCURRENT_WRITES: usize = 2;

/// The result of writing a backup snapshot, once the write has ended. An error is a message for the
/// operator.
pub(super) type WriteResult = watch::Receiver<Option<Result<BackupSnapshot, String>>>;

component! {
    /// The state on which this node carries out admin requests.
    pub(crate) struct AdminHandler {
        pub(super) process: Arc<Process>,
        pub(super) membership: Arc<Membership>,
        pub(super) replicas: Arc<Replicas>,
        pub(super) reporter: Arc<NodeReporter>,
        pub(super) barrier: Arc<BackupBarrier>,
        pub(super) repairer: Arc<BlobRepairer>,
        pub(super) controller: Arc<ControllerHandle>,
    } state {
        /// The backup snapshots that this node has started, each with its group's applied position.
        pub(super) snapshots: Mutex<BTreeMap<GroupId, (String, WriteResult)>>,
        /// Limits the number of backup snapshots that are written at the same time. Snapshots that
        /// are sent to peers use a separate semaphore, so a backup snapshot never waits for a slow
        /// network link.
        pub(super) write_permits: Arc<Semaphore> = Arc::new(Semaphore::new(MAX_CONCURRENT_WRITES)),
    }
}

impl AdminHandler {
    /// Returns a Raft group if this node leads it under a valid lease.
    pub(super) fn led_group(&self, group: GroupId) -> Option<Arc<RaftGroup>> {
        self.replicas.group(group).filter(|group| group.leased_term().is_some())
    }

    /// Returns a shard if this node leads it under a valid lease.
    pub(super) fn led_shard(&self, shard: ShardId) -> Option<ShardHandle> {
        self.replicas.shards.get(shard).filter(|shard| shard.fence().is_some())
    }
}
