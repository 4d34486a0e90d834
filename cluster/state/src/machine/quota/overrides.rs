//! Quota overrides for individual mailboxes.
//!
//! Like [`ShardQuotas`](crate::machine::ShardQuotas), overrides are replicated through the Raft log
//! and stored in a row.

use std::collections::BTreeMap;

use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{
        Outcome,
        rows::{self, layout},
    },
    model::MailboxKey,
};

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
    pub fn read(source: &(impl RowsRead + ?Sized)) -> Result<Self, storage::Error> {
        let value = source.get(&layout::quota_overrides())?;
        value.map_or(Ok(Self::default()), |value| rows::decode(&value))
    }

    /// Stores the overrides, or deletes their row if there are none.
    pub(crate) fn write(&self, target: &mut (impl RowsWrite + ?Sized)) -> Outcome {
        match self.0.is_empty() {
            true => target.delete(&layout::quota_overrides()),
            false => target.put(&layout::quota_overrides(), rows::encode(self, self.0.len() * 30)),
        }
        Outcome::QuotasSet
    }
}
