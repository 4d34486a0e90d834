//! Admin RPC messages between nodes.
//!
//! A message is the service tag [`service_tag::ADMIN`], a version byte, and MessagePack with named
//! fields. Named fields let a release ignore the fields that the next release adds.

use bytes::Bytes;
use heliograph_cluster_api::admin::{
    Alarm, Backlog, BackupSnapshot, CertificateExpiry, ClockAction, ClusterStatus, DeadLetter,
    DeadLetterAction, DiskUsage, PendingSnapshot, RebalanceProgress,
};
use heliograph_storage::BlobId;
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_bytes::ByteBuf;

use crate::{rpc::service_tag, traffic::TrafficReport};

/// Version of the admin RPC format.
const VERSION: u8 = 1;

/// An admin request to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminRequest {
    /// Requests the node's status report.
    Report,
    /// Starts a rebalance. Sent to the leader of the metadata group.
    Rebalance,
    /// Waits for a short time until the group has finished writing its checkpoint or snapshot. Sent
    /// to the group's leader.
    WaitUntilIdle {
        /// The id of the Raft group.
        group: u32,
    },
    /// Makes a shard stop sending messages to other shards while a backup starts its snapshots.
    /// Sent to the shard's leader.
    PauseOutbox {
        /// The id of the shard's Raft group.
        group: u32,
    },
    /// Captures a group's current state and starts writing it as a backup snapshot. Sent to the
    /// group's leader.
    Freeze {
        /// The id of the Raft group.
        group: u32,
    },
    /// Lets a shard send messages to other shards again after a pause for a backup. Sent to the
    /// shard's leader.
    ResumeOutbox {
        /// The id of the shard's Raft group.
        group: u32,
    },
    /// Waits until the node has written a backup snapshot that it started.
    WaitForSnapshot {
        /// Identifies the backup snapshot that is being written.
        cut: PendingSnapshot,
    },
    /// Reads a chunk of a backup snapshot that the node stores.
    ReadChunk {
        /// The snapshot to read.
        snapshot: BackupSnapshot,
        /// The byte offset of the chunk in the snapshot.
        offset: u64,
    },
    /// Lists the blobs that are missing from every replica. Sent to the shard's leader.
    ListLostBlobs {
        /// The id of the shard.
        shard: u16,
    },
    /// Marks blobs as permanently lost, if they are still missing from every replica. Sent to the
    /// shard's leader.
    AcceptBlobLoss {
        /// The id of the shard.
        shard: u16,
        /// The blobs whose loss the operator has confirmed.
        blobs: Vec<BlobId>,
    },
    /// Resolves a jump of the wall clock. The request confirms or resets the date by which a shard
    /// expires data. Sent to the shard's leader.
    AdjustClock {
        /// The id of the shard.
        shard: u16,
        /// Whether to confirm or reset the date that the shard uses to expire data.
        action: ClockAction,
    },
    /// Lists the node's issues that need an operator, such as dead letters.
    ListPendingIssues,
    /// Retries or discards dead letters. Sent to the shard's leader.
    Resolve {
        /// The id of the shard.
        shard: u16,
        /// The number of the dead letter, or `None` for all dead letters of the shard.
        number: Option<u64>,
        /// The action to apply to the selected dead letters.
        action: DeadLetterAction,
    },
    /// Requests the status of the whole cluster.
    Status,
    /// Requests the current number of shards. Sent to the leader of the metadata group.
    ShardCount,
}

