//! Load: how much, how fast, how much memory.
//!
//! What is measured:
//!
//! * [`benchmarks::closed_loop`] keeps a number of messages in flight: throughput.
//! * [`benchmarks::open_loop`] sends at a rate, whatever the answers: latency without coordinated omission.
//! * [`benchmarks::rate_sweep`] does that at rising rates, with a picture.
//! * [`benchmarks::idle_memory`] holds connections that do nothing: memory. [`benchmarks::idle_cpu`] does nothing at all.
//! * [`benchmarks::stored_messages`] lets messages wait: memory, and whether others are slower for them. [`benchmarks::idle_overhead`] does
//!   the same with idle connections.
//! * [`benchmarks::entities`] changes and keeps what is no message: rates, memory, starts, each beside messages.
//! * [`benchmarks::mosaic_records`] are Mosaic's: submissions beside messages, and queries among few and many.
//! * [`benchmarks::calls`] are frames that nobody stores, beside a plain TCP forwarder.
//! * [`mod@file`] sends and fetches a large file: speed beside `cp`, memory.
//! * [`benchmarks::failover`] kills leaders' nodes under load.
//! * [`benchmarks::cold_start`] starts a node that has much data.
//! * [`benchmarks::fsync`] measures what one `fdatasync` takes here: the floor under all of it. [`benchmarks::cpu_stalls`] tells
//!   for how long the machine itself stands still.
//! * [`suite`] does all of that and holds it against the [`thresholds`].
//!
//! With what: [`target`] is the cluster, [`generator::fleet`] the registered devices whose recipients read and
//! acknowledge, [`generator::idle_clients`] the idle ones, [`report`] what comes out as JSON.

pub mod benchmarks;
pub mod generator;
pub mod histogram;
pub mod host;
pub mod leadership;
mod plot;
mod process_stats;
pub mod report;
pub mod suite;
pub mod target;
pub mod thresholds;
