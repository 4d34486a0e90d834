//! Wire format of Raft RPCs between nodes.
//!
//! A request is the service tag, a header, and the body as positional MessagePack. The header
//! consists of the kind byte, and the target replica's group and incarnation (big-endian `u32`).
//!
//! A response is plain MessagePack.

use bytes::{Buf, BufMut, Bytes};
use heliograph_storage::GroupId;
use openraft::raft::{AppendError, AppendResult};
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use super::types::{TypeConfig, Vote};
use crate::rpc::service_tag;

/// Buffer space reserved for the parts of a Raft request other than its entries: the header, the
/// vote and two log ids. With less space, encoding the last field would reallocate and copy the
/// whole buffer.
const FRAMING_BYTES: usize = 96;

/// The replica that a Raft RPC is addressed to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct RpcTarget {
    pub(crate) group: GroupId,
    /// The incarnation of the target replica, a number that increases each time the replica is
    /// re-seeded. A node rejects RPCs for any other incarnation, so that the old and the new
    /// replica are never counted as two voters.
    pub(crate) incarnation: u32,
}

/// The type of a Raft RPC. The discriminant is the kind byte of the header.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(crate) enum RpcKind {
    Append = 1,
    Vote = 2,
    PreVote = 3,
    TransferLeader = 4,
    SnapshotBegin = 5,
    SnapshotChunk = 6,
    SnapshotEnd = 7,
    /// Requests the term of the replica's last vote. The request has no body.
    Term = 8,
}

/// The request that starts or resumes a snapshot transfer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotBegin {
    pub(crate) vote: Vote,
    /// The last applied log id and membership of the snapshot (an encoded `AppliedState`), as
    /// stored in the snapshot's file.
    pub(crate) applied: Bytes,
    /// The size of the snapshot in bytes.
    pub(crate) bytes: u64,
}

/// One chunk of a snapshot transfer.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotChunk {
    pub(crate) applied: Bytes,
    pub(crate) offset: u64,
    pub(crate) chunk: Bytes,
}

/// The byte offset at which the receiver expects the next snapshot chunk.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotOffset(pub(crate) u64);

/// The request that ends a snapshot transfer and installs the snapshot.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct SnapshotEnd {
    pub(crate) vote: Vote,
    pub(crate) applied: Bytes,
}

/// A follower's response to an [`AppendRequest`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum AppendResponse {
    /// The follower's log matches the leader's, up to the end of the request.
    Success,
    /// The follower lacks the request's previous entry.
    Conflict,
    /// The follower has a higher vote than the sender.
    HigherVote(Vote),
}

impl From<AppendResult<TypeConfig>> for AppendResponse {
    fn from(result: AppendResult<TypeConfig>) -> Self {
        match result {
            Ok(_) => Self::Success,
            Err(AppendError::Conflict { .. }) => Self::Conflict,
            Err(AppendError::HigherVote(vote)) => Self::HigherVote(vote),
        }
    }
}

pub(crate) type AppendRequest = openraft::raft::AppendEntriesRequest<TypeConfig>;
pub(crate) type VoteRequest = openraft::raft::VoteRequest<TypeConfig>;
pub(crate) type VoteResponse = openraft::raft::VoteResponse<TypeConfig>;
pub(crate) type TransferRequest = openraft::raft::TransferLeaderRequest<TypeConfig>;
pub(crate) type TransferResponse = openraft::raft::TransferLeaderResponse<TypeConfig>;
pub(crate) type SnapshotResponse = openraft::raft::SnapshotResponse<TypeConfig>;

/// Encodes a request. `size_hint` is the size of its entries or chunk, and avoids reallocating the
/// buffer.
pub(crate) fn encode_request(
    kind: RpcKind,
    target: RpcTarget,
    request: &impl Serialize,
    size_hint: usize,
) -> Bytes {
    let mut buffer = service_tag::buffer(service_tag::RAFT, FRAMING_BYTES + size_hint);
    buffer.put_u8(kind as u8);
    buffer.put_u32(target.group.0);
    buffer.put_u32(target.incarnation);
    rmp_serde::encode::write(&mut buffer, request)
        .expect("serializing plain data to memory cannot fail");
    buffer.into()
}

