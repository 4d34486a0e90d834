//! Fuzz targets for the wire formats.
//!
//! Each function accepts arbitrary bytes and panics if an invariant is violated. `chaos-tests/fuzz/` runs them
//! under libFuzzer, and the tests below run them on the saved corpus.

use bytes::Bytes;

use crate::{
    close_code::CloseCode,
    frame::{Frame, FrameDecoder},
};

/// Decodes the input as a stream of node-to-node frames. Checks that the result is the same whether
/// the input arrives at once or in small chunks.
pub fn frame(input: &[u8]) {
    let Some((chunk_size, bytes)) = input.split_first() else { return };
    let decode = |chunk_size: usize| -> Result<Vec<Frame>, CloseCode> {
        let mut decoder = FrameDecoder::default();
        let mut frames = Vec::new();
        for chunk in bytes.chunks(chunk_size.max(1)) {
            let mut chunk = Bytes::copy_from_slice(chunk);
            while let Some(frame) = decoder.decode(&mut chunk)? {
                frames.push(frame);
            }
            assert!(chunk.is_empty(), "the decoder should consume all input before it needs more");
        }
        Ok(frames)
    };
    let whole = decode(bytes.len());
    assert_eq!(decode(usize::from(*chunk_size)), whole);
    let Ok(frames) = whole else { return };
    let mut encoded = Vec::new();
    for frame in &frames {
        encoded.extend_from_slice(&frame.header.encode(frame.payload.len()));
        encoded.extend_from_slice(&frame.payload);
    }
    assert_eq!(
        encoded,
        bytes[..encoded.len()],
        "encoding the decoded frames again should produce the original input"
    );
}

/// Decodes the input as the body of a handshake frame, in every handshake version.
pub fn hello(input: &[u8]) {
    crate::quic::fuzz_hello(input);
}

#[cfg(test)]
#[path = "../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frame_corpus_passes() {
        corpus::run("frame", frame);
    }

    #[test]
    fn hello_corpus_passes() {
        corpus::run("hello", hello);
    }
}
