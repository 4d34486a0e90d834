//! Contact lists.

use heliograph_cluster_api::{AcceptPolicy, ContactChange, ContactState, Contacts};
use tokio::time::Instant;

use super::{ClusterRelay, RelayFuture};
use crate::{
    machine::{ContactsChange, UpdateContacts},
    messaging::{devices::contacts::GetContact, mailbox::fingerprint},
    model::DeviceId,
};

impl Contacts for ClusterRelay {
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> RelayFuture<'_, ()> {
        let device = device.clone();
        Box::pin(async move {
            let topology = self.router.topology()?;
            let digest_key = &topology.settings.digest_key;
            let mailbox = topology.key_hasher().mailbox(&device);
            let to_fingerprint = |device: &DeviceId| fingerprint::hash_sender(device, digest_key);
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
            self.router.call(&UpdateContacts { mailbox, change, key_id }, deadline).await?
        })
    }

    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> RelayFuture<'_, (AcceptPolicy, Option<ContactState>)> {
        let (device, contact) = (device.clone(), contact.clone());
        Box::pin(async move {
            let topology = self.router.topology()?;
            let mailbox = topology.key_hasher().mailbox(&device);
            let contact = fingerprint::hash_sender(&contact, &topology.settings.digest_key);
            self.router.call(&GetContact { mailbox, contact }, deadline).await
        })
    }
}
