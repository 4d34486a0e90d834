//! The report in which a node describes itself and its replicas.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use heliograph_cluster_api::admin::{
    Alarm, AlarmKind, Backlog, CertificateExpiry, DiskUsage, RebalanceProgress,
};
use heliograph_storage::GroupId;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize};

use crate::telemetry::traffic::TrafficReport;

/// A node's report of its own state, from which the cluster status is built.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The release that the node runs.
    pub(crate) version: String,
    /// A random number that identifies the node's current process.
    pub(crate) boot_id: u64,
    /// The reason why the node is not ready, or `None` if it is ready.
    pub(crate) not_ready_reason: Option<String>,
    pub(crate) disk: Option<DiskUsage>,
    /// The features that the node supports, as a bit set.
    pub(crate) features: u64,
    /// The expiry times of the node's TLS certificates.
    pub(crate) certificates: Vec<CertificateExpiry>,
    /// The node's recent traffic.
    pub(crate) traffic: Option<TrafficReport>,
    /// One report for each replica on the node.
    pub(crate) groups: Vec<GroupReport>,
    /// The progress of replica moves, if the node leads the metadata group.
    pub(crate) progress: Option<RebalanceProgress>,
    /// The silent members that keep their replicas because of an outage of their zone, each with
    /// the time that remains.
    pub(crate) zone_waits: BTreeMap<NodeId, Duration>,
    /// The groups whose replica on this node is corrupt and has not been re-seeded yet.
    pub(crate) corrupt_groups: Vec<u32>,
    /// The node's active alarms.
    pub(crate) alarms: Vec<Alarm>,
    /// Whether a disk write or sync has failed on the node.
    pub(crate) disk_failed: bool,
    /// Whether the disk is slow to respond. The node starts a disk sync when it builds this report,
    /// and sets this field if the sync does not finish in time.
    pub(crate) sync_pending: bool,
    /// The members from which the node receives no heartbeats.
    pub(crate) silent_peers: Vec<NodeId>,
    /// The members that have sent this node no heartbeat for the time in `replace_after`.
    pub(crate) lost_peers: Vec<NodeId>,
    /// The median round-trip time to each other zone that the node reaches, in microseconds.
    pub(crate) round_trips_us: BTreeMap<String, u64>,
}

impl NodeReport {
    /// Returns the report of the node's replica of group `id`.
    pub(super) fn group(&self, id: GroupId) -> Option<&GroupReport> {
        self.groups.iter().find(|report| report.group == id.0)
    }

    /// Returns `true` if the node's disk works and none of its replicas is corrupt.
    pub(super) fn is_intact(&self) -> bool {
        !self.disk_failed && self.corrupt_groups.is_empty()
    }

    /// Returns `true` if the node has a diverged replica, or a saved copy of one.
    pub(crate) fn has_diverged_replica(&self) -> bool {
        self.alarms.iter().any(|it| it.kind == AlarmKind::ReplicaDiverged)
    }

    /// Returns the Raft groups for which the node has found no copy of a blob.
    pub(crate) fn lost_blobs(&self) -> impl Iterator<Item = u32> {
        self.alarms.iter().filter(|it| it.kind == AlarmKind::BlobsLost).filter_map(|it| it.group)
    }
}

/// A node's report on one of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupReport {
    pub(crate) group: u32,
    pub(crate) term: u64,
    /// The group's leader, as known to this replica.
    pub(crate) leader: Option<NodeId>,
    /// Whether the replica is the leader and holds a valid lease.
    pub(crate) is_active_leader: bool,
    /// The highest log index that the replica knows to be committed.
    pub(crate) commit_index: Option<u64>,
    /// The last index in the replica's log.
    pub(crate) last_log_index: Option<u64>,
    /// The Raft id and matched log index of each learner. Reported only by a leader.
    pub(crate) learners: Vec<(u64, Option<u64>)>,
    /// The Raft id and matched log index of each voter, including the leader. Reported only by a
    /// leader.
    pub(crate) voters: Vec<(u64, Option<u64>)>,
    /// Whether the replica still lacks entries that it missed during a restart.
    pub(crate) is_catching_up: bool,
    /// The voters that lack what was committed a few seconds ago. Reported only by a leader.
    pub(crate) lagging: BTreeSet<NodeId>,
    /// The shard's waiting messages. Reported only by a leader that has counted them.
    pub(crate) backlog: Option<Backlog>,
    /// The sets of voters in the replica's committed and latest Raft memberships. There is only one
    /// set unless the voters are changing.
    pub(crate) voter_sets: Vec<Vec<NodeId>>,
}

/// Returns the median of some round-trip times, which a single busy node does not distort.
pub(super) fn median(mut times: Vec<u64>) -> Option<u64> {
    times.sort_unstable();
    times.get(times.len().checked_sub(1)? / 2).copied()
}
