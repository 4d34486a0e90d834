//! What nodes ask each other about pieces: positional MessagePack behind a version byte, by the bulk
//! connection. Everything may be repeated.

use bytes::Bytes;
use heliograph_storage::{BlobId, GroupId};
use heliograph_transport::{BoxFuture, Lane, NodeId};
use serde::{Deserialize, Serialize, de::DeserializeOwned};
use tokio::time::Instant;

use super::shelf;
use crate::{context::Context, envelope};

/// The version of what follows.
const VERSION: u8 = 1;
/// Of a message beside its piece.
const HEAD_BYTES: usize = 64;

/// To the node of a replica.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobRequest {
    /// Keep this piece. Answer: `Kept`, `Short` or `Over`.
    Put { group: GroupId, blob: BlobId, index: u32, piece: Bytes },
    /// Give a piece. Answer: `Piece`, `Missing`, `Absent` or `WrittenOff`.
    Get { group: GroupId, blob: BlobId, index: u32 },
    /// What has this replica of a blob of so many pieces? Where it is to complete it, it gets what it lacks
    /// from the others first. Answer: `Has`.
    Root { group: GroupId, blob: BlobId, pieces: u32, completes: bool },
    /// Has this replica applied its log up to `index`, and every blob that it holds by then? Answer: `Whole`.
    IsWhole { group: GroupId, replica: u64, index: u64 },
    /// Remove the pieces of a blob that nobody holds and nobody will. Answer: `Missing`.
    Abandon { group: GroupId, blob: BlobId, pieces: u32 },
}

/// An answer to a [`BlobRequest`].
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) enum BlobAnswer {
    /// It is on disk, at the replica with this Raft id.
    Kept { replica: u64 },
    /// There is too little space for blobs.
    Short,
    /// The time until which the blob may be taken is over: it is later already.
    Over { now_ms: u64 },
    /// The piece.
    Piece(Bytes),
    /// This replica does not have it.
    Missing,
    /// The root of all its pieces, if this replica, by its Raft id, has them.
    Has { replica: u64, root: Option<Bytes> },
    /// Whether it is so.
    Whole(bool),
    /// The shard still holds the blob, but this replica's file of the piece does not exist. Sent
    /// to peers only with `Feature::LostBlobs`.
    Absent,
    /// The replica has no copy, and an operator has accepted the loss of the blob.
    WrittenOff,
}

/// The request with its envelope.
pub(super) fn encode_request(request: &BlobRequest) -> Bytes {
    let bytes = match request {
        BlobRequest::Put { piece, .. } => piece.len(),
        _ => 0,
    };
    envelope::finish(envelope::buffer(envelope::BLOBS, HEAD_BYTES + bytes), VERSION, request)
}

/// The answer; peers read it without an envelope.
pub(super) fn encode_answer(answer: &BlobAnswer) -> Bytes {
    let bytes = if let BlobAnswer::Piece(piece) = answer { piece.len() } else { 0 };
    envelope::finish(Vec::with_capacity(HEAD_BYTES + bytes), VERSION, answer)
}

/// Reads what follows the envelope; `None` for bytes this build does not know.
pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> Option<T> {
    let (version, body) = bytes.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(body).ok())?
}

/// A request on its way to several nodes.
pub(super) struct Asking {
    request: BlobRequest,
    encoded: Bytes,
}

impl Asking {
    pub(super) fn new(request: BlobRequest) -> Self {
        Self { encoded: encode_request(&request), request }
    }

    /// Asks `node`, which may be this one. It is queued when this returns. `None` where nobody knows, or
    /// there is no such replica.
    pub(super) fn ask<'a>(
        &self,
        context: &'a Context,
        node: NodeId,
        deadline: Instant,
    ) -> BoxFuture<'a, Option<BlobAnswer>> {
        let here = (node == context.local()).then(|| self.request.clone());
        let call = match &here {
            Some(_) => None,
            None => Some(context.network.call(node, Lane::Bulk, self.encoded.clone(), deadline)),
        };
        Box::pin(async move {
            match (here, call) {
                (Some(request), _) => {
                    let answer = shelf::answer(context, request);
                    tokio::time::timeout_at(deadline, answer).await.ok()?
                }
                (None, Some(call)) => decode(&call.await.ok()?),
                (None, None) => None,
            }
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_keep_their_bytes() {
        let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
        let (group, blob) = (GroupId(3), BlobId([0xab; 16]));
        let piece = Bytes::from_static(b"piece");
        let put = BlobRequest::Put { group, blob, index: 1, piece: piece.clone() };
        let encoded = encode_request(&put);
        let name = "ab".repeat(16);
        assert_eq!(hex(&encoded), format!("050181a35075749403c410{name}01c4057069656365"));
        assert_eq!(decode(&encoded[1..]), Some(put));
        let answer = encode_answer(&BlobAnswer::Piece(piece));
        assert_eq!(hex(&answer), "0181a55069656365c4057069656365");
        assert_eq!(hex(&encode_answer(&BlobAnswer::Kept { replica: 7 })), "0181a44b6570749107");
        assert_eq!(decode::<BlobAnswer>(b"\x02\xa5Short"), None);
    }
}
