//! Cluster status and backup types.
//!
//! These types are also the admin API's JSON format, so fields may be added but never renamed.

use std::fmt;

use serde::{Deserialize, Serialize};
use strum::Display;
use utoipa::ToSchema;

use super::{
    Alarm, Backlog, DesiredStatus, NodeNumber, RebalanceProgress, Traffic, ZoneLink, ZoneStatus,
};
use crate::SettingValues;

/// The status of the whole cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ClusterStatus {
    /// The cluster id, as 32 hexadecimal digits.
    pub cluster_id: String,
    /// A random id that the cluster got when it was formed or restored, as 32 hexadecimal digits.
    /// It distinguishes clusters with the same configuration. Null until a node has been admitted.
    #[serde(default)]
    pub instance_id: Option<String>,
    /// Whether the cluster was created from a backup.
    #[serde(default)]
    pub restored: bool,
    /// A counter that increases with every change to the cluster metadata or the shard map.
    pub topology_version: u64,
    /// The node that produced this report of the cluster's status.
    #[serde(rename = "answered_by")]
    #[schema(value_type = u16)]
    pub reported_by: NodeNumber,
    /// The overall health, determined by the worst node, group or alarm.
    pub health: ClusterHealth,
    /// The registered nodes, ordered by id.
    pub nodes: Vec<NodeStatus>,
    /// All Raft groups: the metadata group first, then the shards.
    pub groups: Vec<RaftGroupStatus>,
    /// The recent traffic of the nodes that responded. `None` if no node reports its traffic.
    #[serde(default)]
    pub traffic: Option<Traffic>,
    /// The waiting messages of the shards whose backlog is known. `None` if there is no such shard.
    #[serde(default)]
    pub backlog: Option<Backlog>,
    /// Replica moves in progress.
    pub moves: Vec<MoveStatus>,
    /// The progress of rebalancing, or `None` while no node coordinates it.
    #[serde(default)]
    pub progress: Option<RebalanceProgress>,
    /// The current values of the cluster settings.
    #[serde(default)]
    pub settings: SettingValues,
    /// The unfinished upgrade, if a node supports features that the cluster has not enabled.
    #[serde(default)]
    pub upgrade: Option<UpgradeStatus>,
    /// The progress toward the desired state, or `None` if no desired state was applied.
    #[serde(default)]
    pub desired: Option<DesiredStatus>,
    /// The active alarms of all nodes that responded.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// The reasons why the cluster is not healthy. Empty if it is healthy.
    #[serde(default)]
    pub reasons: Vec<String>,
    /// The shard split that is in progress, if there is one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub split: Option<SplitStatus>,
    /// The zones, ordered by name. Absent if no node has a zone.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zones: Vec<ZoneStatus>,
    /// The network between each pair of zones. Absent if there are fewer than two zones.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub zone_links: Vec<ZoneLink>,
    /// Sentences that say whether the cluster would survive the loss of a zone, and what to do if
    /// it would not. Absent if no node has a zone.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zone_summary: Option<String>,
}

/// A shard split that is in progress.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct SplitStatus {
    /// The number of the shard that is being split.
    pub shard: u16,
    /// The number of the new shard. It is listed in `groups` once the replicas have prepared it.
    pub new_shard: u16,
}

/// An upgrade that the operator has not finished yet. Nodes can still be downgraded to the previous
/// release.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UpgradeStatus {
    /// Members that run an older release than other members.
    #[schema(value_type = Vec<u16>)]
    pub older: Vec<NodeNumber>,
    /// Cluster members that are unreachable, so their software version is unknown. The upgrade can
    /// be finished when both this list and `older` are empty.
    #[serde(rename = "silent")]
    #[schema(value_type = Vec<u16>)]
    pub unreachable: Vec<NodeNumber>,
}

/// The overall health of the cluster.
#[derive(
    Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema, Display,
)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum ClusterHealth {
    /// Every group has a leader and its configured number of voters, and all voters are healthy.
    Healthy,
    /// Every Raft group has a leader, but there is a problem: a missing replica, a missing node or
    /// an active alarm.
    Degraded,
    /// At least one group has no leader, so its mailboxes cannot accept messages.
    Unavailable,
}

/// The status of a registered node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NodeStatus {
    /// The node's id.
    #[schema(value_type = u16)]
    pub id: NodeNumber,
    /// The address at which peers reach the node.
    pub address: String,
    /// The node's failure domain. Empty if none is configured.
    pub zone: String,
    /// The node's state in the cluster metadata.
    pub state: NodeState,
    /// The reachability of a node.
    pub liveness: Liveness,
    /// Time since the reporting node last received anything from this node, in milliseconds. `None`
    /// if this node is reachable, or if nothing was ever received from it.
    pub silent_ms: Option<u64>,
    /// The node's software version, or `None` if the node is unreachable.
    pub version: Option<String>,
    /// Whether the node is ready to serve clients.
    pub ready: bool,
    /// The reason why the node is not ready, or `None` if it is ready.
    pub reason: Option<String>,
    /// The number of Raft groups that the node leads.
    #[serde(rename = "leads")]
    pub leader_count: u32,
    /// The number of replicas on the node.
    #[serde(rename = "holds")]
    pub replica_count: u32,
    /// Free space on the data directory's file system, in bytes.
    pub disk_free_bytes: Option<u64>,
    /// Size of the node's log files, in bytes.
    pub log_bytes: Option<u64>,
    /// The node's certificates. Empty if the node is unreachable.
    #[serde(default)]
    pub certificates: Vec<CertificateExpiry>,
    /// The node's recent traffic. `None` if the node is unreachable.
    #[serde(default)]
    pub traffic: Option<Traffic>,
}

