//! Checks whether a message's recipient is registered.
//!
//! Unregistered recipients get a small quota, so that senders cannot fill the disks with messages
//! that will never be read.

use std::time::Duration;

use heliograph_cache::{Cache, TableSpec};
use smart_default::SmartDefault;
use tokio::time::Instant;

use crate::{ShardHandle, machine::queries, model::MailboxKey};

/// Size of the recipient cache. A hit saves waiting for the replica's lock, which is held while an
/// entry is applied. A miss reads a page that the message needs anyway, so the cache is small.
const RECIPIENT_CACHE: TableSpec =
    TableSpec { name: "recipients", memory_divisor: 1024, entry_bytes: 64 };
/// Time for which a deleted device can still count as registered. Another leader may delete the
/// device, so entries must expire. One read per second is negligible for a busy mailbox.
const RECIPIENT_TTL: Duration = Duration::from_secs(1);

/// Cache of the mailboxes that have a registered device, with the time of the check.
#[derive(SmartDefault)]
pub(crate) struct RecipientCache(
    #[default(Cache::new(RECIPIENT_CACHE))] Cache<MailboxKey, Instant>,
);

impl RecipientCache {
    /// Returns `true` if the mailbox is known to have a registered device.
    ///
    /// Does not wait for the disk, because a later message of the same connection could then
    /// overtake this one.
    pub(crate) fn is_known_as_registered(&self, shard: &ShardHandle, mailbox: &MailboxKey) -> bool {
        if self.0.get(mailbox).is_some_and(|checked_at| checked_at.elapsed() < RECIPIENT_TTL) {
            return true;
        }
        let device = shard.try_read(|rows| queries::device(rows, mailbox));
        let is_registered = matches!(device, Ok(Ok(Some(_))));
        if is_registered {
            self.0.insert(*mailbox, Instant::now());
        }
        is_registered
    }
}
