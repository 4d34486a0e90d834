//! Helpers for [`crate::tests::allocations`], which counts the memory allocations needed to
//! replicate a batch of commands and write it to the log.

use bytes::Bytes;
use heliograph_storage::GroupId;
use openraft::{EntryPayload, entry::RaftEntry};

use super::{
    log_store::{decode_payload, encode_payload},
    rpc::*,
    types::{CommittedLeaderId, Entry, EntryData, LogId, Vote},
};
use crate::rpc::service_tag;

fn log_id(index: u64) -> LogId {
    LogId { leader_id: CommittedLeaderId::new(3), index }
}

/// Encodes an `AppendEntries` request that carries one batch.
pub(crate) fn encode_append(group: GroupId, batch: Bytes) -> Bytes {
    let size_hint = batch.len() + 64;
    let request = AppendRequest {
        vote: Vote::new(3, 1),
        prev_log_id: Some(log_id(6)),
        entries: vec![Entry::new(log_id(7), EntryPayload::Normal(EntryData(batch)))],
        leader_commit: Some(log_id(6)),
    };
    encode_request(RpcKind::Append, RpcTarget { group, incarnation: 1 }, &request, size_hint)
}

/// Decodes an `AppendEntries` request and returns its batches.
pub(crate) fn decode_append(request: Bytes) -> Vec<Bytes> {
    let (_, body) = service_tag::split(request).unwrap();
    let (_, _, body) = decode_header(body).unwrap();
    let request: AppendRequest = decode(&body).unwrap();
    let batch = |entry: Entry| match entry.payload {
        EntryPayload::Normal(EntryData(bytes)) => bytes,
        other => panic!("expected a command batch, got {other:?}"),
    };
    request.entries.into_iter().map(batch).collect()
}

/// Encodes a batch as a log payload and decodes it again.
pub(crate) fn round_trip_log_payload(batch: &Bytes) {
    let payload = encode_payload(EntryPayload::Normal(EntryData(batch.clone()))).unwrap();
    assert!(matches!(decode_payload(payload), Ok(EntryPayload::Normal(EntryData(_)))));
}
