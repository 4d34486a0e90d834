//! What nodes ask each other for their operators. Behind the envelope [`service_tag::ADMIN`] and a
//! version byte: MessagePack with named fields, so that neighbouring releases understand each
//! other's additions.

use bytes::Bytes;
use heliograph_cluster_api::admin::{
    Alarm, BackupSnapshot, CertificateExpiry, ClockAction, ClusterStatus, DeadLetter,
    DeadLetterAction, DiskUsage, PendingSnapshot, RebalanceProgress,
};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_bytes::ByteBuf;

use crate::rpc::service_tag;

/// The version of these messages.
const VERSION: u8 = 1;

/// A question to a peer.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminRequest {
    /// How do you do?
    Report,
    /// Even the load out now. To the leader of meta.
    Rebalance,
    /// Does nobody write this group's files? To its leader, as the next three.
    #[serde(rename = "Rest")]
    WaitUntilIdle {
        /// Which.
        group: u32,
    },
    /// Hold back what entities of this shard tell those of others.
    #[serde(rename = "Hold")]
    PauseOutbox {
        /// The shard's group.
        group: u32,
    },
    /// Begin a copy of this group.
    Freeze {
        /// Which.
        group: u32,
    },
    /// Let messages go on.
    #[serde(rename = "Release")]
    ResumeOutbox {
        /// The shard's group.
        group: u32,
    },
    /// Tell when a copy that you began is written.
    #[serde(rename = "Copy")]
    WaitForSnapshot {
        /// Which.
        cut: PendingSnapshot,
    },
    /// Read a piece of a copy that you keep.
    #[serde(rename = "Piece")]
    ReadChunk {
        /// Which.
        #[serde(rename = "copy")]
        snapshot: BackupSnapshot,
        /// From where.
        offset: u64,
    },
    /// Asks the leader of a shard to write off a batch of lost blobs.
    AcceptBlobLoss {
        /// The shard.
        shard: u16,
    },
    /// Confirms or resets a shard's date. Sent to the shard's leader.
    AdjustClock {
        /// The shard.
        shard: u16,
        /// The operator's decision.
        action: ClockAction,
    },
    /// What waits for a person with you?
    #[serde(rename = "Stuck")]
    ListPendingIssues,
    /// Decide about messages that were set aside. To the leader of their shard.
    Resolve {
        /// Which shard.
        shard: u16,
        /// Which message; all for `None`.
        number: Option<u64>,
        /// What becomes of it.
        #[serde(rename = "how")]
        action: DeadLetterAction,
    },
    /// Compose the cluster's status. Release 0.2 rejects this request.
    Status,
}

/// The answer to an [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminResponse {
    /// To [`AdminRequest::Report`].
    Report(NodeReport),
    /// To [`AdminRequest::Rebalance`]: it has begun.
    #[serde(rename = "Begun")]
    Started,
    /// Nothing was done, another node leads.
    NotLeader,
    /// To [`AdminRequest::WaitUntilIdle`]: whether it is so.
    #[serde(rename = "Rests")]
    Idle(bool),
    /// To [`AdminRequest::PauseOutbox`]: from now on, for some seconds at most.
    #[serde(rename = "Held")]
    OutboxPaused,
    /// To [`AdminRequest::Freeze`]: the rows stand still, and are written.
    Frozen(PendingSnapshot),
    /// To [`AdminRequest::ResumeOutbox`]: whether they were held back until now, by one leader.
    #[serde(rename = "Released")]
    OutboxResumed(bool),
    /// To [`AdminRequest::WaitForSnapshot`]: it is written.
    #[serde(rename = "Copied")]
    SnapshotWritten(BackupSnapshot),
    /// To [`AdminRequest::WaitForSnapshot`]: it could not be written.
    #[serde(rename = "CopyFailed")]
    SnapshotFailed(String),
    /// To [`AdminRequest::ReadChunk`].
    #[serde(rename = "Piece")]
    Chunk(ByteBuf),
    /// To [`AdminRequest::WaitForSnapshot`] and [`AdminRequest::ReadChunk`]: it is not kept (any more).
    #[serde(rename = "Gone")]
    SnapshotNotFound,
    /// The number of blobs that [`AdminRequest::AcceptBlobLoss`] wrote off; `None` if a replica
    /// that may have a copy did not respond.
    BlobLossAccepted(Option<u64>),
    /// To [`AdminRequest::AdjustClock`]: whether the shard's date changed.
    ClockAdjusted(bool),
    /// To [`AdminRequest::AdjustClock`]: no majority of the nodes agrees on the time.
    ClocksDisagree,
    /// To [`AdminRequest::ListPendingIssues`].
    #[serde(rename = "Stuck")]
    PendingIssues(NodePendingIssues),
    /// To [`AdminRequest::Resolve`]: so many messages it was about.
    Resolved(u64),
    /// The response to [`AdminRequest::Status`].
    Status(Box<ClusterStatus>),
}

