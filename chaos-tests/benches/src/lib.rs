//! Shared helpers for the benchmarks. Run a benchmark with `cargo bench --bench NAME` in this
//! directory.

pub mod pair;
