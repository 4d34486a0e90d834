//! Fuzz target for the frame parser, which reads packets before any authentication.
//!
//! A target accepts arbitrary bytes and panics if an invariant is violated. `chaos-tests/fuzz/`
//! runs the targets under libFuzzer, and unit tests run them on the saved corpus.

use std::sync::Arc;

use crate::budget::Budget;

/// Parses the input as the packets of one connection. Each has a byte of flags, a packet number, a
/// count of packets that the server has sent since the last one, a length, and then its frames.
pub fn quic_frames(mut input: &[u8]) {
    let mut budget = Budget::new(Some(Arc::new(|_| true)));
    while let Some(&[flags, number, sent, length]) = input.split_off(..4) {
        let frames = input.split_off(..input.len().min(length.into())).unwrap_or_default();
        let mut payload = frames.into();
        budget.sent += u64::from(sent);
        if budget.admit(number.into(), &[flags], &mut payload) {
            assert_eq!(payload, frames, "quinn must receive the frames that were counted");
        }
    }
}

#[cfg(test)]
#[path = "../../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quic_frames_corpus_passes() {
        corpus::run("quic_frames", quic_frames);
    }
}
