//! Load tests that measure throughput, latency and resource usage.
//!
//! * [`benchmarks::closed_loop`] measures throughput with a fixed number of messages in flight.
//! * [`benchmarks::open_loop`] measures latency at a fixed rate, without coordinated omission.
//! * [`benchmarks::rate_sweep`] runs open loops at increasing rates and plots the latency.
//! * [`benchmarks::idle_memory`] measures the memory used by idle connections.
//! * [`benchmarks::idle_overhead`] measures the effect of idle connections on throughput.
//! * [`benchmarks::idle_cpu`] measures the CPU usage of an idle cluster.
//! * [`benchmarks::stored_messages`] measures the effect of a backlog on memory and throughput.
//! * [`benchmarks::backlog`] fills and drains a backlog that is larger than the nodes' memory.
//! * [`benchmarks::phones`] measures short REST sessions over TLS, with production limits.
//! * [`benchmarks::population`] measures the cost of a message among a million devices, over time.
//! * [`benchmarks::reconnect_storm`] connects many devices at once after a node is killed.
//! * [`benchmarks::entities`] compares entities with messages in write rate, memory and startup
//!   time.
//! * [`benchmarks::mosaic_records`] measures Mosaic record submissions and queries.
//! * [`benchmarks::growth`] measures how costs change as files, records or radios accumulate.
//! * [`benchmarks::groups`] measures messages and commits in MLS groups of several sizes.
//! * [`benchmarks::calls`] compares the latency of live frames with a plain TCP forwarder.
//! * [`benchmarks::file_transfer`] measures the speed and memory use of a large file transfer.
//! * [`benchmarks::failover`] measures recovery time after a leader's node is killed.
//! * [`benchmarks::regions`] measures latency, failover and catch-up across three regions.
//! * [`benchmarks::cold_start`] measures the startup time of a node with a lot of data.
//! * [`benchmarks::fsync`] and [`benchmarks::cpu_stalls`] measure the machine's own latency floor.
//!
//! [`suite`] runs the main benchmarks and compares the results with the [`thresholds`]. [`target`]
//! provides the cluster under test, and [`report`] the JSON output. [`traffic`] and `prefill` send
//! their messages with the driver in [`crate::workload`], which also checks every message.

pub mod benchmarks;
pub mod cost;
pub mod host;
pub mod idle_clients;
mod key_file;
pub mod leadership;
pub mod meter;
mod plot;
mod prefill;
mod process_stats;
pub mod progress;
pub mod report;
pub mod suite;
pub mod target;
pub mod thresholds;
pub mod traffic;
mod web_users;
mod window;
