//! Contact lists, and links between one user's devices.
//!
//! The shard state machine implements the effect of a link. See [`LinkRow`].

use std::sync::Arc;

use heliograph_cluster_api::{AcceptPolicy, ContactChange, ContactState, DeviceLink, RelayError};
use tokio::time::Instant;

use crate::{
    machine::{CommandOutcome, ContactsChange, LinkCommand, LinkRow, UpdateContacts},
    model::DeviceId,
    relay::{
        contact_cache::propose_change,
        fingerprint,
        router::{RequestClass, ShardRouter},
        wire::{RelayRequest, RelayResponse},
    },
};

/// The implementation of [`heliograph_cluster_api::Contacts`].
pub(crate) struct ContactsApi {
    pub(crate) router: Arc<ShardRouter>,
}

impl ContactsApi {
    pub(super) async fn apply_contact_change(
        &self,
        device: DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> Result<(), RelayError> {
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
        propose_change(&self.router, UpdateContacts { mailbox, change, key_id }, deadline).await
    }

    pub(super) async fn get_contact(
        &self,
        device: DeviceId,
        contact: DeviceId,
        deadline: Instant,
    ) -> Result<(AcceptPolicy, Option<ContactState>), RelayError> {
        let topology = self.router.topology()?;
        let mailbox = topology.key_hasher().mailbox(&device);
        let contact = fingerprint::hash_sender(&contact, &topology.settings.digest_key);
        let request = RelayRequest::Contact { mailbox, contact };
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Contact(accepts, state) => Ok((accepts, state)),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(super) async fn add_link(
        &self,
        device: DeviceId,
        public_key: [u8; 32],
        DeviceLink { id, device: other, content_prefix, peer_data }: DeviceLink,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.router.topology()?;
        let hasher = topology.key_hasher();
        let (mailbox, other_mailbox) = (hasher.mailbox(&device), hasher.mailbox(&other));
        let shard = topology.destination(mailbox.slot(), other_mailbox.slot());
        let link =
            LinkRow { id, device: other, mailbox: other_mailbox, shard, content_prefix, peer_data };
        self.send_link_command(LinkCommand::Add { mailbox, public_key, link }, deadline).await
    }

    pub(super) async fn remove_link(
        &self,
        device: DeviceId,
        id: u64,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        self.send_link_command(LinkCommand::Remove { mailbox, id }, deadline).await
    }

    async fn send_link_command(
        &self,
        command: LinkCommand,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = command.mailbox();
        let request = RelayRequest::Link(command.into());
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::Done(CommandOutcome::LinkUpdated) => Ok(()),
            RelayResponse::Done(CommandOutcome::NetworkQuotaExceeded) => {
                Err(RelayError::NetworkQuotaExceeded)
            }
            RelayResponse::Done(CommandOutcome::TooManyLinks) => Err(RelayError::TooManyLinks),
            RelayResponse::Done(CommandOutcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(CommandOutcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(super) async fn list_links(
        &self,
        device: DeviceId,
        deadline: Instant,
    ) -> Result<Vec<DeviceLink>, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let request = RelayRequest::Links { mailbox };
        let response =
            self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response;
        let RelayResponse::Links(links) = response else { return Err(RelayError::Unavailable) };
        let link = |LinkRow { id, device, content_prefix, peer_data, .. }| DeviceLink {
            id,
            device,
            content_prefix,
            peer_data,
        };
        Ok(links.into_iter().map(link).collect())
    }
}
