//! Enforcement of mailbox quotas, and per-sender usage accounting.

pub(crate) mod check;
pub(crate) mod mailbox_quota;
pub(crate) mod sender_usage;
