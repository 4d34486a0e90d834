//! Fuzz targets for data received from peers or read from disk.
//!
//! Each function accepts arbitrary bytes and panics if an invariant is violated. The `chaos-tests/fuzz/`
//! directory runs the targets under libFuzzer, and the tests below run them on a saved corpus.

use std::{collections::BTreeMap, sync::LazyLock};

use bytes::Bytes;
use serde::{Serialize, de::DeserializeOwned};

use crate::{
    machine::CommandBatch,
    messaging::leader::notifier::RelayNotice,
    metadata::MetadataCommand,
    node::endpoints,
    replication::raft,
    rpc::{self, Encoded, Request, heartbeat::Heartbeat, service_tag},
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

/// Fuzzes the decoders for all messages between nodes, except those of Raft. The input starts with
/// a service tag. The fields of a request are also decoded as the response to that request.
pub fn peer_message(input: &[u8]) {
    type Decoders = BTreeMap<&'static str, fn(&[u8])>;
    static DECODERS: LazyLock<Decoders> = LazyLock::new(|| {
        let all = endpoints::for_peers().0.into_iter().chain(endpoints::for_guests().0);
        all.map(|(name, endpoint)| (name, endpoint.fuzz)).collect()
    });
    match input {
        [service_tag::HEARTBEAT, body @ ..] => {
            assert_round_trip(body, rpc::decode, |it: &Heartbeat| it.encode().slice(1..));
        }
        [service_tag::NOTICE, body @ ..] => {
            assert_round_trip(body, rpc::decode, |it: &RelayNotice| it.encode().slice(1..));
        }
        _ => {
            if let Some((name, fields)) = rpc::split_request(input)
                && let Some(decode) = DECODERS.get(name)
            {
                decode(fields);
            }
        }
    }
}

/// Fuzzes the decoders for the fields of one type of request, and for its response.
pub(crate) fn request_fields<R: Request>(input: &[u8]) {
    assert_round_trip(
        input,
        |bytes| rmp_serde::from_slice(bytes).ok(),
        |request: &R| {
            let bytes = Encoded::new(request).bytes;
            bytes.slice_ref(rpc::split_request(&bytes).expect("the header is valid").1)
        },
    );
    assert_round_trip(
        input,
        |bytes| rmp_serde::from_slice(bytes).ok(),
        |response| rpc::encode_response::<R>(response).slice(1..),
    );
}

/// Fuzzes the decoders for Raft RPC requests and responses. The input starts with a service tag.
pub fn rpc(input: &[u8]) {
    if let [service_tag::RAFT, body @ ..] = input {
        raft::fuzz_rpc(Bytes::copy_from_slice(body));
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
    fn peer_message_corpus_passes() {
        corpus::run("peer_message", peer_message);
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
