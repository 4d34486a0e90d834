//! Enforcement of mailbox quotas, and the storage ledger.

pub(crate) mod check;
pub(crate) mod ledger;
pub(crate) mod mailbox_quota;
