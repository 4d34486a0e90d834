//! Operations on a sender's files: status queries, cancellation, usage and deletion after a ban.

use std::sync::Arc;

use heliograph_cluster_api::{
    Cluster, MessageRef, MessageStatus, Messaging,
    entities::{Entities, EntityId, Transaction},
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;
use tokio::time::Instant;

use super::{
    lifecycle::cancel_for_recipient,
    rows::{self, FileRow},
    upload::single_upload_file_id,
    upload_matcher::chunked_file_id,
    usage::{DROP_BATCH_SIZE, read_usage, set_banned},
};
use crate::{config::MosaConfig, timeout::RequestTimeout};

/// Looks up, cancels and deletes the files that devices have sent.
pub(crate) struct SentFiles {
    relay: Arc<dyn Messaging>,
    entities: Entities,
    timeout: RequestTimeout,
}

impl SentFiles {
    pub(crate) fn new(cluster: &Cluster, config: &MosaConfig) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            timeout: RequestTimeout(config.request_timeout),
        }
    }

    /// Returns the files that a message id may refer to, either as a file id or as the sender's
    /// upload id.
    fn candidate_files(&self, message: &MessageRef) -> Vec<EntityId> {
        let MessageRef { sender, recipient, message_id } = message;
        let derived = [
            single_upload_file_id(&self.entities, sender, recipient, message_id),
            chunked_file_id(&self.entities, sender, message_id),
        ];
        let derived = derived.into_iter().flatten().map(|id| rows::file_entity(&hex::encode(id)));
        [rows::file_entity(message_id.as_str())].into_iter().chain(derived).flatten().collect()
    }

    /// Returns the delivery status of the message that announces a file.
    pub(crate) async fn file_status(
        &self,
        message: &MessageRef,
    ) -> Result<Option<MessageStatus>, Problem> {
        for file in self.candidate_files(message) {
            let status = self
                .relay
                .message_status(notification_ref(&file, message), self.timeout.deadline())
                .await?;
            if status.is_some() {
                return Ok(status);
            }
        }
        Ok(None)
    }

    /// Cancels the delivery of a file to one recipient, even if the upload is incomplete. This
    /// works only until the recipient has received the message that announces the file.
    pub(crate) async fn cancel_file(
        &self,
        message: &MessageRef,
    ) -> Result<Option<MessageStatus>, Problem> {
        let mut result = None;
        for file in self.candidate_files(message) {
            let read = |txn: &mut Transaction<'_>| txn.get::<FileRow>("");
            let found = self.entities.read(&file, self.timeout.deadline(), read).await?;
            if found.is_none_or(|found| found.sender != message.sender) {
                continue;
            }
            let cancel =
                || self.relay.cancel(notification_ref(&file, message), self.timeout.deadline());
            let mut status = cancel().await?;
            if matches!(status, None | Some(MessageStatus::Cancelled)) {
                let op = |txn: &mut Transaction<'_>| {
                    cancel_for_recipient(txn, &message.sender, &message.recipient)
                };
                let (idempotency_key, deadline) =
                    (self.entities.new_idempotency_key(), self.timeout.deadline());
                if self.entities.transact(&file, idempotency_key, deadline, op).await? {
                    // Repeat the cancellation of the message that announces the file. A concurrent
                    // upload may have sent that message after the first cancellation.
                    cancel().await?;
                    status = Some(MessageStatus::Cancelled);
                }
            }
            result = result.or(status);
        }
        Ok(result)
    }

    /// Returns the number of files that a device has stored, and their total size in bytes.
    pub(crate) async fn file_usage(&self, device: &DeviceId) -> Result<(u64, u64), Problem> {
        let (bytes, files) = self
            .entities
            .read(&rows::usage_entity(device), self.timeout.deadline(), read_usage)
            .await?;
        Ok((files, bytes))
    }

    /// Deletes a banned device's files and blocks new ones, or lifts the block. Returns the number
    /// of files deleted.
    pub(crate) async fn ban_files(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> Result<usize, Problem> {
        let (usage, mut dropped) = (rows::usage_entity(device), 0);
        loop {
            let op = |txn: &mut Transaction<'_>| set_banned(txn, is_banned);
            let count = self
                .entities
                .transact(&usage, self.entities.new_idempotency_key(), deadline, op)
                .await?;
            dropped += count;
            if count < DROP_BATCH_SIZE {
                return Ok(dropped);
            }
        }
    }
}

/// Returns a reference to the message that announces a file to its recipient.
fn notification_ref(file: &EntityId, message: &MessageRef) -> MessageRef {
    let message_id = MessageId::new(file.key.as_str()).expect("hex digits are a valid message id");
    MessageRef { message_id, ..message.clone() }
}