/// The expiry time of one of a node's certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct CertificateExpiry {
    /// The certificate's purpose.
    pub kind: CertificateKind,
    /// The expiry time, in seconds since the Unix epoch.
    #[serde(rename = "end")]
    pub not_after: u64,
}

/// The purpose of a certificate, which also determines how it is renewed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum CertificateKind {
    /// The certificate that authenticates the node to its peers.
    Peer,
    /// The certificate of the peer certificate authority. If there are several, the first to expire
    /// is reported.
    Ca,
    /// The certificate that the node presents to clients, loaded from a file.
    Client,
    /// The certificate that the node presents to clients, obtained through ACME.
    Acme,
}

/// A node's lifecycle state in the cluster metadata.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum NodeState {
    /// The node is invited but has not joined yet.
    Invited,
    /// The node is in full service.
    Active,
    /// The node keeps its replicas but leads no groups.
    Draining,
    /// The node's replicas are moving to other nodes so that it can be removed.
    Leaving,
    /// The node is prepared for a restart. It keeps its replicas, but leads no Raft groups until it
    /// has restarted.
    Restarting,
}

impl NodeState {
    /// Returns `true` if the node is drained or leaving, so that it may stop at any moment.
    pub fn may_stop(self) -> bool {
        matches!(self, Self::Draining | Self::Restarting | Self::Leaving)
    }
}

/// The reachability of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema, Display)]
#[serde(rename_all = "kebab-case")]
#[strum(serialize_all = "kebab-case")]
pub enum Liveness {
    /// The node responded to this status request.
    Live,
    /// The node did not respond to this status request, but other traffic was received from it
    /// recently.
    Suspected,
    /// The reporting node has received nothing from this node for some time, or has never received
    /// anything from it.
    Gone,
}

/// The status of a Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct RaftGroupStatus {
    /// The Raft group id: 0 for the metadata group, `shard + 1` for a shard.
    pub id: u32,
    /// The group's display name, such as `"metadata"` or `"shard 3"`.
    pub name: String,
    /// The group's active leader, if it has one.
    #[schema(value_type = Option<u16>)]
    pub leader: Option<NodeNumber>,
    /// The Raft term of the group's active leader, if the group has one.
    #[serde(default)]
    pub acting_term: Option<u64>,
    /// The highest term that any replica reported.
    pub term: u64,
    /// The desired placement of the replicas, with the preferred leader first.
    pub target: Vec<ReplicaStatus>,
    /// The Raft group's voters, according to the latest committed membership that was reported.
    #[serde(rename = "held")]
    pub voters: Vec<ReplicaStatus>,
    /// The replication lag of the other voters, as seen by the leader. Empty if there is no leader.
    #[serde(default)]
    pub followers: Vec<ReplicaLag>,
    /// Replicas that are catching up and do not vote yet.
    pub learners: Vec<ReplicaLag>,
    /// The highest commit index that a reachable replica reported.
    pub commit_index: Option<u64>,
    /// Voters that responded to the status request.
    #[schema(value_type = Vec<u16>)]
    pub live: Vec<NodeNumber>,
    /// Voters whose replica is corrupt. Such a voter cannot vote until its data has been copied
    /// again from the leader.
    #[serde(default)]
    #[serde(rename = "damaged")]
    #[schema(value_type = Vec<u16>)]
    pub corrupt: Vec<NodeNumber>,
    /// Voters whose replica has a problem. They are not counted when checking whether a majority of
    /// the Raft group is healthy.
    #[serde(default)]
    pub unhealthy: Vec<UnhealthyReplica>,
    /// The minimum number of voters that the Raft group should have.
    #[serde(default)]
    pub configured_voters: usize,
    /// The shard's waiting messages. `None` for the metadata group, and for a shard whose leader is
    /// missing or is still counting its messages.
    #[serde(default)]
    pub backlog: Option<Backlog>,
}

impl RaftGroupStatus {
    /// Returns the nodes whose voting replica is healthy.
    pub fn healthy(&self) -> impl Iterator<Item = NodeNumber> {
        self.live
            .iter()
            .copied()
            .filter(|node| self.unhealthy.iter().all(|other| other.node != *node))
    }

    /// Returns `true` if a majority of the voters would still be healthy after node `id` stops.
    /// Those of `nodes` that [may stop](NodeState::may_stop) do not count.
    pub fn has_majority_without(&self, id: NodeNumber, nodes: &[NodeStatus]) -> bool {
        let may_stop = |id| nodes.iter().any(|node| node.id == id && node.state.may_stop());
        let others = self.healthy().filter(|node| *node != id && !may_stop(*node));
        others.count() > self.voters.len() / 2
    }

