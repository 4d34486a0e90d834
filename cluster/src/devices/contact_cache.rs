//! Automatically approves the recipients of a device's messages as its contacts.
//!
//! A device with the `Contacted` accept policy accepts messages only from devices to which it has
//! sent a message. Each recipient must therefore be recorded as a contact before its first reply
//! can arrive.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::{NewMessage, RelayError};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    machine::{ContactsChange, UpdateContacts},
    mailbox::fingerprint,
    model::MailboxKey,
    routing::ShardRouter,
};

/// Time for which a recorded contact is cached and not recorded again.
const CONTACT_CACHE_TTL: Duration = Duration::from_secs(60);

/// Capacity of the contact cache. A full cache is cleared, and contacts are recorded again on their
/// next use.
const MAX_CACHED_CONTACTS: usize = 65_536;

/// The contacts that this node recently approved on behalf of senders, keyed by the sender's
/// mailbox and a hash of the recipient's device id.
#[derive(Default)]
pub(crate) struct ContactCache(Mutex<BTreeMap<(MailboxKey, u64), Instant>>);

impl ContactCache {
    /// Removes a device's contacts from this cache. Called when the device's contact settings
    /// change.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        let mut cache = self.0.lock();
        let keys: Vec<_> =
            cache.range((*mailbox, 0)..=(*mailbox, u64::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            cache.remove(&key);
        }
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
        if self.0.lock().get(&(mailbox, contact)).is_some_and(is_cached) {
            return Ok(());
        }
        let record =
            UpdateContacts { mailbox, change: ContactsChange::AutoApprove(contact), key_id: None };
        router.call(&record, deadline).await??;
        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED_CONTACTS {
            cache.clear();
        }
        cache.insert((mailbox, contact), now);
        Ok(())
    }
}
