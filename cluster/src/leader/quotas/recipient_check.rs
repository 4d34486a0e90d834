//! Checks whether a message's recipient is registered.
//!
//! Unregistered recipients get a small quota, so that senders cannot fill the disks with messages
//! that will never be read.

use heliograph_storage as storage;
use parking_lot::Mutex;

use crate::{
    ShardHandle,
    machine::{Command, Enqueue, queries},
    model::{MailboxKey, MailboxMap},
};

/// Capacity of the recipient cache (a few MB). A full cache is cleared.
const MAX_CACHED_RECIPIENTS: usize = 100_000;

/// Cache of the mailboxes that have a registered device. Registration is permanent, so entries
/// never become stale.
#[derive(Default)]
pub(crate) struct RecipientCache(Mutex<MailboxMap<()>>);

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
        if self.0.lock().contains_key(mailbox) {
            return Ok(true);
        }
        let is_registered = shard.read(|rows| queries::device(rows, mailbox))?.is_some();
        if is_registered {
            let mut cache = self.0.lock();
            if cache.len() >= MAX_CACHED_RECIPIENTS {
                cache.clear();
            }
            cache.insert(*mailbox, ());
        }
        Ok(is_registered)
    }
}