    /// Returns `true` if node `id` is one of at most 2 voters. Such a group always loses its
    /// majority when the node stops.
    pub fn always_needs(&self, id: NodeNumber) -> bool {
        self.voters.len().max(self.configured_voters) <= 2
            && self.voters.iter().any(|replica| replica.node == id)
    }
}

/// A voting replica with a problem, so that it may not hold a complete, durable copy of the data.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct UnhealthyReplica {
    /// The node that holds the replica.
    #[schema(value_type = u16)]
    pub node: NodeNumber,
    /// A description of the replica's problem.
    pub reason: String,
}

/// The identity of a replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize, ToSchema)]
pub struct ReplicaStatus {
    /// The node that holds the replica.
    #[schema(value_type = u16)]
    pub node: NodeNumber,
    /// A counter that increases each time the replica's data is discarded and copied again from the
    /// leader.
    pub incarnation: u32,
}

/// A replica's replication lag behind its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct ReplicaLag {
    /// The replica whose lag is reported.
    pub replica: ReplicaStatus,
    /// The number of log entries that the replica lacks, or `None` until it responds to the leader.
    pub behind_entries: Option<u64>,
}

/// A Raft group whose replicas are moving to their desired placement.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct MoveStatus {
    /// The Raft group id.
    pub group: u32,
    /// Replicas that are being added.
    pub adding: Vec<ReplicaStatus>,
    /// Replicas that are being removed.
    pub removing: Vec<ReplicaStatus>,
    /// The number of log entries by which the slowest new replica is behind the leader. `None`
    /// until that replica responds.
    pub behind_entries: Option<u64>,
}

/// A node's disk usage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Free space on the data directory's file system, in bytes.
    pub free_bytes: u64,
    /// Size of the node's log files, in bytes.
    pub log_bytes: u64,
    /// Total size of the data directory's file system, in bytes. 0 if unknown.
    #[serde(default)]
    pub total_bytes: u64,
    /// Number of files that can still be created on the file system.
    pub free_inodes: u64,
    /// Total number of inodes. 0 if the file system has no such limit.
    pub total_inodes: u64,
    /// Space that the files outside the data directory take, in bytes.
    pub foreign_bytes: u64,
    /// Number of inodes that the files outside the data directory take.
    pub foreign_inodes: u64,
}

/// The readiness message of a node that has no TLS certificate to present to clients yet. A node
/// reports this message only if nothing else prevents it from being ready.
pub const NO_CLIENT_CERTIFICATE: &str =
    "waiting for a client certificate from the ACME certificate authority";

/// Information about a node's process and the machine that it runs on.
pub trait NodeHost: fmt::Debug + Send + Sync + 'static {
    /// Returns the running software version.
    fn version(&self) -> &str;

    /// Returns the disk usage, or `None` if it cannot be determined. Blocks for a few system calls.
    fn disk_usage(&self) -> Option<DiskUsage>;

    /// Returns the expiry times of the certificates in use.
    fn certificates(&self) -> Vec<CertificateExpiry> {
        Vec::new()
    }

    /// Returns whether the client port uses TLS and has no certificate to present yet.
    fn lacks_client_certificate(&self) -> bool {
        false
    }
}

/// A [`NodeHost`] for simulations and tests, in which nodes do not have their own process.
#[derive(Debug)]
pub struct NullHost;

impl NodeHost for NullHost {
    fn version(&self) -> &str {
        env!("CARGO_PKG_VERSION")
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }
}

/// A backup snapshot that a Raft group's leader has started to write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct PendingSnapshot {
    /// The Raft group id: 0 for the metadata group, `shard + 1` for a shard.
    pub group: u32,
    /// The node that writes the snapshot.
    #[schema(value_type = u16)]
    pub node: NodeNumber,
    /// The snapshot's log position and membership, hex-encoded.
    pub applied: String,
}

/// A reference to one chunk of a blob.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BlobChunkRef {
    /// The id of the Raft group that stores the blob (`shard + 1`).
    pub group: u32,
    /// The blob's id, hex-encoded.
    pub blob: String,
    /// The zero-based chunk index.
    #[serde(rename = "piece")]
    pub chunk: u32,
}

/// A backup snapshot that is ready to be read from the Raft group's leader. It contains everything
/// that was accepted before the backup started.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct BackupSnapshot {
    /// The Raft group id: 0 for the metadata group, `shard + 1` for a shard.
    pub group: u32,
    /// The node that stores the snapshot.
    #[schema(value_type = u16)]
    pub node: NodeNumber,
    /// The snapshot's id on the node that stores it.
    pub id: u64,
    /// The term of the last log entry in the snapshot.
    pub term: u64,
    /// The index of the last log entry in the snapshot.
    pub index: u64,
    /// The snapshot's log position and membership, hex-encoded.
    pub applied: String,
    /// The snapshot's size in bytes.
    pub bytes: u64,
}
