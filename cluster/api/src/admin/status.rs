//! What status tells: plain data, the same in JSON as here. Fields are added, never renamed.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Alarm, NodeNumber, RebalanceProgress};
use crate::Setting;

/// The cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterStatus {
    /// 32 hexadecimal digits.
    pub cluster_id: String,
    /// Counts changes of the registry and the shard map.
    pub topology_version: u64,
    /// The node that answers.
    #[serde(rename = "answered_by")]
    pub reported_by: NodeNumber,
    /// The worst of what follows.
    pub health: ClusterHealth,
    /// The registered nodes, by id.
    pub nodes: Vec<NodeStatus>,
    /// Meta first, then the shards.
    pub groups: Vec<GroupStatus>,
    /// Replicas on their way to another node.
    pub moves: Vec<MoveStatus>,
    /// How far the cluster is with moving replicas to where they should be; none while nobody
    /// decides that.
    #[serde(default)]
    pub progress: Option<RebalanceProgress>,
    /// What operators may change while it runs, as it is.
    #[serde(default)]
    pub settings: Vec<Setting>,
    /// None unless a node knows features that the cluster has not switched on.
    #[serde(default)]
    pub upgrade: Option<UpgradeStatus>,
    /// The active alarms of all nodes that responded.
    #[serde(default)]
    pub alarms: Vec<Alarm>,
    /// Why the cluster is not healthy, one cause per entry. Empty if it is healthy.
    #[serde(default)]
    pub reasons: Vec<String>,
}

/// An upgrade that its operator has not declared finished: nodes may go back to the release before.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpgradeStatus {
    /// Members that run an older release than others.
    pub older: Vec<NodeNumber>,
    /// Members that do not answer, and so may. Without either it can be finished.
    #[serde(rename = "silent")]
    pub unreachable: Vec<NodeNumber>,
}

/// How the cluster does as a whole.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum ClusterHealth {
    /// Every group has a leader and its configured number of voters, and all voters are healthy.
    Healthy,
    /// Every group has a leader, but a replica or node is missing or an alarm is active.
    Degraded,
    /// Some group has no leader: its mailboxes take nothing.
    Unavailable,
}

impl fmt::Display for ClusterHealth {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unavailable => "unavailable",
        })
    }
}

/// One registered node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeStatus {
    /// Its id.
    pub id: NodeNumber,
    /// Where its peers reach it.
    pub address: String,
    /// The failure domain it stands in; empty where none was given.
    pub zone: String,
    /// What the registry says of it.
    pub state: NodeState,
    /// Whether it answers.
    pub liveness: Liveness,
    /// For how long the answering node has heard nothing of it, in milliseconds; none while it
    /// is live, or when it was never heard.
    pub silent_ms: Option<u64>,
    /// The release it runs; none when it does not answer.
    pub version: Option<String>,
    /// Whether it serves clients.
    pub ready: bool,
    /// Why it does not; none when it does.
    pub reason: Option<String>,
    /// How many groups it leads.
    #[serde(rename = "leads")]
    pub leader_count: u32,
    /// How many groups it holds a replica of.
    #[serde(rename = "holds")]
    pub replica_count: u32,
    /// Bytes free on its data directory's file system.
    pub disk_free_bytes: Option<u64>,
    /// Bytes of its log on disk.
    pub log_bytes: Option<u64>,
    /// What it serves with; none when it does not answer.
    #[serde(default)]
    pub certificates: Vec<CertificateExpiry>,
}

/// Until when one of a node's certificates is good.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CertificateExpiry {
    /// Which.
    pub kind: CertificateKind,
    /// In seconds since the Unix epoch.
    #[serde(rename = "end")]
    pub not_after: u64,
}

/// What a certificate is for, and with that who renews it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum CertificateKind {
    /// It proves the node to its peers.
    Peer,
    /// That of the peers' authority; of several the first to end.
    Ca,
    /// It proves the node to clients, and is read from a file.
    Client,
    /// It proves the node to clients, and the cluster gets it by ACME.
    Acme,
}

impl fmt::Display for CertificateKind {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Peer => "peer",
            Self::Ca => "ca",
            Self::Client => "client",
            Self::Acme => "acme",
        })
    }
}

/// What the registry says of a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum NodeState {
    /// It may join and has not yet.
    Invited,
    /// It takes its part.
    Active,
    /// It leads nothing and keeps its replicas.
    Draining,
    /// Its replicas move away; then it is removed.
    Leaving,
    /// It leads nothing and keeps its replicas until it is restarted.
    Restarting,
}

impl fmt::Display for NodeState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Invited => "invited",
            Self::Active => "active",
            Self::Draining => "draining",
            Self::Leaving => "leaving",
            Self::Restarting => "restarting",
        })
    }
}

/// Whether a node answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Liveness {
    /// It answered this question.
    Live,
    /// It did not, and was heard not long ago.
    Suspected,
    /// It has been silent for a while, or was never heard by the answering node.
    Gone,
}

impl fmt::Display for Liveness {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.pad(match self {
            Self::Live => "live",
            Self::Suspected => "suspected",
            Self::Gone => "gone",
        })
    }
}