/// Decodes the header of a request whose service tag has been removed, and returns it with the
/// body. Returns `None` for a truncated or unknown header.
pub(crate) fn decode_header(mut body: Bytes) -> Option<(RpcKind, RpcTarget, Bytes)> {
    let kind = RpcKind::from_repr(body.try_get_u8().ok()?)?;
    let group = GroupId(body.try_get_u32().ok()?);
    let incarnation = body.try_get_u32().ok()?;
    Some((kind, RpcTarget { group, incarnation }, body))
}

/// Returns the sender's vote, which is the first field of vote, append and snapshot requests.
pub(crate) fn peek_vote(request: &[u8]) -> Option<Vote> {
    // The request is a MessagePack array whose first element is the vote, so skip the 1-byte array
    // header.
    decode::<Vote>(request.get(1..)?)
}

/// Encodes a response as MessagePack.
pub(crate) fn encode(response: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(response).expect("serializing plain data to memory cannot fail").into()
}

/// Decodes a request body or a response. Returns `None` if the bytes are malformed.
pub(crate) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    rmp_serde::from_slice(bytes).ok()
}

/// Fuzz target: decodes `body` as a request without its service tag and as each response type, and
/// checks that valid messages round-trip.
#[cfg(any(test, fuzzing))]
pub(crate) fn fuzz(body: Bytes) {
    fn check_round_trip<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
        let Some(message) = decode::<T>(bytes) else { return };
        let encoded = encode(&message);
        let decoded = decode::<T>(&encoded).expect("an encoded message can be decoded");
        assert_eq!(encode(&decoded), encoded, "the message should round-trip unchanged");
    }
    check_round_trip::<AppendResponse>(&body);
    check_round_trip::<VoteResponse>(&body);
    check_round_trip::<TransferResponse>(&body);
    check_round_trip::<SnapshotResponse>(&body);
    check_round_trip::<SnapshotOffset>(&body);
    let Some((kind, _, request)) = decode_header(body) else { return };
    match kind {
        RpcKind::Append => check_round_trip::<AppendRequest>(&request),
        RpcKind::Vote | RpcKind::PreVote => check_round_trip::<VoteRequest>(&request),
        RpcKind::TransferLeader => check_round_trip::<TransferRequest>(&request),
        RpcKind::SnapshotBegin => check_round_trip::<SnapshotBegin>(&request),
        RpcKind::SnapshotChunk => check_round_trip::<SnapshotChunk>(&request),
        RpcKind::SnapshotEnd => check_round_trip::<SnapshotEnd>(&request),
        RpcKind::Term => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip_header(incarnation: u32) -> Vec<u8> {
        let target = RpcTarget { group: GroupId(258), incarnation };
        let bytes = encode_request(RpcKind::PreVote, target, &SnapshotOffset(7), 0);
        let (kind, decoded, payload) = decode_header(bytes.slice(1..)).unwrap();
        assert_eq!((kind, decoded), (RpcKind::PreVote, target));
        assert_eq!(decode::<SnapshotOffset>(&payload).unwrap().0, 7);
        bytes.to_vec()
    }

    #[test]
    fn header_encodes_group_and_incarnation() {
        assert_eq!(round_trip_header(5), [1, 3, 0, 0, 1, 2, 0, 0, 0, 5, 7]);
    }

    #[test]
    fn peek_vote_reads_term_from_request_prefix() {
        let vote = Vote::new(7, 1);
        let append =
            AppendRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None };
        let requests = [
            encode(&append),
            encode(&VoteRequest::new(vote, None)),
            encode(&SnapshotBegin { vote, applied: Bytes::new(), bytes: 1 }),
            encode(&SnapshotEnd { vote, applied: Bytes::new() }),
        ];
        assert_eq!(requests.map(|request| Some(peek_vote(&request)?.leader_id.term)), [Some(7); 4]);
        assert_eq!(peek_vote(&[]), None);
    }

    #[test]
    fn truncated_or_unknown_header_is_rejected() {
        for bytes in [&[][..], &[1], &[1, 0, 0, 0], &[1, 0, 0, 0, 1], &[9, 0, 0, 0, 1, 0, 0, 0, 0]]
        {
            assert!(decode_header(Bytes::copy_from_slice(bytes)).is_none(), "{bytes:?}");
        }
    }
}
