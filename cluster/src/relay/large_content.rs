//! Handles messages whose content is too large to store directly in a shard's rows.
//!
//! The content is first uploaded as a blob to the replicas of the recipient's shard. The message is
//! then stored with only a reference to the blob. When the message is delivered, the recipient's
//! node fetches the blob.

use std::sync::Arc;

use bytes::Bytes;
use heliograph_cluster_api::{Accepted, NewMessage, RelayError, storage::StorageOwner};
use tokio::time::Instant;

use super::{
    enqueue::build_enqueue,
    leader::sender_quotas::SenderQuotas,
    router::{RequestClass, ShardRouter},
    wire::{MessageStatusRequest, RelayRequest, RelayResponse},
};
use crate::{
    blobs::{BlobLocation, BlobReadError, ClusterBlobs},
    machine::{Enqueue, MessageOrigin, Outcome},
    model::{MAX_CONTENT_BYTES, MAX_INLINE_CONTENT_BYTES, MailboxKey, Message},
};

/// Moves large message contents to and from blob storage.
pub(crate) struct LargeContent {
    router: Arc<ShardRouter>,
    blobs: Arc<ClusterBlobs>,
    quotas: Arc<SenderQuotas>,
}

impl LargeContent {
    pub(crate) fn new(
        router: &Arc<ShardRouter>,
        blobs: &Arc<ClusterBlobs>,
        quotas: &Arc<SenderQuotas>,
    ) -> Self {
        Self { router: Arc::clone(router), blobs: Arc::clone(blobs), quotas: Arc::clone(quotas) }
    }

    /// Builds the command that stores a message. If the content is so large that it must be
    /// uploaded as a blob, returns the content separately from the command.
    ///
    /// The content is boxed so that it does not enlarge the future of every send.
    pub(crate) fn prepare_enqueue(
        &self,
        message: NewMessage,
    ) -> Result<(Enqueue, Option<Box<Bytes>>), RelayError> {
        let (bytes, topology) = (message.content.len(), self.router.topology()?);
        if bytes > MAX_CONTENT_BYTES {
            return Err(RelayError::TooLarge);
        }
        let is_large = bytes > MAX_INLINE_CONTENT_BYTES;
        let origin = if message.is_new_device {
            MessageOrigin::NewDevice
        } else {
            MessageOrigin::EstablishedDevice
        };
        let owner = StorageOwner::device(message.network, &message.sender);
        let mut enqueue = build_enqueue(message, origin, &topology);
        enqueue.set_payer(Some(owner.into()));
        let content = is_large.then(|| Box::new(std::mem::take(&mut enqueue.content)));
        Ok((enqueue, content))
    }

    /// Uploads `content` as a blob and attaches it to an enqueue request, unless the request
    /// already has a blob.
    pub(crate) async fn upload(
        &self,
        request: &mut RelayRequest,
        content: &Bytes,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        if let RelayRequest::Enqueue(enqueue) = request
            && enqueue.blob.is_none()
        {
            self.check_room(enqueue, content.len() as u64, deadline).await?;
            let shard = self.router.topology()?.shard_of(enqueue.mailbox.slot());
            let uploaded = self.blobs.writer.write(shard, content, deadline).await?;
            enqueue.blob = Some(Box::new(uploaded));
        }
        Ok(())
    }

    /// Fails if the sender's network has no room for the blob, unless the message is a retry. A
    /// retry must get the original response.
    async fn check_room(
        &self,
        enqueue: &Enqueue,
        bytes: u64,
        deadline: Instant,
    ) -> Result<(), RelayError> {
        if enqueue.payer.is_none_or(|payer| self.quotas.has_room_for_blob(payer.owner, bytes)) {
            return Ok(());
        }
        let Enqueue { mailbox, sender_fingerprint, fingerprint, .. } = *enqueue;
        let sender = enqueue.sender.clone();
        let status = MessageStatusRequest {
            mailbox,
            sender,
            sender_fingerprint,
            fingerprint,
            cancel: false,
        };
        let request = RelayRequest::MessageStatus(Box::new(status));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::MessageStatus(Some(_)) => Ok(()),
            _ => Err(RelayError::NetworkQuotaExceeded),
        }
    }

    /// Deletes the uploaded content of a message unless `result` shows that the shard stored it.
    /// No quota covers such content. Every attempt to send `request` must have a known outcome.
    pub(crate) fn discard_unless_stored(
        &self,
        request: &RelayRequest,
        result: &Result<Accepted, RelayError>,
    ) {
        if let RelayRequest::Enqueue(enqueue) = request
            && let Some(uploaded) = &enqueue.blob
            && !matches!(
                result,
                Ok(Accepted { duplicate: false, .. }) | Err(RelayError::Unavailable)
            )
            && let Ok(topology) = self.router.topology()
        {
            self.blobs.writer.discard(topology.shard_of(enqueue.mailbox.slot()), &uploaded.blob);
        }
    }

    /// Fetches the content of a message. Returns `None` if the message has left its mailbox
    /// meanwhile.
    ///
    /// A message whose content is lost is returned without it: see [`Message::is_content_lost`].
    ///
    /// # Errors
    /// [`RelayError::Unavailable`] if a replica that may have the content does not respond in time.
    pub(crate) async fn load(
        &self,
        mailbox: &MailboxKey,
        message: &Message,
        deadline: Instant,
    ) -> Result<Option<Message>, RelayError> {
        let mut message = message.clone();
        let Some(blob) = &message.blob else { return Ok(Some(message)) };
        match self.blobs.reader.read(BlobLocation::Owner(mailbox.slot()), blob, 0, deadline).await {
            Ok(content) => {
                message.blob = None;
                // A message that was copied for a linked device keeps a short prefix in
                // `message.content`. Its full content is that prefix followed by the blob's bytes.
                message.content = match message.content.is_empty() {
                    true => content,
                    false => [message.content, content].concat().into(),
                };
                Ok(Some(message))
            }
            Err(BlobReadError::Lost | BlobReadError::WrittenOff) => Ok(Some(message)),
            Err(BlobReadError::NotFound) => Ok(None),
            Err(BlobReadError::Unavailable) => Err(RelayError::Unavailable),
        }
    }
}

/// Checks whether the shard rejected the uploaded content (the blob) of a message. If so, removes
/// the blob from the request and returns `true`.
///
/// A shard rejects a blob if the shard's voters have changed or the upload has expired. The caller
/// must then upload the content again.
pub(crate) fn reset_if_upload_rejected(
    request: &mut RelayRequest,
    response: &RelayResponse,
) -> bool {
    let is_rejected = *response == RelayResponse::Done(Outcome::NotUploaded);
    if let RelayRequest::Enqueue(enqueue) = request
        && is_rejected
    {
        enqueue.blob = None;
    }
    is_rejected
}
