//! Conversion of send requests into stored messages, for both REST and WebSocket.

use std::sync::Arc;

use heliograph_cluster_api::{Cluster, Env, NewMessage, Principal, model::MessageId};

use crate::{
    files::UploadMatcher,
    wire::{
        message::MessageRequest,
        metadata::{self, MessageMetadata},
    },
};

/// Converts send requests into the messages that the cluster stores. Also reports each message to
/// `UploadMatcher`, in case its sender uploads a file with the same id.
pub(crate) struct MessageBuilder {
    env: Env,
    upload_matcher: Arc<UploadMatcher>,
}

impl MessageBuilder {
    pub(crate) fn new(cluster: &Cluster, upload_matcher: &Arc<UploadMatcher>) -> Self {
        Self { env: cluster.env.clone(), upload_matcher: Arc::clone(upload_matcher) }
    }

    /// Converts a client's send request into the message that the cluster stores.
    pub(crate) fn build(
        &self,
        sender: &Principal,
        message_id: MessageId,
        request: MessageRequest,
    ) -> NewMessage {
        self.upload_matcher.on_message_sent(&sender.device, (&message_id, &request.recipient));
        let mut metadata = MessageMetadata::default();
        if !request.extra_fields.is_empty() {
            metadata.extra_fields = request.extra_fields.into();
        }
        let (content, metadata_bytes) = metadata.prepend_to(request.content);
        let receipt = request.wants_receipt.then(|| metadata::build_receipts(&message_id));
        NewMessage {
            sender: sender.device.clone(),
            is_new_device: sender.is_new_device(self.env.clock.wall_ms()),
            auto_approves_contacts: sender.auto_approves_contacts,
            recipient: request.recipient,
            message_id,
            priority: request.priority,
            ttl: request.ttl,
            content,
            metadata_bytes,
            receipt,
        }
    }
}
