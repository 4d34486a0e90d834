//! Contact management, and automatic approval of the recipients that a device writes to.
//!
//! A device with [`AcceptPolicy::Contacted`] accepts messages only from devices that it has written
//! to. Its mailbox must record each recipient before the first reply can arrive.

use std::{collections::BTreeMap, time::Duration};

use heliograph_cluster_api::{
    AcceptPolicy, ContactChange, ContactState, Feature, NewMessage, RelayError,
};
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::{
    machine::{ContactsChange, Outcome, UpdateContacts},
    model::{DeviceId, MailboxKey},
    relay::{
        fingerprint,
        handle::RelayHandle,
        router::{RequestClass, ShardRouter},
        wire::{RelayRequest, RelayResponse},
    },
};

/// Time for which a recorded contact is cached and not recorded again.
const CONTACT_CACHE_TTL: Duration = Duration::from_secs(60);
/// Capacity of the contact cache. A full cache is cleared, and contacts are recorded again on their
/// next use.
const MAX_CACHED_CONTACTS: usize = 65_536;

/// Sends a contact change to the leader of the mailbox's shard.
pub(crate) async fn propose_change(
    router: &ShardRouter,
    contacts: UpdateContacts,
    deadline: Instant,
) -> Result<(), RelayError> {
    let mailbox = contacts.mailbox;
    let request = RelayRequest::Contacts(contacts);
    match router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
        RelayResponse::Done(Outcome::ContactsChanged) => Ok(()),
        RelayResponse::Done(Outcome::TooManyContacts) => Err(RelayError::TooManyContacts),
        RelayResponse::Done(Outcome::DeviceTaken) => Err(RelayError::Unauthenticated),
        _ => Err(RelayError::Unavailable),
    }
}

impl RelayHandle {
    pub(crate) async fn apply_contact_change(
        &self,
        device: DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.require_senders_feature()?;
        let secret_key = &topology.settings.secret_key;
        let mailbox = topology.key_hasher().mailbox(&device);
        let to_fingerprint = |device: &DeviceId| fingerprint::hash_sender(device, secret_key);
        let change = match change {
            ContactChange::SetPolicy(accepts) => {
                ContactsChange::SetPolicy(accepts, to_fingerprint(&device))
            }
            ContactChange::Set(contact, state) => {
                ContactsChange::Set(to_fingerprint(&contact), state)
            }
            ContactChange::AutoApprove(contact) => {
                ContactsChange::AutoApprove(to_fingerprint(&contact))
            }
            ContactChange::SetPushEnabled(enabled) => ContactsChange::SetPushEnabled(enabled),
        };
        let key_id = key_id.filter(|_| topology.has_feature(Feature::OwnerChangeReset));
        self::propose_change(&self.router, UpdateContacts { mailbox, change, key_id }, deadline)
            .await
    }

    pub(crate) async fn get_contact(
        &self,
        device: DeviceId,
        contact: DeviceId,
        deadline: Instant,
    ) -> Result<(AcceptPolicy, Option<ContactState>), RelayError> {
        let topology = self.require_senders_feature()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let contact = fingerprint::hash_sender(&contact, &topology.settings.secret_key);
        let request = RelayRequest::Contact { mailbox, contact };
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Contact(accepts, state) => Ok((accepts, state)),
            _ => Err(RelayError::Unavailable),
        }
    }
}

/// Contacts that this node recently recorded, keyed by the sender's mailbox and the recipient's
/// fingerprint.
#[derive(Default)]
pub(crate) struct ContactCache(Mutex<BTreeMap<(MailboxKey, u64), Instant>>);

impl ContactCache {
    /// Removes a device's cached contacts after its contact settings change.
    pub(crate) fn invalidate(&self, mailbox: &MailboxKey) {
        let mut cache = self.0.lock();
        let keys: Vec<_> =
            cache.range((*mailbox, 0)..=(*mailbox, u64::MAX)).map(|(key, _)| *key).collect();
        for key in keys {
            cache.remove(&key);
        }
    }

    /// Records a message's recipient as a contact of the sender, so that replies are accepted.
    pub(crate) async fn record(
        &self,
        router: &ShardRouter,
        message: &NewMessage,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&message.sender);
        let contact = fingerprint::hash_sender(&message.recipient, &topology.settings.secret_key);
        let now = Instant::now();
        let is_cached = |cached_at: &Instant| now.duration_since(*cached_at) < CONTACT_CACHE_TTL;
        if self.0.lock().get(&(mailbox, contact)).is_some_and(is_cached) {
            return Ok(());
        }
        let record =
            UpdateContacts { mailbox, change: ContactsChange::AutoApprove(contact), key_id: None };
        propose_change(router, record, deadline).await?;
        let mut cache = self.0.lock();
        if cache.len() >= MAX_CACHED_CONTACTS {
            cache.clear();
        }
        cache.insert((mailbox, contact), now);
        Ok(())
    }
}
