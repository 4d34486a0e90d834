//! Load tests that measure throughput, latency and resource usage.
//!
//! * [`benchmarks::closed_loop`] measures throughput with a fixed number of messages in flight.
//! * [`benchmarks::open_loop`] measures latency at a fixed rate, without coordinated omission.
//! * [`benchmarks::idle_memory`] measures the memory used by idle connections.
//! * [`benchmarks::idle_cpu`] measures the CPU usage of an idle cluster.
//! * [`benchmarks::backlog`] fills and drains a backlog that is larger than the nodes' memory.
//! * [`benchmarks::phones`] measures short REST sessions over TLS, with production limits.
//! * [`benchmarks::population`] measures the cost of a message among a million devices, over time.
//! * [`benchmarks::reconnect_storm`] connects many devices at once after a node is killed.
//! * [`benchmarks::groups`] measures messages and commits in MLS groups of several sizes.
//! * [`benchmarks::file_transfer`] measures the speed and memory use of a large file transfer.
//! * [`benchmarks::failover`] measures recovery time after a leader's node is killed.
//! * [`benchmarks::regions`] measures latency, failover and catch-up across three regions.
//!
//! [`target`] provides the cluster under test, and [`report`] the JSON output. [`traffic`] and
//! `prefill` send their messages with the driver in [`crate::workload`], which also checks every
//! message.

pub mod benchmarks;
pub mod cost;
mod cpu_quota;
pub mod idle_clients;
mod key_file;
pub mod leadership;
pub mod meter;
mod prefill;
mod process_stats;
pub mod progress;
pub mod report;
pub mod target;
pub mod traffic;
mod window;
