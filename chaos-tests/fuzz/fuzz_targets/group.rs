//! Fuzz target for `heliograph_mosa::fuzz::group`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_mosa::fuzz::group(input));
