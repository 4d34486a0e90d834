//! The state that a node needs to detect disk rollbacks and diverged replicas. Part of this state
//! is saved in the log store.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use heliograph_storage::{Error, GroupId, LogStore};
use heliograph_transport::{Lane, NodeId};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::Notify, time::Instant};

use crate::{
    health::NodeHealth,
    metadata::group_ids::{LOCAL_COUNTER_GROUP, PEER_COUNTERS_GROUP},
    process::Process,
    replication::{
        membership::Membership,
        raft::{ReplicaGate, RollbackGate},
        replicas::Replicas,
    },
    rpc::{Encoded, Request},
    runtime::write_durably,
};

/// Timeout for a request that checks for a disk rollback or a diverged replica. The peer responds
/// from memory, or after reading one log entry.
pub(super) const CHECK_TIMEOUT: Duration = Duration::from_secs(2);

/// This node's counter for detecting disk rollbacks, and its list of rolled-back replicas. Stored
/// under [`LOCAL_COUNTER_GROUP`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LocalRecord {
    pub(super) counter: u64,
    /// The local replicas that were rolled back to an older disk state. This is the saved copy of
    /// [`RollbackGate::rolled_back`].
    pub(crate) rolled_back: BTreeMap<GroupId, u32>,
}

impl LocalRecord {
    pub(crate) fn load(log: &dyn LogStore) -> Self {
        read_record(log, LOCAL_COUNTER_GROUP).unwrap_or_default()
    }
}

/// Maps each peer to the id of its data directory and to the highest value of its rollback
/// detection counter. The log store keeps this map under [`PEER_COUNTERS_GROUP`].
pub(super) type PeerRecord = BTreeMap<NodeId, (u32, u64)>;

/// The counters of this node and its peers that reveal a disk rollback. Each node increases its own
/// counter as it applies log entries.
#[derive(Debug, Default)]
pub(super) struct ProgressCounters {
    /// This node's rollback detection counter, as read from disk at startup.
    pub(super) at_start: u64,
    /// This node's rollback detection counter and list of rolled-back replicas, as last saved to
    /// disk.
    pub(super) local: LocalRecord,
    /// The value from which this node's counter continues after a disk rollback. It is the highest
    /// value of the counter that any peer remembered.
    pub(super) floor: u64,
    pub(super) peers: PeerRecord,
    /// Whether `peers` has changed since it was last saved.
    pub(super) are_peers_dirty: bool,
    /// For each peer, the last value of this node's rollback detection counter that the peer has
    /// confirmed.
    pub(super) reported: BTreeMap<NodeId, u64>,
    /// The peers to which this node has sent its rollback detection counter, and that have not
    /// responded yet.
    pub(super) reporting: BTreeSet<NodeId>,
}

impl ProgressCounters {
    fn load(log: &dyn LogStore) -> Self {
        let local = LocalRecord::load(log);
        let peers = read_record(log, PEER_COUNTERS_GROUP).unwrap_or_default();
        Self { at_start: local.counter, local, peers, ..Self::default() }
    }
}

component! {
    /// The components and the state that a node uses to detect disk rollbacks and diverged
    /// replicas.
    pub(crate) struct IntegrityChecker {
        pub(super) process: Arc<Process>,
        pub(super) membership: Arc<Membership>,
        pub(super) replicas: Arc<Replicas>,
        pub(crate) health: Arc<NodeHealth>,
    } state {
        pub(super) counters: Mutex<ProgressCounters> =
            ProgressCounters::load(&*replicas.stores.log).into(),
        pub(crate) gate: Arc<RollbackGate> =
            RollbackGate::new(counters.lock().local.rolled_back.clone()).into(),
        /// The groups for which this node is currently saving a copy of a diverged replica. The
        /// data of such a replica must not be deleted until the copy is complete.
        pub(crate) copying: Mutex<BTreeSet<GroupId>>,
        /// The groups whose local replica differs from a peer's replica, with no majority to decide
        /// which is correct. Each value is the time at which the group's alarm expires.
        pub(super) disputed: Mutex<BTreeMap<GroupId, Instant>>,
        /// Lock that is held while a copy of a diverged replica is saved, deleted, or used to
        /// recover messages.
        pub(super) quarantine_lock: tokio::sync::Mutex<()>,
        /// Wakes the background task that exchanges the rollback detection counters and updates the
        /// alarms.
        pub(super) changed: Notify,
    }
}

impl IntegrityChecker {
    /// Sends a check to a peer. Returns `None` if the peer rejects it or does not respond in time.
    pub(super) async fn ask<R: Request>(&self, peer: NodeId, request: R) -> Option<R::Response> {
        let (network, deadline) = (&*self.membership.network, Instant::now() + CHECK_TIMEOUT);
        Encoded::new(&request).send(network, peer, Lane::Urgent, deadline).await.ok()
    }

    /// Returns the `ReplicaGate` of a local replica. The gate blocks the replica's Raft RPCs with a
    /// peer until that peer has checked this node for a disk rollback.
    pub(crate) fn replica_gate(&self, group: GroupId, incarnation: u32) -> ReplicaGate {
        ReplicaGate { gate: Arc::clone(&self.gate), group, incarnation }
    }
}

/// Resets a stopped node's counters for detecting disk rollbacks. Called when an operator has
/// accepted the current contents of the node's disk.
///
/// Adds the rollback `marks`, and keeps only those of the `intact` groups, where nothing else keeps
/// a replica from voting. The node's own counter moves to at least `wall_ms`, which exceeds the
/// values that peers remember.
pub(crate) async fn reset_counters(
    log: &dyn LogStore,
    wall_ms: u64,
    marks: BTreeMap<GroupId, u32>,
    intact: &BTreeSet<GroupId>,
) -> Result<(), Error> {
    let mut own = LocalRecord::load(log);
    own.counter = own.counter.max(wall_ms);
    own.rolled_back.extend(marks);
    own.rolled_back.retain(|group, _| {
        intact.contains(group) || (*group == RollbackGate::FORGOTTEN_REPLICAS && !intact.is_empty())
    });
    replace_record(log, LOCAL_COUNTER_GROUP, &own).await?;
    replace_record(log, PEER_COUNTERS_GROUP, &PeerRecord::new()).await
}

/// Reads a record that `write_record` saved in the log store. Such records are stored in place of
/// the Raft vote of a reserved group id.
pub(super) fn read_record<T: DeserializeOwned>(log: &dyn LogStore, group: GroupId) -> Option<T> {
    rmp_serde::from_slice(&log.group(group).vote?).ok()
}

/// Saves `record` in the log store, and waits until it is durable. `group` is a reserved group id,
/// and the record is stored in place of that group's Raft vote.
pub(super) async fn write_record(
    log: &dyn LogStore,
    group: GroupId,
    record: &(impl Serialize + Sync),
) -> Result<(), Error> {
    let bytes = rmp_serde::to_vec(record).expect("serializing plain data to memory cannot fail");
    write_durably(log, |log, done| log.save_vote(group, bytes.into(), done)).await
}

/// Like [`write_record`], for a group that holds nothing but the record.
pub(super) async fn replace_record(
    log: &dyn LogStore,
    group: GroupId,
    record: &(impl Serialize + Sync),
) -> Result<(), Error> {
    // The log store rejects writes to a group with corrupt records, so delete the group before
    // writing the new record.
    if log.corruption(group).is_some() {
        write_durably(log, |log, done| log.drop_group(group, done)).await?;
    }
    write_record(log, group, record).await
}
