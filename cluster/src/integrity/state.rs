//! The state of a node's integrity checks, and the part of it that the log stores.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
};

use heliograph_storage::{Error, GroupId, LogStore};
use heliograph_transport::NodeId;
use parking_lot::{Mutex, RwLock};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::{sync::Notify, time::Instant};

use crate::{
    health::NodeHealth,
    membership::Membership,
    metadata::group_ids::{LOCAL_COUNTER_GROUP, PEER_COUNTERS_GROUP},
    process::Process,
    raft::{ReplicaGate, RollbackGate, write_durably},
    replicas::Replicas,
};

/// This node's progress counter record, stored under [`LOCAL_COUNTER_GROUP`].
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct LocalRecord {
    pub(super) counter: u64,
    /// The persisted copy of [`RollbackGate::rolled_back`].
    pub(super) rolled_back: BTreeMap<GroupId, u32>,
}

/// Each peer's storage id and the highest progress counter seen from it. Stored under
/// [`PEER_COUNTERS_GROUP`].
pub(super) type PeerRecord = BTreeMap<NodeId, (u32, u64)>;

/// This node's progress counter and those of its peers.
#[derive(Debug, Default)]
pub(super) struct ProgressCounters {
    /// The counter that the disk held when the process started.
    pub(super) at_start: u64,
    /// This node's counter record, as last saved to disk.
    pub(super) local: LocalRecord,
    /// The highest counter value with which a peer has proved a rollback. The local counter
    /// continues above this value.
    pub(super) floor: u64,
    pub(super) peers: PeerRecord,
    /// Whether `peers` has changed since it was last saved.
    pub(super) are_peers_dirty: bool,
    /// The counter that each peer has last confirmed.
    pub(super) reported: BTreeMap<NodeId, u64>,
    /// The peers to which a report is in flight.
    pub(super) reporting: BTreeSet<NodeId>,
}

/// The inputs and the state of a node's integrity checks.
pub(crate) struct IntegrityChecker {
    pub(super) process: Arc<Process>,
    pub(super) membership: Arc<Membership>,
    pub(super) replicas: Arc<Replicas>,
    pub(super) health: Arc<NodeHealth>,
    /// Whether counters and histories are written to disk. Release 0.2.0 cannot read them.
    pub(crate) is_enabled: Arc<AtomicBool>,
    /// The groups whose diverged replica is being copied. Their data must not be dropped yet.
    pub(crate) copying: Mutex<BTreeSet<GroupId>>,
    pub(super) gate: Arc<RollbackGate>,
    pub(super) counters: Mutex<ProgressCounters>,
    /// The groups whose replica differs from a peer's while no majority decides which is right,
    /// and when each observation expires.
    pub(super) disputed: Mutex<BTreeMap<GroupId, Instant>>,
    /// Held while a quarantined copy is written, replayed or discarded.
    pub(super) quarantine_lock: tokio::sync::Mutex<()>,
    /// Wakes the monitor task.
    pub(super) changed: Notify,
}

impl IntegrityChecker {
    /// Loads the counters from the log.
    pub(crate) fn load(
        process: &Arc<Process>,
        membership: &Arc<Membership>,
        replicas: &Arc<Replicas>,
        health: &Arc<NodeHealth>,
    ) -> Self {
        let log = replicas.stores.log.as_ref();
        let local: Option<LocalRecord> = read_record(log, LOCAL_COUNTER_GROUP);
        let is_enabled = Arc::new(AtomicBool::new(local.is_some()));
        let local = local.unwrap_or_default();
        let gate = RollbackGate {
            rolled_back: RwLock::new(local.rolled_back.clone()),
            ..RollbackGate::default()
        };
        let peers = read_record(log, PEER_COUNTERS_GROUP).unwrap_or_default();
        let counters = ProgressCounters {
            at_start: local.counter,
            local,
            peers,
            ..ProgressCounters::default()
        };
        Self {
            process: Arc::clone(process),
            membership: Arc::clone(membership),
            replicas: Arc::clone(replicas),
            health: Arc::clone(health),
            is_enabled,
            copying: Mutex::default(),
            gate: Arc::new(gate),
            counters: Mutex::new(counters),
            disputed: Mutex::default(),
            quarantine_lock: tokio::sync::Mutex::default(),
            changed: Notify::new(),
        }
    }

    /// Returns the gate for the Raft RPCs of one local replica.
    pub(crate) fn replica_gate(&self, group: GroupId, incarnation: u32) -> ReplicaGate {
        ReplicaGate { gate: Arc::clone(&self.gate), group, incarnation }
    }

    pub(super) fn is_enabled(&self) -> bool {
        self.is_enabled.load(Ordering::Relaxed)
    }

    pub(super) fn enable(&self) {
        self.is_enabled.store(true, Ordering::Relaxed);
    }
}

/// Deletes the counters of a stopped node. The operator has accepted its disk as it is.
pub(crate) async fn clear_counters(log: &dyn LogStore) -> Result<(), Error> {
    for group in [LOCAL_COUNTER_GROUP, PEER_COUNTERS_GROUP] {
        if log.groups().contains(&group) {
            write_durably(log, |log, done| log.drop_group(group, done)).await?;
        }
    }
    Ok(())
}

/// Reads the record that is stored as the vote of a reserved log group.
pub(super) fn read_record<T: DeserializeOwned>(log: &dyn LogStore, group: GroupId) -> Option<T> {
    rmp_serde::from_slice(&log.group(group).vote?).ok()
}

/// Stores a record as the vote of a reserved log group, and waits until it is durable.
pub(super) async fn write_record(
    log: &dyn LogStore,
    group: GroupId,
    record: &(impl Serialize + Sync),
) -> Result<(), Error> {
    let bytes = rmp_serde::to_vec(record).expect("serializing plain data to memory cannot fail");
    write_durably(log, |log, done| log.save_vote(group, bytes.into(), done)).await
}
