//! TODO: describe this module.

pub(crate) mod cache;
pub(crate) mod dedup;
pub(crate) mod senders;
pub(crate) mod unflushed;
