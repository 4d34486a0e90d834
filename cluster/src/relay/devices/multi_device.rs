//! Requests to add, remove and list links between one user's devices.
//!
//! The shard state machine implements the effect of a link. See [`crate::machine::LinkRow`].

use heliograph_cluster_api::{DeviceLink, RelayError};
use tokio::time::Instant;

use crate::{
    machine::{Command, LinkCommand, LinkRow, Outcome, queries},
    model::{DeviceId, MailboxKey},
    relay::{
        handle::RelayHandle,
        leader::service::{ShardService, storage_error},
        router::RequestClass,
        wire::{LeaderError, RelayRequest, RelayResponse},
    },
};

impl RelayHandle {
    pub(crate) async fn add_link(
        &self,
        device: DeviceId,
        public_key: [u8; 32],
        DeviceLink { id, device: other, content_prefix, peer_data }: DeviceLink,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let topology = self.require_senders_feature()?;
        let hasher = topology.key_hasher();
        let (mailbox, other_mailbox) = (hasher.mailbox(&device), hasher.mailbox(&other));
        let shard = topology.shard_of(other_mailbox.slot());
        let shard = (shard != topology.shard_of(mailbox.slot())).then_some(shard);
        let link =
            LinkRow { id, device: other, mailbox: other_mailbox, shard, content_prefix, peer_data };
        self.send_link_command(LinkCommand::Add { mailbox, public_key, link }, deadline).await
    }

    pub(crate) async fn remove_link(
        &self,
        device: DeviceId,
        id: u64,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        let mailbox = self.require_senders_feature()?.key_hasher().mailbox(&device);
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
            RelayResponse::Done(Outcome::LinkUpdated) => Ok(()),
            RelayResponse::Done(Outcome::TooManyLinks) => Err(RelayError::TooManyLinks),
            RelayResponse::Done(Outcome::DeviceTaken) => Err(RelayError::DeviceTaken),
            RelayResponse::Done(Outcome::Banned) => Err(RelayError::Banned),
            _ => Err(RelayError::Unavailable),
        }
    }

    pub(crate) async fn list_links(
        &self,
        device: DeviceId,
        deadline: Instant,
    ) -> Result<Vec<DeviceLink>, RelayError> {
        let mailbox = self.require_senders_feature()?.key_hasher().mailbox(&device);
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

impl ShardService {
    pub(crate) async fn propose_link_command(
        &self,
        command: Box<LinkCommand>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.propose(command.mailbox().slot(), Command::Link(command), deadline).await
    }

    pub(crate) fn read_links(&self, mailbox: &MailboxKey) -> Result<RelayResponse, LeaderError> {
        let (shard, _) = self.require_slot_leader(mailbox.slot())?;
        let links = shard.read(|rows| queries::links(rows, mailbox)).map_err(storage_error)?;
        Ok(RelayResponse::Links(links))
    }
}
