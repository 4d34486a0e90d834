//! The load generator: simulated senders, recipients and idle clients, and the counters that they
//! share.

pub(crate) mod backoff;
pub(crate) mod counters;
pub(crate) mod drain;
pub mod fleet;
pub mod idle_clients;
pub(crate) mod prefill;
pub(crate) mod recipient;
pub(crate) mod send_queue;
pub mod traffic;
pub(crate) mod web_users;
