//! What nodes ask each other about pieces: positional MessagePack behind a version byte, by the bulk
//! connection. Everything may be repeated.

use bytes::Bytes;
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{BoxFuture, Lane, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::server;
use crate::{node::context::Context, rpc::service_tag};

/// The version of what follows.
const VERSION: u8 = 1;
/// Of a message beside its piece.
const HEADER_BYTES: usize = 64;

/// To the node of a replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobRequest {
    /// Keep this piece. Answer: `Stored`, `NoSpace` or `LeaseExpired`.
    Put { group: GroupId, blob: BlobId, index: u32, chunk: Bytes },
    /// Give a piece. Answer: `Chunk`, `NotFound`, `FileMissing` or `WrittenOff`.
    Get { group: GroupId, blob: BlobId, index: u32 },
    /// What has this replica of a blob of so many pieces? Where it is to complete it, it gets what it lacks
    /// from the others first. Answer: `Root`.
    #[serde(rename = "Root")]
    GetRoot { group: GroupId, blob: BlobId, chunk_count: u32, fetch_missing: bool },
    /// Has this replica applied its log up to `index`, and every blob that it holds by then? Answer: `Complete`.
    #[serde(rename = "IsWhole")]
    IsComplete { group: GroupId, replica: u64, index: u64 },
    /// Remove the pieces of a blob that nobody holds and nobody will. Answer: `NotFound`.
    #[serde(rename = "Abandon")]
    Abort { group: GroupId, blob: BlobId, chunk_count: u32 },
}

/// An answer to a [`BlobRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobResponse {
    /// It is on disk, at the replica with this Raft id.
    #[serde(rename = "Kept")]
    Stored { replica: u64 },
    /// There is too little space for blobs.
    #[serde(rename = "Short")]
    NoSpace,
    /// The time until which the blob may be taken is over: it is later already.
    #[serde(rename = "Over")]
    LeaseExpired { now_ms: u64 },
    /// The piece.
    #[serde(rename = "Piece")]
    Chunk(Bytes),
    /// This replica does not have it.
    #[serde(rename = "Missing")]
    NotFound,
    /// The root of all its pieces, if this replica, by its Raft id, has them.
    #[serde(rename = "Has")]
    Root { replica: u64, root: Option<Bytes> },
    /// Whether it is so.
    #[serde(rename = "Whole")]
    Complete(bool),
    /// The shard still holds the blob, but this replica's file of the piece does not exist. Sent
    /// to peers only with `Feature::LostBlobs`.
    #[serde(rename = "Absent")]
    FileMissing,
    /// The replica has no copy, and an operator has accepted the loss of the blob.
    WrittenOff,
}

/// The request with its envelope.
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

/// The answer; peers read it without an envelope.
pub(super) fn encode_response(response: &BlobResponse) -> Bytes {
    let bytes = if let BlobResponse::Chunk(chunk) = response { chunk.len() } else { 0 };
    service_tag::encode_into(Vec::with_capacity(HEADER_BYTES + bytes), VERSION, response)
}

/// Reads what follows the envelope; `None` for bytes this build does not know.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(body).ok())?
}

/// A request on its way to several nodes.
pub(super) struct BlobCall {
    request: BlobRequest,
    encoded: Bytes,
}

impl BlobCall {
    pub(super) fn new(request: BlobRequest) -> Self {
        Self { encoded: encode_request(&request), request }
    }

    /// Asks `node`, which may be this one. It is queued when this returns. `None` where nobody knows, or
    /// there is no such replica.
    pub(super) fn send<'a>(
        &self,
        context: &'a Context,
        node: NodeId,
        deadline: Instant,
    ) -> BoxFuture<'a, Option<BlobResponse>> {
        let local_request = (node == context.local_id()).then(|| self.request.clone());
        let remote_call = match &local_request {
            Some(_) => None,
            None => Some(context.network.call(node, Lane::Bulk, self.encoded.clone(), deadline)),
        };
        Box::pin(async move {
            match (local_request, remote_call) {
                (Some(request), _) => {
                    let response = server::handle_request(context, request);
                    tokio::time::timeout_at(deadline, response).await.ok()?
                }
                (None, Some(remote_call)) => decode(&remote_call.await.ok()?),
                (None, None) => None,
            }
        })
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
        assert_eq!(hex(&response), "0181a55069656365c4057069656365");
        assert_eq!(
            hex(&encode_response(&BlobResponse::Stored { replica: 7 })),
            "0181a44b6570749107"
        );
        assert_eq!(decode::<BlobResponse>(b"\x02\xa5Short"), None);
    }
}
