//! Wire format of split requests: a version byte followed by positional MessagePack.

use bytes::Bytes;
use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{model::ShardId, rpc::service_tag};

/// Wire format version of split requests and responses.
const VERSION: u8 = 1;

/// Asks a node for its [`ForkProgress`] in a split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ProgressRequest {
    pub(super) parent: ShardId,
    pub(super) child: ShardId,
}

/// The state of a node's replica of the child shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum ForkProgress {
    /// The replica is neither prepared nor running.
    Pending,
    /// The node has a copy of the parent that follows the parent's log closely.
    Prepared,
    /// The replica has applied an entry from the child's own leader.
    Running,
}

pub(super) fn encode_request(request: ProgressRequest) -> Bytes {
    service_tag::encode_into(service_tag::buffer(service_tag::SPLITS, 8), VERSION, &request)
}

pub(super) fn encode_response(progress: ForkProgress) -> Bytes {
    service_tag::encode_into(Vec::new(), VERSION, &progress)
}

/// Decodes a message that starts at its version byte. Returns `None` if it is malformed.
pub(super) fn decode<T: DeserializeOwned>(body: &[u8]) -> Option<T> {
    let (version, message) = body.split_first()?;
    (*version == VERSION).then(|| rmp_serde::from_slice(message).ok())?
}
