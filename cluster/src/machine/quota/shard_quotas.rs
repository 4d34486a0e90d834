//! How much may wait in mailboxes, as long as operators want it so. All replicas go by the same, so a change comes
//! through the log, and stays in a row.

use heliograph_storage::{self as storage, RowsRead, RowsWrite};
use serde::{Deserialize, Serialize};

use crate::machine::{
    Outcome, SenderShares, ShardConfig,
    rows::{self, layout},
};

/// Bytes of the row.
const ROW_BYTES: usize = 32;

/// What may wait in the mailboxes of a shard. A mailbox that holds more keeps it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ShardQuotas {
    /// Pending messages of a mailbox.
    pub max_mailbox_messages: u32,
    /// Bytes of their rows and blobs.
    pub max_mailbox_bytes: u64,
    /// How much of it may be filled by whom.
    pub shares: SenderShares,
    /// Messages for an id that nobody registered …
    pub max_unregistered_messages: u32,
    /// … and their bytes: enough for who is about to.
    pub max_unregistered_bytes: u64,
}

impl ShardQuotas {
    /// Those that a cluster has until somebody changes them.
    pub fn from_config(config: &ShardConfig) -> Self {
        Self {
            max_mailbox_messages: config.max_mailbox_messages,
            max_mailbox_bytes: config.max_mailbox_bytes,
            shares: config.shares,
            max_unregistered_messages: 32,
            max_unregistered_bytes: 1024 * 1024,
        }
    }

    /// Those that a shard goes by.
    ///
    /// # Errors
    /// When the row cannot be read or is damaged.
    pub fn read(
        source: &(impl RowsRead + ?Sized),
        config: &ShardConfig,
    ) -> Result<Self, storage::Error> {
        match source.get(&layout::quotas())? {
            Some(value) => rows::decode(&value),
            None => Ok(Self::from_config(config)),
        }
    }

    /// See `Command::SetQuotas`.
    pub(crate) fn write(&self, target: &mut (impl RowsWrite + ?Sized)) -> Outcome {
        target.put(&layout::quotas(), rows::encode(self, ROW_BYTES));
        Outcome::QuotasSet
    }
}
