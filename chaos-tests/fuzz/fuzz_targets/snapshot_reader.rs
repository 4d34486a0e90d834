//! Fuzz target for `heliograph_storage::fuzz::snapshot_reader`. Each input gets a new temporary
//! directory.
#![no_main]

libfuzzer_sys::fuzz_target!(|input: &[u8]| {
    let dir = tempfile::TempDir::new().expect("a temporary directory can be created");
    heliograph_storage::fuzz::snapshot_reader(dir.path(), input);
});
