//! Default mailbox quotas and per-mailbox overrides, which operators can change at run time.
//!
//! All replicas must use the same values, so changes are replicated through the Raft log and stored
//! in rows.

use std::collections::BTreeMap;

use heliograph_cluster_api::settings::defaults;
use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::{
    machine::{
        SenderShares, ShardConfig,
        rows::{self, layout},
    },
    model::MailboxKey,
};

/// Approximate encoded size of the quota row, in bytes.
const ROW_BYTES: usize = 32;

/// The default quotas for a shard's mailboxes. Lowering a quota does not delete existing messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardQuotas {
    /// Maximum number of pending messages per mailbox.
    pub max_mailbox_messages: u32,
    /// Maximum total size of a mailbox's pending message rows and blobs, in bytes.
    pub max_mailbox_bytes: u64,
    /// Limits on the share of a mailbox that senders may fill.
    pub shares: SenderShares,
    /// Maximum number of pending messages for an unregistered device id.
    pub max_unregistered_messages: u32,
    /// Maximum total size of the pending messages for an unregistered device id, in bytes. This
    /// quota can be small, because it only has to hold the messages that arrive shortly before a
    /// device registers.
    pub max_unregistered_bytes: u64,
}

impl ShardQuotas {
    /// Returns the initial quotas, which apply until an operator changes them.
    pub fn from_config(config: &ShardConfig) -> Self {
        Self {
            max_mailbox_messages: config.max_mailbox_messages,
            max_mailbox_bytes: config.max_mailbox_bytes,
            shares: config.shares,
            max_unregistered_messages: defaults::UNREGISTERED_MESSAGES,
            max_unregistered_bytes: defaults::UNREGISTERED_SIZE,
        }
    }

    /// Reads a shard's current quotas, falling back to the defaults from `config`.
    ///
    /// # Errors
    /// Returns a storage error if the row is unreadable or corrupt.
    pub fn read(
        source: &(impl RowsRead + ?Sized),
        config: &ShardConfig,
    ) -> Result<Self, storage::Error> {
        match source.get(&layout::quotas())? {
            Some(value) => rows::decode(&value),
            None => Ok(Self::from_config(config)),
        }
    }

    /// Stores the quotas in the shard's rows.
    pub(crate) fn write(&self, target: &mut (impl RowsWrite + ?Sized)) {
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
    pub fn read(source: &(impl RowsRead + ?Sized)) -> Result<Self, storage::Error> {
        let value = source.get(&layout::quota_overrides())?;
        value.map_or(Ok(Self::default()), |value| rows::decode(&value))
    }

    /// Stores the overrides, or deletes their row if there are none.
    pub(crate) fn write(&self, target: &mut (impl RowsWrite + ?Sized)) {
        match self.0.is_empty() {
            true => target.delete(&layout::quota_overrides()),
            false => target.put(&layout::quota_overrides(), rows::encode(self, self.0.len() * 30)),
        }
    }
}
