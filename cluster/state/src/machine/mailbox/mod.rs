//! Mailbox state inside the shard state machine: the write-back cache, deduplication table and
//! sender controls.

pub(crate) mod cache;
pub(crate) mod dedup;
pub(crate) mod senders;
pub(crate) mod unflushed;
