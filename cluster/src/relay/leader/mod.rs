//! The leader side of the relay: serves requests for the shards that this node leads.
//!
//! `service` dispatches each request. The other modules handle acknowledgements, REST reads,
//! leases, quotas, push notifications and device administration.

mod acks;
mod device_admin;
mod disk_admission;
mod events;
pub(crate) mod granted_leases;
pub(crate) mod grants;
mod pull;
mod push_triggers;
mod quota_sync;
mod recipients;
mod sender_quotas;
pub(crate) mod sender_usage;
mod senders;
pub(crate) mod service;
