//! TODO: describe this module.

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
