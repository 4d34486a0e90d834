//! Contents that are too large for a row, on their way: to the replicas of the recipient's shard before a
//! message is stored, and back to whoever reads it. In between it travels without.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_cluster_api::{CloseReason, NewMessage, Push, RelayError};
use tokio::time::Instant;

use super::{
    router::{ShardRouter, outbound},
    session::{entry::SessionEntry, manager::SessionManager},
    wire::{RelayRequest, RelayResponse},
};
use crate::{
    blobs::{self, BlobReadError},
    machine::{Enqueue, MessageOrigin, Outcome},
    metadata::features::Feature,
    model::{MAX_CONTENT_BYTES, MAX_INLINE_CONTENT_BYTES, Message, ShardId},
};

/// How long a connection waits for a content before it is told to come again: those who have it may be
/// starting.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// What a shard is asked for a message that stands alone, and its content where that is to be uploaded: boxed, since
/// every message on its way has room for it.
pub(crate) fn prepare_enqueue(
    message: NewMessage,
    router: &ShardRouter,
) -> Result<(Enqueue, Option<Box<Bytes>>), RelayError> {
    let (bytes, topology) = (message.content.len(), router.topology()?);
    if bytes > MAX_CONTENT_BYTES {
        return Err(RelayError::TooLarge);
    }
    let is_large = bytes > MAX_INLINE_CONTENT_BYTES;
    if is_large && !topology.has_feature(Feature::Blobs) {
        return Err(match router.context().is_catching_up() {
            true => RelayError::Unavailable,
            false => RelayError::TooLarge,
        });
    }
    let origin = if message.is_new_device {
        MessageOrigin::NewDevice
    } else {
        MessageOrigin::EstablishedDevice
    };
    let mut enqueue = outbound::build_enqueue(message, origin, &topology);
    let content = is_large.then(|| Box::new(std::mem::take(&mut enqueue.content)));
    Ok((enqueue, content))
}

/// Uploads the content of a request that has none yet.
pub(crate) async fn upload(
    router: &ShardRouter,
    request: &mut RelayRequest,
    content: &Bytes,
    deadline: Instant,
) -> Result<(), RelayError> {
    if let RelayRequest::Enqueue(enqueue) = request
        && enqueue.blob.is_none()
    {
        let shard = router.topology()?.shard_of(enqueue.mailbox.slot());
        let uploaded = blobs::write(router.context(), shard, content, deadline).await?;
        enqueue.blob = Some(Box::new(uploaded));
    }
    Ok(())
}

/// Whether the shard wants the content written anew: others vote now, or its time is over. Then the request
/// has none any more.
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

/// Fetches the content of a message. Returns `None` if the message has left its mailbox meanwhile.
///
/// A message whose content is lost is returned without it: see [`Message::is_content_lost`].
///
/// # Errors
/// [`RelayError::Unavailable`] if a replica that may have the content does not respond in time.
pub(crate) async fn load_content(
    router: &ShardRouter,
    shard: ShardId,
    message: &Message,
    deadline: Instant,
) -> Result<Option<Message>, RelayError> {
    let mut message = message.clone();
    let Some(blob) = &message.blob else { return Ok(Some(message)) };
    match blobs::read(router.context(), shard, blob, 0, deadline).await {
        Ok(content) => {
            message.blob = None;
            // Copies for linked devices have something before it.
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

/// Hands a push to its connection, in its turn: where a content has to be fetched, all that follows waits.
pub(crate) fn push_in_order(
    manager: &Arc<SessionManager>,
    entry: &Arc<SessionEntry>,
    push: Push,
) -> Result<(), Push> {
    let mut queue = entry.push_queue.lock();
    match &mut *queue {
        Some(queue) => queue.push_back(push),
        None if !needs_blob_fetch(&push) => return entry.sink.push(push),
        None => {
            *queue = Some(VecDeque::from([push]));
            manager.spawn(drain_push_queue(Arc::clone(manager), Arc::clone(entry)));
        }
    }
    Ok(())
}

fn needs_blob_fetch(push: &Push) -> bool {
    matches!(push, Push::Messages(messages) if messages.iter().any(|message| message.blob.is_some()))
}

/// Fetches contents for a connection, until nothing waits.
async fn drain_push_queue(manager: Arc<SessionManager>, entry: Arc<SessionEntry>) {
    while let Some(push) = pop_queued(&entry) {
        let result = match push {
            Push::Messages(messages) => fetch_and_push(&manager, &entry, messages).await,
            push => entry.sink.push(push).or_else(|push| on_push_rejected(&entry, push)),
        };
        if let Err(reason) = result {
            manager.close(&entry, reason);
            return;
        }
    }
}

/// The connection did not take this. Where it is patient, what waits behind it comes again with it.
fn on_push_rejected(entry: &SessionEntry, push: Push) -> Result<(), CloseReason> {
    // Nothing joins those who wait meanwhile: deliveries hold the same lock.
    let can_redeliver = entry.with_state(|state| {
        let queue = entry.push_queue.lock().as_mut().map(std::mem::take).unwrap_or_default();
        std::iter::once(push).chain(queue).all(|push| entry.on_push_rejected(state, &push).is_ok())
    });
    if can_redeliver { Ok(()) } else { Err(CloseReason::SlowReader) }
}

/// What waits first. Where that is nothing, whatever comes is pushed at once again.
fn pop_queued(entry: &SessionEntry) -> Option<Push> {
    let mut queue = entry.push_queue.lock();
    let push = queue.as_mut().and_then(VecDeque::pop_front);
    if push.is_none() {
        *queue = None;
    }
    push
}

async fn fetch_and_push(
    manager: &Arc<SessionManager>,
    entry: &Arc<SessionEntry>,
    mut messages: Vec<Arc<Message>>,
) -> Result<(), CloseReason> {
    for index in 0..messages.len() {
        if entry.is_closed() {
            return Ok(());
        }
        // Those who are slow to take theirs must not have them all in memory.
        let Ok(_permit) = entry.subscriber.fetch_permits.acquire().await else { return Ok(()) };
        let message = match load_content(
            manager.router(),
            entry.subscriber.shard,
            &messages[index],
            Instant::now() + FETCH_TIMEOUT,
        )
        .await
        {
            Ok(Some(loaded)) => Arc::new(loaded),
            Ok(None) => {
                // It left its mailbox meanwhile: nobody waits for it.
                entry.on_written(&[(messages[index].priority, messages[index].seq)]);
                continue;
            }
            Err(_) => return Err(CloseReason::TryAgainLater),
        };
        if entry.sink.push(Push::Messages(vec![message])).is_err() {
            return on_push_rejected(entry, Push::Messages(messages.split_off(index)));
        }
    }
    Ok(())
}
