//! Fuzz target for `heliograph_quic::fuzz::quic_frames`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_quic::fuzz::quic_frames(input));