/// The response to an [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminResponse {
    /// The response to [`AdminRequest::Report`].
    Report(Box<NodeReport>),
    /// The rebalancing of replicas that [`AdminRequest::Rebalance`] requested has started.
    Started,
    /// The request had no effect because this node does not lead the group.
    NotLeader,
    /// The response to [`AdminRequest::WaitUntilIdle`]. Contains `false` if the group is still
    /// writing a checkpoint or a snapshot, and `true` otherwise.
    Idle(bool),
    /// The shard has stopped sending messages to other shards. The pause ends with a `ResumeOutbox`
    /// request, or after `BARRIER_TTL`.
    OutboxPaused,
    /// The group's state has been captured for the backup, and is being written as a snapshot.
    Frozen(PendingSnapshot),
    /// The response to [`AdminRequest::ResumeOutbox`]. Contains `true` if the shard's messages to
    /// other shards stayed paused until now, without a change of leader.
    OutboxResumed(bool),
    /// The backup snapshot has been written.
    SnapshotWritten(BackupSnapshot),
    /// The backup snapshot could not be written. Contains the error message.
    SnapshotFailed(String),
    /// The snapshot bytes requested by [`AdminRequest::ReadChunk`].
    Chunk(ByteBuf),
    /// The requested backup snapshot does not exist on this node, or has been deleted.
    SnapshotNotFound,
    /// The response to [`AdminRequest::ListLostBlobs`], in ascending order.
    LostBlobs(Vec<BlobId>),
    /// The number of blobs that [`AdminRequest::AcceptBlobLoss`] marked as permanently lost.
    /// Contains `None` if a replica that may have a copy did not respond.
    BlobLossAccepted(Option<u64>),
    /// The response to [`AdminRequest::AdjustClock`]: `true` if the shard's date changed.
    ClockAdjusted(bool),
    /// [`AdminRequest::AdjustClock`] failed because no majority of the nodes agrees on the time.
    ClocksDisagree,
    /// The node's problems that an operator must resolve, in response to
    /// [`AdminRequest::ListPendingIssues`].
    PendingIssues(NodePendingIssues),
    /// The number of dead letters that [`AdminRequest::Resolve`] retried or discarded.
    Resolved(u64),
    /// The response to [`AdminRequest::Status`].
    Status(Box<ClusterStatus>),
    /// The number of shards, or `None` while a split is creating a shard.
    ShardCount(Option<u16>),
}

/// One node's issues that need an operator.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodePendingIssues {
    /// The shards that the node leads, and whose dead letters this report covers.
    pub(crate) shards: Vec<u16>,
    /// The dead letters of the shards that the node leads.
    pub(crate) dead_letters: Vec<DeadLetter>,
    /// The number of dead-lettered messages that are not listed because the report reached its size
    /// limit.
    pub(crate) omitted: u64,
    /// Whether the node is low on disk space.
    pub(crate) is_low_on_space: bool,
}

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
    /// Whether the replica still lacks entries that it missed during a restart or a disk stall.
    pub(crate) is_catching_up: bool,
    /// The shard's waiting messages. Reported only by a leader that has counted them.
    pub(crate) backlog: Option<Backlog>,
}

/// Encodes a message, prefixed with the service tag and the version byte.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let mut buffer = service_tag::buffer(service_tag::ADMIN, 64);
    buffer.push(VERSION);
    let mut serializer = rmp_serde::Serializer::new(&mut buffer).with_struct_map();
    message.serialize(&mut serializer).expect("serializing plain data to memory cannot fail");
    buffer.into()
}

/// Decodes a message whose service tag has been removed. Returns `None` for an unknown version or a
/// malformed message.
pub(crate) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (version, message) = body.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(message).ok())?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn report() -> NodeReport {
        let group = GroupReport { group: 1, term: 2, learners: vec![(3, None)], ..<_>::default() };
        NodeReport { version: "1".into(), groups: vec![group], ..NodeReport::default() }
    }

    #[test]
    fn messages_round_trip_and_unknown_ones_are_rejected() {
        let bytes = encode(&AdminRequest::Report);
        assert_eq!(bytes.as_ref(), b"\x04\x01\xA6Report");
        let response = AdminResponse::Report(report().into());
        let (kind, body) = service_tag::split(encode(&response)).unwrap();
        assert_eq!(kind, service_tag::ADMIN);
        assert_eq!(decode::<AdminResponse>(&body), Some(response));
        assert_eq!(decode::<AdminRequest>(&[]), None);
        assert_eq!(decode::<AdminRequest>(&[2, 0x93]), None);
        assert_eq!(decode::<AdminRequest>(b"\x01\xA5Other"), None);
    }

    #[test]
    fn fields_from_newer_release_are_ignored() {
        #[derive(Serialize)]
        struct FutureReport {
            #[serde(flatten)]
            known: NodeReport,
            new_field: u8,
        }
        let future = FutureReport { known: report(), new_field: 9 };
        let bytes = encode(&future);
        assert_eq!(decode::<NodeReport>(&bytes[1..]), Some(report()));
    }
}
