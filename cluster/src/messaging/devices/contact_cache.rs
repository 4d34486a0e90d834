//! Automatically approves the recipients of a device's messages as its contacts.
//!
//! A device with the `Contacted` accept policy accepts messages only from devices to which it has
//! sent a message. Each recipient must therefore be recorded as a contact before its first reply
//! can arrive.

use std::time::Duration;

use heliograph_cache::TableSpec;
use heliograph_cluster_api::{NewMessage, RelayError};
use tokio::time::Instant;

use super::cache::DeviceCache;
use crate::{
    machine::{ContactsChange, UpdateContacts},
    messaging::{mailbox::fingerprint, routing::ShardRouter},
    model::MailboxKey,
};

/// Time for which a recorded contact is cached and not recorded again.
const CONTACT_CACHE_TTL: Duration = Duration::from_secs(60);

/// Size of the contact cache. An evicted contact is recorded again on its next use.
const CONTACT_CACHE: TableSpec =
    TableSpec { name: "contacts", memory_divisor: 1024, entry_bytes: 112 };

/// The contacts that this node recently approved on behalf of senders, keyed by the sender's
/// mailbox and a hash of the recipient's device id.
pub(crate) struct ContactCache(DeviceCache<(MailboxKey, u64), Instant>);

impl Default for ContactCache {
    fn default() -> Self {
        Self(DeviceCache::new(CONTACT_CACHE, |(mailbox, _), _| *mailbox))
    }
}

impl ContactCache {
    /// Removes a device's contacts from this cache. Called when the device's contact settings
    /// change.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        self.0.invalidate(mailbox);
    }

    /// Records a message's recipient as a contact of the sender, so that the sender's mailbox
    /// accepts replies from that recipient.
    pub(crate) async fn record(
        &self,
        router: &ShardRouter,
        message: &NewMessage,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&message.sender);
        let contact = fingerprint::hash_sender(&message.recipient, &topology.settings.digest_key);
        let now = Instant::now();
        let is_cached = |cached_at: &Instant| now.duration_since(*cached_at) < CONTACT_CACHE_TTL;
        if self.0.get_if(&(mailbox, contact), is_cached).is_some() {
            return Ok(());
        }
        let version = self.0.version();
        let record =
            UpdateContacts { mailbox, change: ContactsChange::AutoApprove(contact), key_id: None };
        router.call(&record, deadline).await??;
        self.0.insert((mailbox, contact), now, version);
        Ok(())
    }
}
