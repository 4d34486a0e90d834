//! Conversion of send requests into stored messages, for both REST and WebSocket.

use std::sync::Arc;

use heliograph_cluster_api::{ClusterServices, Env, NewMessage, Principal};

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
    pub(crate) fn new(cluster: &ClusterServices, upload_matcher: &Arc<UploadMatcher>) -> Self {
        Self { env: cluster.env.clone(), upload_matcher: Arc::clone(upload_matcher) }
    }

    /// Converts a client's send request into the message that the cluster stores.
    pub(crate) fn build(&self, sender: &Principal, request: MessageRequest) -> NewMessage {
        let MessageRequest { message, extra_fields } = request;
        self.upload_matcher
            .on_message_sent(&sender.device, (&message.message_id, &message.recipient));
        let mut metadata = MessageMetadata::default();
        if !extra_fields.is_empty() {
            metadata.extra_fields = extra_fields.into();
        }
        let (content, metadata_bytes) = metadata.prepend_to(message.content);
        let receipt = message.request_report.then(|| metadata::build_receipts(&message.message_id));
        NewMessage {
            sender: sender.device.clone(),
            network: sender.network,
            is_new_device: sender.is_new_device(self.env.clock.wall_ms()),
            auto_approves_contacts: sender.auto_approves_contacts,
            recipient: message.recipient,
            message_id: message.message_id,
            priority: message.priority,
            ttl: message.ttl,
            content,
            metadata_bytes,
            receipt,
        }
    }
}
