//! Fuzz target for `heliograph_mosaic_wire::fuzz::messages`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_mosaic_wire::fuzz::messages(input));
