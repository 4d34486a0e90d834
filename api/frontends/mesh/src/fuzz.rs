//! Entry points for fuzz targets.

pub use crate::mqtt::fuzz::fuzz_packets as mqtt;
