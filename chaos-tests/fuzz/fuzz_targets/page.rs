//! Fuzz target for `heliograph_storage::fuzz::page`.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| heliograph_storage::fuzz::page(input));