/// What waits for a person on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodePendingIssues {
    /// The shards that it leads: it tells of all their messages.
    pub(crate) shards: Vec<u16>,
    /// Messages that were set aside.
    #[serde(rename = "messages")]
    pub(crate) dead_letters: Vec<DeadLetter>,
    /// How many more there are.
    #[serde(rename = "more")]
    pub(crate) omitted: u64,
    /// Whether it is short of disk space.
    #[serde(rename = "is_short")]
    pub(crate) is_low_on_space: bool,
}

/// What a node tells of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The release it runs.
    pub(crate) version: String,
    /// The random number of its process.
    #[serde(default)]
    #[serde(rename = "boot")]
    pub(crate) boot_id: u64,
    /// Why it does not serve.
    #[serde(rename = "not_ready")]
    pub(crate) not_ready_reason: Option<String>,
    pub(crate) disk: Option<DiskUsage>,
    /// The features it knows.
    #[serde(default)]
    pub(crate) features: u64,
    /// What it serves with.
    #[serde(default)]
    pub(crate) certificates: Vec<CertificateExpiry>,
    /// Its replicas.
    pub(crate) groups: Vec<GroupReport>,
    /// How far the cluster is with moving replicas, where this node decides that.
    #[serde(default)]
    pub(crate) progress: Option<RebalanceProgress>,
    /// Groups whose replica here is damaged and has not begun anew.
    #[serde(default)]
    #[serde(rename = "damaged")]
    pub(crate) corrupt_groups: Vec<u32>,
    /// The node's active alarms.
    #[serde(default)]
    pub(crate) alarms: Vec<Alarm>,
    /// Whether a write or sync has failed.
    #[serde(default)]
    pub(crate) disk_failed: bool,
    /// Whether the sync that was requested for this report did not return in time.
    #[serde(default)]
    pub(crate) sync_pending: bool,
    /// The members from which the node receives no heartbeats.
    #[serde(default)]
    pub(crate) silent_peers: Vec<NodeId>,
}

/// What a node tells of one of its replicas.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupReport {
    pub(crate) group: u32,
    pub(crate) term: u64,
    /// Whom it follows.
    pub(crate) leader: Option<NodeId>,
    /// Whether it may act as leader now.
    #[serde(rename = "acts")]
    pub(crate) is_active_leader: bool,
    /// The committed index it knows of.
    #[serde(rename = "committed")]
    pub(crate) commit_index: Option<u64>,
    /// The last index of its log.
    #[serde(rename = "last")]
    pub(crate) last_log_index: Option<u64>,
    /// As a leader: the replicas that do not vote, by Raft id, and up to where their logs agree.
    pub(crate) learners: Vec<(u64, Option<u64>)>,
    /// As a leader: the same of those that vote, itself among them.
    #[serde(default)]
    pub(crate) voters: Vec<(u64, Option<u64>)>,
    /// Whether the replica still lacks entries that it missed during a restart or a disk stall.
    #[serde(default)]
    pub(crate) is_catching_up: bool,
}

/// Encodes with the envelope.
pub(crate) fn encode(message: &impl Serialize) -> Bytes {
    let mut buffer = service_tag::buffer(service_tag::ADMIN, 64);
    buffer.push(VERSION);
    let mut serializer = rmp_serde::Serializer::new(&mut buffer).with_struct_map();
    message.serialize(&mut serializer).expect("plain data encodes into memory");
    buffer.into()
}

/// Reads what follows the envelope; `None` for bytes this build does not know.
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
        let response = AdminResponse::Report(report());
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
            version: &'static str,
            #[serde(rename = "not_ready")]
            not_ready_reason: Option<String>,
            disk: Option<DiskUsage>,
            groups: Vec<GroupReport>,
            #[serde(rename = "addition")]
            new_field: u8,
        }
        let groups = report().groups;
        let future =
            FutureReport { version: "1", not_ready_reason: None, disk: None, groups, new_field: 9 };
        let bytes = encode(&future);
        assert_eq!(decode::<NodeReport>(&bytes[1..]), Some(report()));
    }
}
