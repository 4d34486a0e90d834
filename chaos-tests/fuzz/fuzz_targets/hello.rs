//! Fuzz target for `heliograph_transport::fuzz::hello`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_transport::fuzz::hello(input));
