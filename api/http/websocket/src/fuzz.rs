//! Fuzz targets that take arbitrary client input and panic if an invariant is violated.
//!
//! The `chaos-tests/fuzz/` crate runs them under libFuzzer, and a unit test runs them on the saved corpus.

use crate::codec::{DecodeEvent, Decoder, EndpointRole, Flow, ProtocolError};

const MAX_MESSAGE_BYTES: usize = 4096;

fn decode(
    role: EndpointRole,
    bytes: &[u8],
    chunk_size: usize,
) -> (Vec<String>, Result<(), ProtocolError>) {
    let mut decoder = Decoder::new(role, MAX_MESSAGE_BYTES);
    let mut events = Vec::new();
    for chunk in bytes.chunks(chunk_size) {
        let mut chunk = chunk.to_vec();
        let result = decoder.feed(&mut chunk, |event| {
            if let DecodeEvent::Text(text) = event {
                assert!(text.len() <= MAX_MESSAGE_BYTES);
            }
            events.push(format!("{event:?}"));
            Flow::Continue
        });
        match result {
            Ok(consumed) => assert_eq!(consumed, chunk.len()),
            Err(error) => return (events, Err(error)),
        }
    }
    (events, Ok(()))
}

/// Decodes the input as WebSocket frames. Checks that the events do not depend on chunk boundaries
/// and that the size limit is enforced.
pub fn frames(input: &[u8]) {
    let Some((chunk_size, bytes)) = input.split_first() else { return };
    for role in [EndpointRole::Server, EndpointRole::Client] {
        let expected = decode(role, bytes, bytes.len().max(1));
        assert_eq!(decode(role, bytes, usize::from(*chunk_size).max(1)), expected);
    }
}

#[cfg(test)]
#[path = "../../../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn websocket_corpus_passes() {
        corpus::run("websocket", frames);
    }
}
