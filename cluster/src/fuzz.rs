//! Fuzz targets for data received from peers or read from disk.
//!
//! Each function accepts arbitrary bytes and panics if an invariant is violated. The `chaos-tests/fuzz/`
//! directory runs the targets under libFuzzer, and the tests below run them on a saved corpus.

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

/// Asserts that a successfully decoded message survives another encode and decode unchanged.
fn assert_round_trip<T: Serialize + DeserializeOwned>(
    input: &[u8],
    decode: impl Fn(&[u8]) -> Option<T>,
    encode: impl Fn(&T) -> Bytes,
) {
    let Some(message) = decode(input) else { return };
    let encoded = encode(&message);
    let decoded = decode(&encoded).expect("an encoded message must be decodable");
    assert_eq!(encode(&decoded), encoded, "the round trip must not change the message");
}

/// Fuzzes the decoders for node requests, node responses and heartbeats.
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

/// Fuzzes the decoders for relay requests, notices and responses.
pub fn delivery_wire(input: &[u8]) {
    let body = |message: Bytes| message.slice(1..);
    assert_round_trip(input, wire::decode::<RelayRequest>, |m| body(wire::encode_outgoing(m, 0)));
    assert_round_trip(input, wire::decode::<RelayNotice>, |m| body(wire::encode_outgoing(m, 0)));
    assert_round_trip(input, wire::decode::<RelayResponse>, wire::encode_response);
}

/// Fuzzes the decoders for Raft RPC requests and responses. The input starts with a service tag.
pub fn rpc(input: &[u8]) {
    let Some((tag, body)) = service_tag::split(Bytes::copy_from_slice(input)) else { return };
    if tag == service_tag::RAFT {
        raft::fuzz_rpc(body);
    }
}

/// Fuzzes the decoders for log contents: command batches, metadata commands and Raft payloads.
pub fn log_payload(input: &[u8]) {
    assert_round_trip(input, |bytes| CommandBatch::decode(bytes).ok(), CommandBatch::encode);
    assert_round_trip(input, MetadataCommand::decode, MetadataCommand::encode);
    raft::fuzz_payload(input);
}

#[cfg(test)]
#[path = "../../chaos-tests/fuzz/corpus.rs"]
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
