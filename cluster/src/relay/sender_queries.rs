//! Queries for senders: quota checks, message status and cancellation.

use std::time::Duration;

use heliograph_cluster_api::{Feature, MessageRef, MessageStatus, QuotaCheck, RelayError};
use tokio::time::Instant;

use super::{
    fingerprint,
    handle::RelayHandle,
    router::{RequestClass, outbound},
    wire::{MessageStatusRequest, RelayRequest, RelayResponse},
};
use crate::machine::{self, MessageOrigin, sender_hash};

impl RelayHandle {
    /// Returns a message's status. If `cancel` is set, first cancels the message unless it was
    /// already delivered.
    pub(crate) async fn query_status(
        &self,
        message: MessageRef,
        cancel: bool,
        deadline: Instant,
    ) -> Result<Option<MessageStatus>, RelayError> {
        let topology = self.require_senders_feature()?;
        let MessageRef { sender, recipient, message_id } = message;
        let secret_key = &topology.settings.secret_key;
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::MessageStatus(Box::new(MessageStatusRequest {
            mailbox,
            sender_fingerprint: fingerprint::hash_sender(&sender, secret_key),
            fingerprint: fingerprint::hash_message_id(&recipient, &message_id, secret_key),
            sender,
            cancel,
        }));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::MessageStatus(status) => Ok(status),
            _ => Err(RelayError::Unavailable),
        }
    }

    /// Implements [`heliograph_cluster_api::Messaging::check_quota`]. Returns the longest allowed
    /// retention time if the data would be accepted.
    pub(crate) async fn check_send_quota(
        &self,
        check: QuotaCheck,
        deadline: Instant,
    ) -> Result<Duration, RelayError> {
        let topology = self.router.topology()?;
        let max_ttl = Duration::from_millis(topology.settings.client_limits.max_ttl_ms);
        if !topology.has_feature(Feature::RuntimeSettings) {
            return Ok(max_ttl);
        }
        let QuotaCheck { sender, is_new_device, recipient, bytes } = check;
        let origin =
            if is_new_device { MessageOrigin::NewDevice } else { MessageOrigin::EstablishedDevice };
        let service = self.router.service();
        if !service.has_space(origin, bytes) {
            return Err(RelayError::NoSpace);
        }
        if self.router.service().is_over_quota(&topology, &sender) {
            return Err(RelayError::SenderQuotaExceeded);
        }
        let Some(recipient) = recipient else { return Ok(max_ttl) };
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::CheckQuota(Box::new(machine::QuotaQuery {
            mailbox,
            sender: sender_hash(sender.as_str()),
            sender_fingerprint: fingerprint::hash_sender(&sender, &topology.settings.secret_key),
            origin,
            bytes,
        }));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::QuotaAvailable(ms) => Ok(max_ttl.min(Duration::from_millis(ms))),
            rejected => {
                Err(outbound::to_send_result(rejected).err().unwrap_or(RelayError::Unavailable))
            }
        }
    }
}
