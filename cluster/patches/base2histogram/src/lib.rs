//! A small replacement for the `base2histogram` crate, which openraft uses for batch statistics.
//!
//! The original crate builds lookup tables for 16 precisions when the first Raft group starts. They
//! take 26 MiB per node, of which only 4 KiB are ever read. This replacement implements only the
//! API that openraft uses and needs a few bytes per recorded magnitude.
//!
//! The workspace's `Cargo.toml` selects it with `[patch.crates-io]`. An openraft version that needs
//! more of the API fails to compile, and a workspace test fails if the original crate returns.
//! Heliograph does not use this crate directly.
//!
//! # Example
//!
//! Record batch sizes and read their percentiles.
//!
//! ```
//! use base2histogram::Histogram;
//!
//! let mut batch_sizes: Histogram = Histogram::new();
//! batch_sizes.record_n(4, 99);
//! batch_sizes.record(1000);
//!
//! assert_eq!(batch_sizes.total(), 100);
//! assert_eq!(batch_sizes.permille(500), 4);
//! // Values are rounded down to the lower bound of their bucket.
//! assert_eq!(batch_sizes.permille(999), 896);
//! ```

mod chart;
mod histogram;
mod percentiles;

pub use chart::{AsciiChart, Bars};
pub use histogram::Histogram;
pub use percentiles::PercentileStats;
