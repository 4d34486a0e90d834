//! What nodes ask each other for their operators. Behind the envelope [`envelope::ADMIN`] and a
//! version byte: MessagePack with named fields, so that neighbouring releases understand each
//! other's additions.

use bytes::Bytes;
use heliograph_contracts::admin::{
    Alarm, CertificateEnd, ClockAction, ClusterStatus, DiskUse, GroupCopy, GroupCut, Progress,
    Resolution, StuckMessage,
};
use heliograph_transport::NodeId;
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use serde_bytes::ByteBuf;

use crate::envelope;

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
    Rest {
        /// Which.
        group: u32,
    },
    /// Hold back what entities of this shard tell those of others.
    Hold {
        /// The shard's group.
        group: u32,
    },
    /// Begin a copy of this group.
    Freeze {
        /// Which.
        group: u32,
    },
    /// Let messages go on.
    Release {
        /// The shard's group.
        group: u32,
    },
    /// Tell when a copy that you began is written.
    Copy {
        /// Which.
        cut: GroupCut,
    },
    /// Read a piece of a copy that you keep.
    Piece {
        /// Which.
        copy: GroupCopy,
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
    Stuck,
    /// Decide about messages that were set aside. To the leader of their shard.
    Resolve {
        /// Which shard.
        shard: u16,
        /// Which message; all for `None`.
        number: Option<u64>,
        /// What becomes of it.
        how: Resolution,
    },
    /// Compose the cluster's status. Release 0.2 rejects this request.
    Status,
}

/// The answer to an [`AdminRequest`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AdminAnswer {
    /// To [`AdminRequest::Report`].
    Report(NodeReport),
    /// To [`AdminRequest::Rebalance`]: it has begun.
    Begun,
    /// Nothing was done, another node leads.
    NotLeader,
    /// To [`AdminRequest::Rest`]: whether it is so.
    Rests(bool),
    /// To [`AdminRequest::Hold`]: from now on, for some seconds at most.
    Held,
    /// To [`AdminRequest::Freeze`]: the rows stand still, and are written.
    Frozen(GroupCut),
    /// To [`AdminRequest::Release`]: whether they were held back until now, by one leader.
    Released(bool),
    /// To [`AdminRequest::Copy`]: it is written.
    Copied(GroupCopy),
    /// To [`AdminRequest::Copy`]: it could not be written.
    CopyFailed(String),
    /// To [`AdminRequest::Piece`].
    Piece(ByteBuf),
    /// To [`AdminRequest::Copy`] and [`AdminRequest::Piece`]: it is not kept (any more).
    Gone,
    /// The number of blobs that [`AdminRequest::AcceptBlobLoss`] wrote off; `None` if a replica
    /// that may have a copy did not respond.
    BlobLossAccepted(Option<u64>),
    /// To [`AdminRequest::AdjustClock`]: whether the shard's date changed.
    ClockAdjusted(bool),
    /// To [`AdminRequest::AdjustClock`]: no majority of the nodes agrees on the time.
    ClocksDisagree,
    /// To [`AdminRequest::Stuck`].
    Stuck(NodeStuck),
    /// To [`AdminRequest::Resolve`]: so many messages it was about.
    Resolved(u64),
    /// The response to [`AdminRequest::Status`].
    Status(Box<ClusterStatus>),
}

/// What waits for a person on one node.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeStuck {
    /// The shards that it leads: it tells of all their messages.
    pub(crate) shards: Vec<u16>,
    /// Messages that were set aside.
    pub(crate) messages: Vec<StuckMessage>,
    /// How many more there are.
    pub(crate) more: u64,
    /// Whether it is short of disk space.
    pub(crate) is_short: bool,
}

/// What a node tells of itself.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct NodeReport {
    /// The release it runs.
    pub(crate) version: String,
    /// The random number of its process.
    #[serde(default)]
    pub(crate) boot: u64,
    /// Why it does not serve.
    pub(crate) not_ready: Option<String>,
    pub(crate) disk: Option<DiskUse>,
    /// The features it knows.
    #[serde(default)]
    pub(crate) features: u64,
    /// What it serves with.
    #[serde(default)]
    pub(crate) certificates: Vec<CertificateEnd>,
    /// Its replicas.
    pub(crate) groups: Vec<GroupReport>,
    /// How far the cluster is with moving replicas, where this node decides that.
    #[serde(default)]
    pub(crate) progress: Option<Progress>,
    /// Groups whose replica here is damaged and has not begun anew.
    #[serde(default)]
    pub(crate) damaged: Vec<u32>,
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
    pub(crate) acts: bool,
    /// The committed index it knows of.
    pub(crate) committed: Option<u64>,
    /// The last index of its log.
    pub(crate) last: Option<u64>,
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
    let mut buffer = envelope::buffer(envelope::ADMIN, 64);
    buffer.push(VERSION);
    let mut named = rmp_serde::Serializer::new(&mut buffer).with_struct_map();
    message.serialize(&mut named).expect("plain data encodes into memory");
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
    fn messages_read_back_and_strange_ones_do_not() {
        let bytes = encode(&AdminRequest::Report);
        assert_eq!(bytes.as_ref(), b"\x04\x01\xA6Report");
        let answer = AdminAnswer::Report(report());
        let (kind, body) = envelope::open(encode(&answer)).unwrap();
        assert_eq!(kind, envelope::ADMIN);
        assert_eq!(decode::<AdminAnswer>(&body), Some(answer));
        assert_eq!(decode::<AdminRequest>(&[]), None);
        assert_eq!(decode::<AdminRequest>(&[2, 0x93]), None);
        assert_eq!(decode::<AdminRequest>(b"\x01\xA5Other"), None);
    }

    #[test]
    fn fields_of_a_later_release_are_passed_over() {
        #[derive(Serialize)]
        struct Later {
            version: &'static str,
            not_ready: Option<String>,
            disk: Option<DiskUse>,
            groups: Vec<GroupReport>,
            addition: u8,
        }
        let groups = report().groups;
        let later = Later { version: "1", not_ready: None, disk: None, groups, addition: 9 };
        let bytes = encode(&later);
        assert_eq!(decode::<NodeReport>(&bytes[1..]), Some(report()));
    }
}
