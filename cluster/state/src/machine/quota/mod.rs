//! Mailbox quotas, per-mailbox overrides and per-sender usage accounting.

pub(crate) mod check;
pub(crate) mod mailbox_quota;
pub(crate) mod overrides;
pub(crate) mod sender_usage;
pub(crate) mod shard_quotas;
