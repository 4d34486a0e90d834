//! Samples of Raft's stored and wire formats, for the compatibility tests in
//! [`crate::tests::fixtures`].

use bytes::Bytes;
use heliograph_storage::GroupId;
use openraft::{EmptyNode, EntryPayload, Membership, entry::RaftEntry};
use serde::{Serialize, de::DeserializeOwned};

use super::{
    applied::AppliedState,
    log_store::{decode_payload, encode_payload},
    rpc::*,
    types::{CommittedLeaderId, Entry, EntryData, LogId, StoredMembership, Vote, raft_id},
};
use crate::tests::fixtures::compat::Format;
use heliograph_transport::NodeId;

/// An encoded sample, and a function that decodes and re-encodes bytes with the current code.
struct Sample {
    encoded: Bytes,
    reencode: fn(&[u8]) -> Option<Bytes>,
}

fn format(name: &'static str, samples: Vec<Sample>) -> Format {
    let encoded = samples.iter().map(|sample| sample.encoded.to_vec()).collect();
    let can_read = Box::new(move |index: usize, bytes: &[u8]| {
        let sample: &Sample = &samples[index];
        (sample.reencode)(bytes).as_ref() == Some(&sample.encoded)
    });
    Format { name, encoded, can_read }
}

fn sample<T: Serialize + DeserializeOwned>(message: &T) -> Sample {
    Sample { encoded: encode(message), reencode: |bytes| Some(encode(&decode::<T>(bytes)?)) }
}

fn request<T: Serialize + DeserializeOwned>(kind: RpcKind, message: &T) -> Sample {
    let reencode = |bytes: &[u8]| {
        let (kind, target, body) = decode_header(Bytes::copy_from_slice(bytes))?;
        Some(encode_request(kind, target, &decode::<T>(&body)?, 0).slice(1..))
    };
    let target = RpcTarget { group: GroupId(7), incarnation: 1 };
    Sample { encoded: encode_request(kind, target, message, 0).slice(1..), reencode }
}

fn replica(node: u16) -> u64 {
    raft_id(NodeId(node), 1)
}

fn log_id(index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(3), index }
}

fn membership() -> Membership<u64, EmptyNode> {
    let voters = [replica(1), replica(2), replica(3)].into_iter().collect();
    Membership::new_with_defaults(vec![voters], [replica(4)])
}

fn payloads() -> Vec<EntryPayload<EntryData, Membership<u64, EmptyNode>>> {
    let batch = EntryData(Bytes::from_static(&[1, 2, 3]));
    vec![EntryPayload::Blank, EntryPayload::Normal(batch), EntryPayload::Membership(membership())]
}

fn requests(vote: Vote, applied: &Bytes) -> Vec<Sample> {
    let entry = |(index, payload)| Entry::new(log_id(index), payload);
    let append = AppendRequest {
        vote,
        prev_log_id: Some(log_id(6)),
        entries: (7..).zip(payloads()).map(entry).collect(),
        leader_commit: Some(log_id(5)),
    };
    let begin = SnapshotBegin { vote, applied: applied.clone(), bytes: 300 };
    let chunk = Bytes::from_static(b"rows");
    let chunk_request = SnapshotChunk { applied: applied.clone(), offset: 9, chunk };
    let end = SnapshotEnd { vote, applied: applied.clone() };
    let transfer = TransferRequest::new(vote, replica(2), Some(log_id(9)));
    vec![
        request(RpcKind::Append, &append),
        request(RpcKind::Vote, &VoteRequest::new(vote, Some(log_id(9)))),
        request(RpcKind::PreVote, &VoteRequest::new(vote, None)),
        request(RpcKind::TransferLeader, &transfer),
        request(RpcKind::SnapshotBegin, &begin),
        request(RpcKind::SnapshotChunk, &chunk_request),
        request(RpcKind::SnapshotEnd, &end),
        request(RpcKind::Term, &()),
    ]
}

/// Returns the Raft formats and their samples.
pub(crate) fn formats() -> Vec<Format> {
    let mut vote = Vote::new(3, replica(1));
    vote.committed = true;
    let stored = StoredMembership::new(Some(log_id(2)), membership());
    let applied = AppliedState { log_id: Some(log_id(8)), membership: stored };
    let responses = vec![
        sample(&AppendResponse::Success),
        sample(&AppendResponse::Conflict),
        sample(&AppendResponse::HigherVote(vote)),
        sample(&VoteResponse::new(vote, Some(log_id(9)), true)),
        sample(&SnapshotOffset(9)),
        sample(&SnapshotResponse::new(vote)),
    ];
    let payload = |payload| Sample {
        encoded: encode_payload(payload).unwrap(),
        reencode: |bytes| encode_payload(decode_payload(Bytes::copy_from_slice(bytes)).ok()?).ok(),
    };
    vec![
        format("raft-request", requests(vote, &encode(&applied))),
        format("raft-response", responses),
        format("raft-vote", vec![sample(&vote)]),
        format("raft-applied", vec![sample(&applied)]),
        format("log-payload", payloads().into_iter().map(payload).collect()),
    ]
}
