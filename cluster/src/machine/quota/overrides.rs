//! Mailboxes with a size of their own. As [`Bounds`](crate::machine::Bounds) it comes through the log, and stays in a row.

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

/// What may wait in each of them: messages, and their bytes. An operator names 1,000 devices at most in a cluster: 30 bytes
/// each are well within a row.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct QuotaOverrides(pub BTreeMap<MailboxKey, (u32, u64)>);

impl QuotaOverrides {
    /// Those of a shard.
    ///
    /// # Errors
    /// When the row cannot be read or is damaged.
    pub fn read(source: &(impl RowsRead + ?Sized)) -> Result<Self, storage::Error> {
        let value = source.get(&layout::quota_overrides())?;
        value.map_or(Ok(Self::default()), |value| rows::decode(&value))
    }

    /// See `Command::SetQuotaOverrides`.
    pub(crate) fn write(&self, target: &mut (impl RowsWrite + ?Sized)) -> Outcome {
        match self.0.is_empty() {
            true => target.delete(&layout::quota_overrides()),
            false => target.put(&layout::quota_overrides(), rows::encode(self, self.0.len() * 30)),
        }
        Outcome::QuotasSet
    }
}
