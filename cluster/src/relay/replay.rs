//! Puts recovered messages back into their mailboxes. The messages come from the saved copy of a
//! replica whose data differed from the leader's.

use heliograph_cluster_api::{Accepted, RelayError};
use tokio::time::Instant;

use super::{
    enqueue::to_send_result,
    fingerprint,
    large_content::{LargeContent, reset_if_upload_rejected},
    router::{RequestClass, ShardRouter},
    wire::{MessageStatusRequest, RelayRequest, RelayResponse},
};
use crate::{
    machine::{
        CommandOutcome, Enqueue, EntityCommand, MessageOrigin, SendOrder, queries::StoredMessage,
    },
    model::{MAX_INLINE_CONTENT_BYTES, ShardId},
};

/// Starts a new epoch in every shard that may own data of a diverged replica of `diverged`.
///
/// The replica may have missed splits, so these are all shards with the same initial shard. If the
/// cluster does not know `diverged`, its data can belong to any shard.
pub(crate) async fn start_epoch(
    router: &ShardRouter,
    diverged: ShardId,
    wall_ms: u64,
    deadline: Instant,
) -> Result<(), RelayError> {
    let topology = router.topology()?;
    let initial = topology.placement(diverged).map(|_| topology.original_shard(diverged));
    for shard in topology.shards() {
        if initial.is_some_and(|initial| initial != topology.original_shard(shard)) {
            continue;
        }
        let command = Box::new(EntityCommand::StartEpoch { wall_ms });
        let request = RelayRequest::Entities { shard, command };
        let call = router.call_shard_in(&topology, shard, RequestClass::Normal, &request, deadline);
        if !matches!(call.await?.response, RelayResponse::Done(CommandOutcome::Entities(_))) {
            return Err(RelayError::Unavailable);
        }
    }
    Ok(())
}

/// Returns whether a recovered message is still in its mailbox or was recently removed from it.
///
/// The shard's own duplicate detection is not enough here, because it covers only recently sent
/// messages. This check also finds older messages that are still in the mailbox.
pub(crate) async fn contains_message(
    router: &ShardRouter,
    message: &StoredMessage,
    deadline: Instant,
) -> Result<bool, RelayError> {
    let key = router.topology()?.settings.digest_key;
    let request = RelayRequest::MessageStatus(Box::new(MessageStatusRequest {
        mailbox: message.mailbox,
        sender: message.sender.clone(),
        sender_fingerprint: fingerprint::hash_sender(&message.sender, &key),
        fingerprint: message.fingerprint,
        cancel: false,
    }));
    match router.call(&message.mailbox, RequestClass::Normal, &request, deadline).await?.response {
        RelayResponse::MessageStatus(status) => Ok(status.is_some()),
        _ => Err(RelayError::Unavailable),
    }
}

/// Appends the message to its mailbox under its original id. The content must be complete.
pub(crate) async fn replay(
    router: &ShardRouter,
    large_content: &LargeContent,
    message: StoredMessage,
    ttl_ms: u64,
    deadline: Instant,
) -> Result<Accepted, RelayError> {
    let key = router.topology()?.settings.digest_key;
    let StoredMessage { mailbox, priority, sender, message_id, fingerprint, mut content, .. } =
        message;
    let content_fingerprint = fingerprint::hash_content(&content, &key);
    let blob_content =
        (content.len() > MAX_INLINE_CONTENT_BYTES).then(|| std::mem::take(&mut content));
    let mut request = RelayRequest::Enqueue(Enqueue {
        mailbox,
        sender_fingerprint: fingerprint::hash_sender(&sender, &key),
        sender,
        message_id,
        priority,
        ttl_ms,
        fingerprint,
        content_fingerprint,
        content,
        order: SendOrder::default(),
        blob: None,
        // Use the origin `Entity`, which is exempt from the sender's quota. The cluster already
        // accepted this message once, so the quota must not apply again.
        origin: MessageOrigin::Entity,
        receipt: None,
        payer: None,
    });
    loop {
        if let (Some(content), RelayRequest::Enqueue(enqueue)) = (&blob_content, &mut request) {
            enqueue.blob = Some(large_content.write_blob(&mailbox, content, deadline).await?);
        }
        let response =
            router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response;
        if !reset_if_upload_rejected(&mut request, &response) {
            return to_send_result(response);
        }
    }
}
