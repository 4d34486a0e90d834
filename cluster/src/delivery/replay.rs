//! Stores messages again that were salvaged from a diverged replica.

use heliograph_contracts::{Accepted, RelayError};
use tokio::time::Instant;

use super::{
    contents, fingerprint, outbound,
    router::{Kind, Router},
    wire::{FateRequest, RelayAnswer, RelayRequest},
};
use crate::{
    machine::{Enqueue, Origin, Turn, queries::StoredMessage},
    model::ROW_CONTENT_BYTES_MAX,
};

/// Returns whether the message waits in its mailbox or has recently left it.
///
/// Unlike deduplication, this also finds a waiting message that is older than the deduplication
/// window.
pub(super) async fn knows(
    router: &Router,
    message: &StoredMessage,
    deadline: Instant,
) -> Result<bool, RelayError> {
    let key = router.topology()?.settings.secret_key;
    let request = RelayRequest::Fate(Box::new(FateRequest {
        mailbox: message.mailbox,
        sender: message.sender.clone(),
        sender_fingerprint: fingerprint::of_sender(&message.sender, &key),
        fingerprint: message.fingerprint,
        cancels: false,
    }));
    match router.ask(&message.mailbox, Kind::Prompt, &request, deadline).await?.answer {
        RelayAnswer::Fate(status) => Ok(status.is_some()),
        _ => Err(RelayError::Unavailable),
    }
}

/// Appends the message to its mailbox under its original id. The content must be complete.
pub(super) async fn replay(
    router: &Router,
    message: StoredMessage,
    ttl_ms: u64,
    deadline: Instant,
) -> Result<Accepted, RelayError> {
    let key = router.topology()?.settings.secret_key;
    let StoredMessage { mailbox, priority, sender, message_id, fingerprint, mut content, .. } =
        message;
    let content_fingerprint = fingerprint::of_content(&content, &key);
    let large = (content.len() > ROW_CONTENT_BYTES_MAX).then(|| std::mem::take(&mut content));
    let mut request = RelayRequest::Enqueue(Enqueue {
        mailbox,
        sender_fingerprint: fingerprint::of_sender(&sender, &key),
        sender,
        message_id,
        priority,
        ttl_ms,
        fingerprint,
        content_fingerprint,
        content,
        turn: Turn::default(),
        blob: None,
        // The message was accepted once, so the sender's quota does not apply again.
        origin: Origin::Domain,
        receipt: None,
    });
    loop {
        if let Some(content) = &large {
            contents::upload(router, &mut request, content, deadline).await?;
        }
        let answer = router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer;
        if !contents::is_to_be_repeated(&mut request, &answer) {
            return outbound::accepted(answer);
        }
    }
}
