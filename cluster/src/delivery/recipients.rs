//! Who is there to get a message: ids that nobody registered have little room, so that nobody fills the disks with
//! messages that no one will ever read.

use heliograph_contracts::Feature;
use heliograph_storage as storage;
use parking_lot::Mutex;

use super::service::Service;
use crate::{
    ShardHandle,
    machine::{Command, Enqueue, queries},
    model::{MailboxKey, MailboxMap},
};

/// Mailboxes that are remembered: some megabytes. Then all are asked for again.
const REMEMBERED_MAX: usize = 100_000;

/// Mailboxes whose devices are registered: that never ends.
#[derive(Default)]
pub(super) struct Recipients(Mutex<MailboxMap<()>>);

impl Recipients {
    fn has(&self, shard: &ShardHandle, mailbox: &MailboxKey) -> Result<bool, storage::Error> {
        if self.0.lock().contains_key(mailbox) {
            return Ok(true);
        }
        let is_registered = shard.read(|rows| queries::device(rows, mailbox))?.is_some();
        if is_registered {
            let mut known = self.0.lock();
            if known.len() >= REMEMBERED_MAX {
                known.clear();
            }
            known.insert(*mailbox, ());
        }
        Ok(is_registered)
    }
}

impl Service {
    /// How a message is stored, at the leader of its mailbox.
    pub(super) fn storing(&self, enqueue: Enqueue) -> Command {
        let topology = self.parts.topology.borrow().clone();
        let has_shares =
            topology.as_ref().is_some_and(|topology| topology.has(Feature::UnregisteredShares));
        let bounded = topology.filter(|topology| topology.has(Feature::FirstUse));
        let shard = bounded.map(|topology| topology.shard_of(enqueue.mailbox.slot()));
        let Some(shard) = shard.and_then(|shard| self.parts.shards.get(shard)) else {
            return Command::Enqueue(enqueue);
        };
        match self.recipients.has(&shard, &enqueue.mailbox) {
            Ok(false) if has_shares => Command::EnqueueUnregistered(enqueue.into()),
            Ok(false) => Command::EnqueueForNobody(enqueue.into()),
            // What cannot be read shows elsewhere.
            Ok(true) | Err(_) => Command::Enqueue(enqueue),
        }
    }
}
