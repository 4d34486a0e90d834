//! TODO: describe this module.

mod get;
pub(crate) mod query;
pub(crate) mod submit;
pub(crate) mod subscribe;
pub(crate) mod watch_quota;
mod withdraw;
