//! Fuzz target for `heliograph_websocket::fuzz::frames`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_websocket::fuzz::frames(input));
