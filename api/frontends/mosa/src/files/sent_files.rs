//! Operations on a sender's files: status queries, cancellation and usage.

use std::sync::Arc;

use heliograph_cluster_api::{
    ClusterServices, Env, MessageRef, MessageStatus, Relay,
    entities::{Entities, EntityId, Transaction},
    model::{DeviceId, MessageId},
};
use heliograph_server::Problem;
use http::HeaderMap;

use super::{
    lifecycle::{Cancellation, cancel_for_recipient},
    rows::{self, FileRow, RequestTime},
    upload::single_upload_file_id,
    upload_matcher::chunked_file_id,
    usage::count_files,
};
use crate::{config::MosaConfig, timeout::RequestTimeout};

/// Looks up and cancels the files that devices have sent.
pub(crate) struct SentFiles {
    relay: Arc<dyn Relay>,
    entities: Entities,
    env: Env,
    timeout: RequestTimeout,
}

impl SentFiles {
    pub(crate) fn new(cluster: &ClusterServices, config: &MosaConfig) -> Self {
        Self {
            relay: cluster.relay.clone(),
            entities: cluster.entities.clone(),
            env: cluster.env.clone(),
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

    async fn find_file(
        &self,
        file: &EntityId,
        sender: &DeviceId,
    ) -> Result<Option<FileRow>, Problem> {
        let read = |txn: &mut Transaction<'_>| txn.get::<FileRow>("");
        let row = self.entities.read(file, self.timeout.deadline(), read).await?;
        Ok(row.filter(|row| row.sender == *sender))
    }

    /// Returns the delivery status of the message that announces a file.
    pub(crate) async fn file_status(
        &self,
        message: &MessageRef,
    ) -> Result<Option<MessageStatus>, Problem> {
        for file in self.candidate_files(message) {
            let row = self.find_file(&file, &message.sender).await?;
            // A file that has expired has no row, but the relay may still know the announcement.
            let message_id = row.map_or_else(
                || MessageId::new(file.key.as_str()).expect("hex digits are a valid message id"),
                |row| row.message_id,
            );
            let announcement = MessageRef { message_id, ..message.clone() };
            let status = self.relay.message_status(announcement, self.timeout.deadline()).await?;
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
        headers: &HeaderMap,
    ) -> Result<Option<MessageStatus>, Problem> {
        let sent_at = RequestTime::new(headers, self.env.clock.wall_ms());
        let MessageRef { sender, recipient, .. } = message;
        let dedup_window = self.relay.dedup_window();
        let cancellation = Cancellation { sender, recipient, sent_at, dedup_window };
        let mut result = None;
        for file in self.candidate_files(message) {
            let Some(row) = self.find_file(&file, sender).await? else { continue };
            let announcement = MessageRef { message_id: row.message_id, ..message.clone() };
            let cancel = || self.relay.cancel(announcement.clone(), self.timeout.deadline());
            let mut status = cancel().await?;
            if matches!(status, None | Some(MessageStatus::Cancelled)) {
                let op = |txn: &mut Transaction<'_>| cancel_for_recipient(txn, &cancellation);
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

    /// Returns the number of files that a device has stored.
    pub(crate) async fn file_count(&self, device: &DeviceId) -> Result<u64, Problem> {
        Ok(self
            .entities
            .for_large_entities()
            .read(&rows::usage_entity(device), self.timeout.deadline(), count_files)
            .await?)
    }
}
