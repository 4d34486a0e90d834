//! Default mailbox quotas and per-mailbox overrides, which operators can change at run time.
//!
//! All replicas must use the same values, so changes are replicated through the Raft log and stored
//! in rows.

use std::collections::BTreeMap;

use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{
        ShardConfig, ShardQuotas,
        rows::{self, layout},
    },
    model::MailboxKey,
};

/// Approximate encoded size of the quota row, in bytes.
const ROW_BYTES: usize = 32;

impl ShardQuotas {
    /// Reads a shard's current quotas, falling back to the initial quotas in `config`.
    ///
    /// # Errors
    /// Returns a storage error if the row is unreadable or corrupt.
    pub fn read(source: &dyn RowsRead, config: &ShardConfig) -> Result<Self, storage::Error> {
        Ok(rows::read(source, &layout::quotas())?.unwrap_or(config.initial_quotas))
    }

    /// Stores the quotas in the shard's rows.
    pub(crate) fn write(&self, target: &mut dyn RowsWrite) {
        target.put(&layout::quotas(), rows::encode(self, ROW_BYTES));
    }
}

/// The message and byte limits of each mailbox that has its own quota.
///
/// A cluster allows at most 1,000 overrides of about 30 bytes each, so they fit in one row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaOverrides(pub BTreeMap<MailboxKey, (u32, u64)>);

impl QuotaOverrides {
    /// Reads a shard's quota overrides.
    ///
    /// # Errors
    /// Returns a storage error if the row is unreadable or corrupt.
    pub fn read(source: &dyn RowsRead) -> Result<Self, storage::Error> {
        Ok(rows::read(source, &layout::quota_overrides())?.unwrap_or_default())
    }

    /// Stores the overrides, or deletes their row if there are none.
    pub(crate) fn write(&self, target: &mut dyn RowsWrite) {
        match self.0.is_empty() {
            true => target.delete(&layout::quota_overrides()),
            false => target.put(&layout::quota_overrides(), rows::encode(self, self.0.len() * 30)),
        }
    }
}

rows::stored_rows! {
    quotas: ShardQuotas,
    quota_overrides: QuotaOverrides,
}
