//! Checks whether a message's recipient is registered.
//!
//! Unregistered recipients get a small quota, so that senders cannot fill the disks with messages
//! that will never be read.

use heliograph_cache::{Cache, TableSpec};
use heliograph_storage as storage;

use crate::{
    ShardHandle,
    machine::{Command, Enqueue, queries},
    model::MailboxKey,
};

/// Size of the recipient cache. A hit saves waiting for the replica's lock, which is held while an
/// entry is applied. A miss reads a page that the message needs anyway, so the cache is small.
const RECIPIENT_CACHE: TableSpec =
    TableSpec { name: "recipients", memory_divisor: 1024, entry_bytes: 64 };

/// Cache of the mailboxes that have a registered device. Registration is permanent, so entries
/// never become stale.
pub(crate) struct RecipientCache(Cache<MailboxKey, ()>);

impl Default for RecipientCache {
    fn default() -> Self {
        Self(Cache::new(RECIPIENT_CACHE))
    }
}

impl RecipientCache {
    /// Returns the Raft command that stores a message. If the recipient is not registered, returns
    /// a variant of the command that enforces a smaller quota.
    pub(crate) fn enqueue_command(&self, shard: &ShardHandle, enqueue: Enqueue) -> Command {
        match self.is_registered(shard, &enqueue.mailbox) {
            Ok(false) => Command::EnqueueUnregistered(enqueue.into()),
            // Ignore read errors here, because storage failures are reported elsewhere.
            Ok(true) | Err(_) => Command::Enqueue(enqueue),
        }
    }

    fn is_registered(
        &self,
        shard: &ShardHandle,
        mailbox: &MailboxKey,
    ) -> Result<bool, storage::Error> {
        if self.0.get(mailbox).is_some() {
            return Ok(true);
        }
        let is_registered = shard.read(|rows| queries::device(rows, mailbox))?.is_some();
        if is_registered {
            self.0.insert(*mailbox, ());
        }
        Ok(is_registered)
    }
}
