//! Sessions of the clients that are connected to this node.
//!
//! A session subscribes to its mailbox at the shard's leader, pushes deliveries to its connection
//! and reports acknowledgements. Sessions survive leader changes by resubscribing.
//!
//! - `handle` is the frontend's side of a session, and `ordered_sender` keeps its sends in order.
//! - `manager` creates sessions and passes deliveries to them through `delivery_queue`.
//! - `index` finds and closes sessions, and `ack_tracker` is the delivery state of one session.
//! - `shard_sessions` collects each shard's pending work, and `shard_subscriber` sends it.
//! - `subscriptions` has the requests for that work, and their handlers on the leader.
//! - `lease_keeper` renews the leases that cover the subscriptions, and `held_leases` records them.

mod ack_tracker;
mod delivery_queue;
pub(crate) mod handle;
mod held_leases;
pub(crate) mod index;
pub(crate) mod lease_keeper;
pub(crate) mod manager;
mod ordered_sender;
mod sequencer;
mod shard_sessions;
mod shard_subscriber;
pub(crate) mod subscriptions;
