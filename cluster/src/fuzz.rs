//! What fuzzers feed: each function takes any bytes as a peer or a disk would give them, and panics where a
//! promise is broken. `fuzz/` runs them under libFuzzer, the tests below on a kept corpus.

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    machine::CommandBatch,
    metadata::MetadataCommand,
    raft,
    relay::wire::{self, RelayNotice, RelayRequest, RelayResponse},
    rpc::{
        node_wire::{self, Heartbeat, NodeRequest, NodeResponse},
        service_tag,
    },
};

/// What decodes must encode to bytes that say the same.
fn assert_round_trip<T: Serialize + DeserializeOwned>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Bytes,
) {
    let Some(message) = decode(input) else { return };
    let encoded = encode(&message);
    let decoded = decode(&encoded).expect("what was encoded decodes");
    assert_eq!(encode(&decoded), encoded, "and says the same");
}

/// Reads the input as what node actors say to each other.
pub fn node_wire(input: &[u8]) {
    let encode = |message: Bytes| message.slice(1..);
    assert_round_trip(input, node_wire::decode::<NodeRequest>, |message| {
        encode(node_wire::encode(message))
    });
    assert_round_trip(input, node_wire::decode::<NodeResponse>, |message| {
        encode(node_wire::encode(message))
    });
    assert_round_trip(input, node_wire::decode::<Heartbeat>, |message| {
        encode(node_wire::encode(message))
    });
}

/// Reads the input as what delivery says between nodes.
pub fn delivery_wire(input: &[u8]) {
    let body = |message: Bytes| message.slice(1..);
    assert_round_trip(input, wire::decode::<RelayRequest>, |m| body(wire::encode_outgoing(m, 0)));
    assert_round_trip(input, wire::decode::<RelayNotice>, |m| body(wire::encode_outgoing(m, 0)));
    assert_round_trip(input, wire::decode::<RelayResponse>, wire::encode_response);
}

/// Reads the input as a call of Raft, envelope first, and as its answers.
pub fn rpc(input: &[u8]) {
    let Some((tag, body)) = service_tag::split(Bytes::copy_from_slice(input)) else { return };
    if tag == service_tag::RAFT {
        raft::fuzz_rpc(body);
    }
}

/// Reads the input as what the log holds: a batch, a change of meta, a payload of Raft.
pub fn log_payload(input: &[u8]) {
    assert_round_trip(input, |bytes| CommandBatch::decode(bytes).ok(), CommandBatch::encode);
    assert_round_trip(input, MetadataCommand::decode, MetadataCommand::encode);
    raft::fuzz_payload(input);
}

#[cfg(test)]
#[path = "../../fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_wire_corpus_passes() {
        corpus::run("node_wire", node_wire);
    }

    #[test]
    fn delivery_wire_corpus_passes() {
        corpus::run("delivery_wire", delivery_wire);
    }

    #[test]
    fn raft_rpc_corpus_passes() {
        corpus::run("rpc", rpc);
    }

    #[test]
    fn log_payload_corpus_passes() {
        corpus::run("log_payload", log_payload);
    }
}
