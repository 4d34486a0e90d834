//! Bounded in-memory tables: their share of the node's memory, their metrics, and a cache.
//!
//! A full table is a normal state, so no operation may become slower when a table is full. There
//! are three kinds of tables:
//!
//! - A [`Cache`] holds data that can be read or computed again, and evicts entries when it is full.
//! - A [`LimitTable`] holds the state of per-client limits. When it is full, it keeps the clients
//!   that have used the most, and still tracks every new client.
//! - A table that may not evict anything has its own data structure, and uses only [`TableSpec`]
//!   and [`TableMetrics`].

mod cache;
mod limit_table;
pub mod metrics;
mod spec;

pub use cache::Cache;
pub use limit_table::{KeyHash, LimitTable};
pub use metrics::TableMetrics;
pub use spec::{TableSpec, node_memory, set_node_memory};
