//! What fuzzers feed.

pub use crate::mqtt::fuzz::fuzz_packets as mqtt;
