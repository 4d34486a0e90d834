//! Blob RPC messages between nodes.
//!
//! A message is a version byte followed by positional MessagePack, sent over the bulk connection.
//! All requests are idempotent.

use std::ops::Range;

use bytes::Bytes;
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{Lane, Network, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use crate::rpc::service_tag;

/// Version of the blob RPC format.
const VERSION: u8 = 1;
/// Buffer space reserved for a message in addition to its chunk, in bytes.
const HEADER_BYTES: usize = 64;

/// A blob request to a node that has a replica of the group.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobRequest {
    /// Stores one chunk of a blob. The response is the `BlobResponse` variant `Stored`, `NoSpace`
    /// or `LeaseExpired`.
    Put { group: GroupId, blob: BlobId, index: u32, chunk: Bytes },
    /// Reads one chunk of a blob. The response is the `BlobResponse` variant `Chunk`, `NotFound`,
    /// `NotFoundIn`, `FileMissing` or `WrittenOff`.
    Get { group: GroupId, blob: BlobId, index: u32 },
    /// Requests the root checksum of a blob, which covers all its chunks. If `fetch_missing` is
    /// set, the replica first fetches the chunks that it lacks from other replicas. The response is
    /// `Root`.
    GetRoot { group: GroupId, blob: BlobId, chunk_count: u32, fetch_missing: bool },
    /// Asks whether the replica has applied its log up to `index` and has every blob that its data
    /// references. The response is `BlobResponse::Complete`.
    IsComplete { group: GroupId, replica: u64, index: u64 },
    /// Deletes the chunks of an aborted upload. The response is `NotFound`.
    Abort { group: GroupId, blob: BlobId, chunk_count: u32 },
}

/// The response to a [`BlobRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobResponse {
    /// The chunk is on the disk of the replica with the Raft id `replica`.
    Stored { replica: u64 },
    /// The node has too little disk space for blobs.
    NoSpace,
    /// The deadline for uploading the blob has passed. `now_ms` is the current shard time.
    LeaseExpired { now_ms: u64 },
    /// The requested chunk, still encrypted.
    Chunk(Bytes),
    /// The replica does not have the chunk, and the shard has no record of the blob.
    NotFound,
    /// The checksum of a whole blob, from the replica with the Raft id `replica`. `root` is `None`
    /// if that replica lacks a chunk of the blob.
    Root { replica: u64, root: Option<Bytes> },
    /// Whether the replica has every blob up to the requested log index.
    Complete(bool),
    /// The shard still references the blob, but the chunk's file does not exist on this replica.
    FileMissing,
    /// The replica has no copy, and an operator has accepted the loss of the blob.
    WrittenOff,
    /// Replaces `NotFound` in a shard that took part in a split. The blob may still exist in
    /// another shard, unless its owner is in one of these slots.
    NotFoundIn(Range<u16>),
}

/// Encodes a request, prefixed with the service tag and the version byte.
pub(super) fn encode_request(request: &BlobRequest) -> Bytes {
    let bytes = match request {
        BlobRequest::Put { chunk, .. } => chunk.len(),
        _ => 0,
    };
    service_tag::encode_into(
        service_tag::buffer(service_tag::BLOBS, HEADER_BYTES + bytes),
        VERSION,
        request,
    )
}

/// Encodes a response. Responses have a version byte but no service tag.
pub(super) fn encode_response(response: &BlobResponse) -> Bytes {
    let bytes = if let BlobResponse::Chunk(chunk) = response { chunk.len() } else { 0 };
    service_tag::encode_into(Vec::with_capacity(HEADER_BYTES + bytes), VERSION, response)
}

/// Decodes a blob request or response, starting at its version byte. Returns `None` for an unknown
/// version or a malformed message.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(body).ok())?
}

/// A blob request that is encoded once and can be sent to several nodes.
pub(super) struct BlobCall {
    pub(super) request: BlobRequest,
    encoded: Bytes,
}

impl BlobCall {
    pub(super) fn new(request: BlobRequest) -> Self {
        Self { encoded: encode_request(&request), request }
    }

    /// Sends the request to a peer. The request is queued before this function returns. The future
    /// yields `None` if the request fails or the peer has no such replica.
    pub(super) fn send(
        &self,
        network: &dyn Network,
        peer: NodeId,
        deadline: Instant,
    ) -> impl Future<Output = Option<BlobResponse>> + use<> {
        let response = network.call(peer, Lane::Bulk, self.encoded.clone(), deadline);
        async move { decode(&response.await.ok()?) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_encoding_is_stable() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let (group, blob) = (GroupId(3), BlobId([0xab; 16]));
        let chunk = Bytes::from_static(b"piece");
        let put = BlobRequest::Put { group, blob, index: 1, chunk: chunk.clone() };
        let encoded = encode_request(&put);
        let blob_hex = "ab".repeat(16);
        assert_eq!(hex(&encoded), format!("050181a35075749403c410{blob_hex}01c4057069656365"));
        assert_eq!(decode(&encoded[1..]), Some(put));
        let response = encode_response(&BlobResponse::Chunk(chunk));
        assert_eq!(hex(&response), "0181a54368756e6bc4057069656365");
        assert_eq!(
            hex(&encode_response(&BlobResponse::Stored { replica: 7 })),
            "0181a653746f7265649107"
        );
        assert_eq!(decode::<BlobResponse>(b"\x02\xa7NoSpace"), None);
    }
}
