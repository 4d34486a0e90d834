//! Requests to take over a device id that is bound to another key, for example after a phone reset.
//!
//! The phone displays a short release code. An operator approves the request with
//! `heliograph devices approve-takeover CODE`.

mod pending_list;
pub(crate) mod routes;

pub(crate) use pending_list::{TAKEOVER_LIST_HANDLER, list_entity};
pub(crate) use routes::{reject_taken_id, update_takeover_gauge};
