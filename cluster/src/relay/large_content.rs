//! Handles message contents that are too large to store in a row.
//!
//! The content is uploaded as a blob to the replicas of the recipient's shard before the message is
//! enqueued. The message carries only a reference, and the recipient's node fetches the blob on
//! delivery.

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
    blobs::BlobReadError,
    machine::{Enqueue, MessageOrigin, Outcome},
    metadata::features::Feature,
    model::{MAX_CONTENT_BYTES, MAX_INLINE_CONTENT_BYTES, Message, ShardId},
};

/// Timeout for fetching a blob for a connection, after which the client must reconnect. Allows time
/// for the replicas that hold the blob to start.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

/// Builds the enqueue command for a message, and splits off the content if it must be uploaded as a
/// blob.
///
/// The content is boxed to keep the future of every send small.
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
        return Err(match router.context().health.is_catching_up() {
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

/// Uploads `content` as a blob and attaches it to an enqueue request, unless the request already
/// has a blob.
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
        let uploaded = router.context().blobs.writer.write(shard, content, deadline).await?;
        enqueue.blob = Some(Box::new(uploaded));
    }
    Ok(())
}

/// Removes the request's blob and returns `true` if the shard rejected the upload.
///
/// A shard rejects an upload if its voters have changed or the upload has expired. The caller must
/// then upload again.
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
    match router.context().blobs.reader.read(shard, blob, 0, deadline).await {
        Ok(content) => {
            message.blob = None;
            // A copy for a linked device stores a prefix inline, which goes before the blob's
            // content.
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

/// Passes a push to its connection, preserving order. While a blob is being fetched, later pushes
/// are queued.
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

/// Fetches blobs and delivers a connection's queued pushes until the queue is empty.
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

/// Handles a push that the connection rejected. If the connection supports backpressure, that push
/// and all queued pushes are redelivered later.
fn on_push_rejected(entry: &SessionEntry, push: Push) -> Result<(), CloseReason> {
    // No push can be queued concurrently, because deliveries hold the same session lock.
    let can_redeliver = entry.with_state(|state| {
        let queue = entry.push_queue.lock().as_mut().map(std::mem::take).unwrap_or_default();
        std::iter::once(push).chain(queue).all(|push| entry.on_push_rejected(state, &push).is_ok())
    });
    if can_redeliver { Ok(()) } else { Err(CloseReason::SlowReader) }
}

/// Pops the next queued push. If the queue is empty, removes it so that later pushes go directly to
/// the connection.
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
        // Limit concurrent fetches so that slow clients cannot keep many blobs in memory.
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
                // The message was removed during the fetch. Mark it as written to free its window
                // space.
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
