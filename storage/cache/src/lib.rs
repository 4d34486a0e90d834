//! Bounded in-memory tables: their share of the node's memory, their metrics, and a cache.
//!
//! A full table is a normal state, so no operation may become slower when a table is full. There
//! are two kinds of tables:
//!
//! - A [`Cache`] holds data that can be read or computed again, and evicts entries when it is full.
//! - A table that enforces a limit must not evict an entry whose limit still applies. Such a table
//!   has its own data structure, and uses only [`TableSpec`] and [`TableMetrics`].

mod cache;
pub mod metrics;
mod spec;

pub use cache::Cache;
pub use metrics::TableMetrics;
pub use spec::{TableSpec, node_memory, set_node_memory};
