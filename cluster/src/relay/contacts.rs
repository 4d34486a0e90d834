//! Contact lists, and links between one user's devices.

use heliograph_cluster_api::{
    AcceptPolicy, ContactChange, ContactState, Contacts, DeviceLink, RelayError,
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use super::ClusterRelay;
use crate::{
    devices::contacts::{GetContact, ListLinks},
    machine::{ContactsChange, LinkCommand, LinkRow, UpdateContacts},
    mailbox::fingerprint,
    model::DeviceId,
};

impl Contacts for ClusterRelay {
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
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
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>> {
        let (device, contact) = (device.clone(), contact.clone());
        Box::pin(async move {
            let topology = self.router.topology()?;
            let mailbox = topology.key_hasher().mailbox(&device);
            let contact = fingerprint::hash_sender(&contact, &topology.settings.digest_key);
            self.router.call(&GetContact { mailbox, contact }, deadline).await
        })
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let mailbox = self.router.mailbox(device);
        Box::pin(async move {
            let (mailbox, topology) = (mailbox?, self.router.topology()?);
            let DeviceLink { id, device, content_prefix, peer_data } = link;
            let other = topology.key_hasher().mailbox(&device);
            let shard = topology.destination(mailbox.slot(), other.slot());
            let link = LinkRow { id, device, mailbox: other, shard, content_prefix, peer_data };
            self.router.call(&LinkCommand::Add { mailbox, public_key, link }, deadline).await?
        })
    }

    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let mailbox = self.router.mailbox(device);
        Box::pin(async move {
            self.router.call(&LinkCommand::Remove { mailbox: mailbox?, id }, deadline).await?
        })
    }

    fn links(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>> {
        let mailbox = self.router.mailbox(device);
        Box::pin(async move {
            let links = self.router.call(&ListLinks { mailbox: mailbox? }, deadline).await?;
            let link = |LinkRow { id, device, content_prefix, peer_data, .. }| DeviceLink {
                id,
                device,
                content_prefix,
                peer_data,
            };
            Ok(links.into_iter().map(link).collect())
        })
    }
}
