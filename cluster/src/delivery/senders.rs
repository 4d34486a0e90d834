//! What senders ask of the cluster: whether there is room for something, and what became of a message.

use std::time::Duration;

use heliograph_contracts::{Deposit, Fate, Feature, MessageRef, RelayError};
use tokio::time::Instant;

use super::{
    fingerprint,
    handle::ClusterHandle,
    outbound,
    router::Kind,
    wire::{FateRequest, RelayAnswer, RelayRequest},
};
use crate::machine::{self, Origin, sender_hash};

impl ClusterHandle {
    /// What became of a message, after it was taken back if it `cancels`.
    pub(super) async fn ask_fate(
        &self,
        message: MessageRef,
        cancels: bool,
        deadline: Instant,
    ) -> Result<Option<Fate>, RelayError> {
        let topology = self.knowing_senders()?;
        let MessageRef { sender, recipient, message_id } = message;
        let secret_key = &topology.settings.secret_key;
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::Fate(Box::new(FateRequest {
            mailbox,
            sender_fingerprint: fingerprint::of_sender(&sender, secret_key),
            fingerprint: fingerprint::of_message(&recipient, &message_id, secret_key),
            sender,
            cancels,
        }));
        match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
            RelayAnswer::Fate(fate) => Ok(fate),
            _ => Err(RelayError::Unavailable),
        }
    }

    /// See [`heliograph_contracts::Relay::may_keep`].
    pub(super) async fn judge(
        &self,
        deposit: Deposit,
        deadline: Instant,
    ) -> Result<Duration, RelayError> {
        let topology = self.router.topology()?;
        let ttl_max = Duration::from_millis(topology.settings.allowed.ttl_ms);
        if !topology.has(Feature::Shaping) {
            return Ok(ttl_max);
        }
        let Deposit { sender, is_newcomer, recipient, bytes } = deposit;
        let origin = if is_newcomer { Origin::Newcomer } else { Origin::Settled };
        let service = self.router.service();
        if !service.has_space(origin, bytes) {
            return Err(RelayError::NoSpace);
        }
        if self.router.service().has_too_much(&topology, &sender) {
            return Err(RelayError::SenderFull);
        }
        let Some(recipient) = recipient else { return Ok(ttl_max) };
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::Deposit(Box::new(machine::Deposit {
            mailbox,
            sender: sender_hash(sender.as_str()),
            sender_fingerprint: fingerprint::of_sender(&sender, &topology.settings.secret_key),
            origin,
            bytes,
        }));
        match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
            RelayAnswer::MayKeep(ms) => Ok(ttl_max.min(Duration::from_millis(ms))),
            refused => Err(outbound::accepted(refused).err().unwrap_or(RelayError::Unavailable)),
        }
    }
}