/// One Raft group.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupStatus {
    /// 0 is meta, `shard + 1` a shard.
    pub id: u32,
    /// `"meta"` or `"shard 3"`.
    pub name: String,
    /// The node that leads and acts; none while there is none.
    pub leader: Option<NodeNumber>,
    /// The term in which that node acts.
    #[serde(default)]
    pub acting_term: Option<u64>,
    /// The highest term heard of.
    pub term: u64,
    /// Where the replicas should be, the preferred leader first.
    pub target: Vec<ReplicaStatus>,
    /// Where the voters are, as last committed and reported.
    #[serde(rename = "held")]
    pub voters: Vec<ReplicaStatus>,
    /// The voters beside the leader, as it sees them; none without one.
    #[serde(default)]
    pub followers: Vec<ReplicaLag>,
    /// Replicas that catch up and do not vote yet.
    pub learners: Vec<ReplicaLag>,
    /// The index up to which the group's log is committed, as far as anybody answers.
    pub commit_index: Option<u64>,
    /// Voters that answered.
    pub live: Vec<NodeNumber>,
    /// Voters whose replica is damaged: they have no say until it has begun anew.
    #[serde(default)]
    #[serde(rename = "damaged")]
    pub corrupt: Vec<NodeNumber>,
    /// Voters that do not count toward a healthy majority.
    #[serde(default)]
    pub unhealthy: Vec<UnhealthyReplica>,
    /// The number of voters that the group should have at least. 0 if the responding node runs a
    /// release that does not report it.
    #[serde(default)]
    pub configured_voters: usize,
}

impl GroupStatus {
    /// Returns the nodes whose voting replica is healthy.
    pub fn healthy(&self) -> impl Iterator<Item = NodeNumber> {
        // Release 0.2 reports only `live` and `damaged`.
        self.live.iter().copied().filter(|node| {
            !self.corrupt.contains(node) && self.unhealthy.iter().all(|other| other.node != *node)
        })
    }
}

/// A voting replica that cannot be relied on as a durable copy.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnhealthyReplica {
    /// The node that holds the replica.
    pub node: NodeNumber,
    /// A description of the replica's problem.
    pub reason: String,
}

/// One replica.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct ReplicaStatus {
    /// Its node.
    pub node: NodeNumber,
    /// Counts how often it began anew.
    pub incarnation: u32,
}

/// How far a replica is behind its leader.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReplicaLag {
    /// Which.
    pub replica: ReplicaStatus,
    /// How many entries it lacks; none before it has answered its leader.
    pub behind_entries: Option<u64>,
}

/// A group whose replicas are not where they should be.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MoveStatus {
    /// The group.
    pub group: u32,
    /// Replicas it is to get.
    pub adding: Vec<ReplicaStatus>,
    /// Replicas it is to lose.
    pub removing: Vec<ReplicaStatus>,
    /// The most entries that one of the new replicas lacks; none before it has answered.
    pub behind_entries: Option<u64>,
}

/// What a process tells of its disk.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DiskUsage {
    /// Bytes free on the data directory's file system.
    pub free_bytes: u64,
    /// Bytes of the log's files.
    pub log_bytes: u64,
    /// Bytes of that file system; 0 where that is not known.
    #[serde(default)]
    pub total_bytes: u64,
}

/// The reason that a node without a client certificate gives for not being ready. It is given only
/// if there is no other reason.
pub const NO_CLIENT_CERTIFICATE: &str =
    "waiting for a client certificate from the ACME certificate authority";

/// What a node's process knows of itself and of the machine it is on.
pub trait Host: fmt::Debug + Send + Sync + 'static {
    /// The release that runs.
    fn version(&self) -> &str;

    /// How the disk does; none when that cannot be told. Blocks for a few system calls.
    fn disk_usage(&self) -> Option<DiskUsage>;

    /// The certificates that the process serves with.
    fn certificates(&self) -> Vec<CertificateExpiry> {
        Vec::new()
    }

    /// Returns whether the client port uses TLS and has no certificate to present yet.
    fn lacks_client_certificate(&self) -> bool {
        false
    }
}

/// The host of nodes without a process of their own: in simulations and tests.
#[derive(Debug)]
pub struct NullHost;

impl Host for NullHost {
    fn version(&self) -> &str {
        env!("CARGO_PKG_VERSION")
    }

    fn disk_usage(&self) -> Option<DiskUsage> {
        None
    }
}

/// A copy of a group that its leader has begun for a backup.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingSnapshot {
    /// 0 is meta, `shard + 1` a shard.
    pub group: u32,
    /// Who writes it.
    pub node: NodeNumber,
    /// Log position and membership that it has, hexadecimal.
    pub applied: String,
}

/// A piece of a blob that a group holds.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct BlobChunkRef {
    /// `shard + 1`.
    pub group: u32,
    /// The blob's name in the group, hexadecimal.
    pub blob: String,
    /// Which piece, from 0.
    #[serde(rename = "piece")]
    pub chunk: u32,
}

/// A snapshot that its group's leader keeps to be read: everything that was accepted before it was
/// asked for is in it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupSnapshot {
    /// 0 is meta, `shard + 1` a shard.
    pub group: u32,
    /// Who keeps it.
    pub node: NodeNumber,
    /// Its number there.
    pub id: u64,
    /// The term of the last entry of the group's log that is in it.
    pub term: u64,
    /// The index of that entry.
    pub index: u64,
    /// Log position and membership as the snapshot has them, hexadecimal.
    pub applied: String,
    /// Its length.
    pub bytes: u64,
}
