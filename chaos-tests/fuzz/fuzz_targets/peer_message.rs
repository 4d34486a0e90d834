//! Fuzz target for `heliograph_cluster::fuzz::peer_message`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_cluster::fuzz::peer_message(input));
