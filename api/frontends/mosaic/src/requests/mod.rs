//! Handlers for Mosaic requests: submit, get, query, subscribe, withdraw and inbox changes.

pub(crate) mod get;
pub(crate) mod inbox;
pub(crate) mod query;
pub(crate) mod submit;
pub(crate) mod subscribe;
pub(crate) mod watch_quota;
pub(crate) mod withdraw;
