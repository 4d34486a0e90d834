//! Contents that are too large for a row, on their way: to the replicas of the recipient's shard before a
//! message is stored, and back to whoever reads it. In between it travels without.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use bytes::Bytes;
use heliograph_contracts::{CloseReason, Outgoing, Push, RelayError};
use tokio::time::Instant;

use super::{
    outbound,
    router::Router,
    session_entry::SessionEntry,
    sessions::Sessions,
    wire::{RelayAnswer, RelayRequest},
};
use crate::{
    blobs::{self, Missing},
    features::Feature,
    machine::{Enqueue, Origin, Outcome},
    model::{CONTENT_BYTES_MAX, Message, ROW_CONTENT_BYTES_MAX, ShardId},
};

/// How long a connection waits for a content before it is told to come again: those who have it may be
/// starting.
const PATIENCE: Duration = Duration::from_secs(30);

/// What a shard is asked for a message that stands alone, and its content where that is to be uploaded: boxed, since
/// every message on its way has room for it.
pub(super) fn prepare(
    message: Outgoing,
    router: &Router,
) -> Result<(Enqueue, Option<Box<Bytes>>), RelayError> {
    let (bytes, topology) = (message.content.len(), router.topology()?);
    if bytes > CONTENT_BYTES_MAX {
        return Err(RelayError::TooLarge);
    }
    let is_large = bytes > ROW_CONTENT_BYTES_MAX;
    if is_large && !topology.has(Feature::Blobs) {
        return Err(match router.context().is_catching_up() {
            true => RelayError::Unavailable,
            false => RelayError::TooLarge,
        });
    }
    let origin = if message.is_newcomer { Origin::Newcomer } else { Origin::Settled };
    let mut enqueue = outbound::enqueue(message, origin, &topology);
    let content = is_large.then(|| Box::new(std::mem::take(&mut enqueue.content)));
    Ok((enqueue, content))
}

/// Uploads the content of a request that has none yet.
pub(super) async fn upload(
    router: &Router,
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
pub(super) fn is_to_be_repeated(request: &mut RelayRequest, answer: &RelayAnswer) -> bool {
    let is_refused = *answer == RelayAnswer::Done(Outcome::NotUploaded);
    if let RelayRequest::Enqueue(enqueue) = request
        && is_refused
    {
        enqueue.blob = None;
    }
    is_refused
}

/// Fetches the content of a message. Returns `None` if the message has left its mailbox meanwhile.
///
/// A message whose content is lost is returned without it: see [`Message::is_content_lost`].
///
/// # Errors
/// [`RelayError::Unavailable`] if a replica that may have the content does not respond in time.
pub(super) async fn whole(
    router: &Router,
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
        Err(Missing::Lost | Missing::WrittenOff) => Ok(Some(message)),
        Err(Missing::Gone) => Ok(None),
        Err(Missing::Unavailable) => Err(RelayError::Unavailable),
    }
}

/// Hands a push to its connection, in its turn: where a content has to be fetched, all that follows waits.
pub(super) fn hand_on(
    owner: &Arc<Sessions>,
    entry: &Arc<SessionEntry>,
    push: Push,
) -> Result<(), Push> {
    let mut waiting = entry.waiting.lock();
    match &mut *waiting {
        Some(waiting) => waiting.push_back(push),
        None if !is_elsewhere(&push) => return entry.sink.push(push),
        None => {
            *waiting = Some(VecDeque::from([push]));
            owner.spawn(fetch(Arc::clone(owner), Arc::clone(entry)));
        }
    }
    Ok(())
}

fn is_elsewhere(push: &Push) -> bool {
    matches!(push, Push::Messages(messages) if messages.iter().any(|one| one.blob.is_some()))
}

/// Fetches contents for a connection, until nothing waits.
async fn fetch(owner: Arc<Sessions>, entry: Arc<SessionEntry>) {
    while let Some(push) = next(&entry) {
        let pushed = match push {
            Push::Messages(messages) => fetch_each(&owner, &entry, messages).await,
            push => entry.sink.push(push).or_else(|push| refused(&entry, push)),
        };
        if let Err(reason) = pushed {
            owner.close(&entry, reason);
            return;
        }
    }
}

/// The connection did not take this. Where it is patient, what waits behind it comes again with it.
fn refused(entry: &SessionEntry, push: Push) -> Result<(), CloseReason> {
    // Nothing joins those who wait meanwhile: deliveries hold the same lock.
    let is_patient = entry.with(|core| {
        let waiting = entry.waiting.lock().as_mut().map(std::mem::take).unwrap_or_default();
        std::iter::once(push).chain(waiting).all(|push| entry.refused(core, &push).is_ok())
    });
    if is_patient { Ok(()) } else { Err(CloseReason::SlowReader) }
}

/// What waits first. Where that is nothing, whatever comes is pushed at once again.
fn next(entry: &SessionEntry) -> Option<Push> {
    let mut waiting = entry.waiting.lock();
    let push = waiting.as_mut().and_then(VecDeque::pop_front);
    if push.is_none() {
        *waiting = None;
    }
    push
}

async fn fetch_each(
    owner: &Arc<Sessions>,
    entry: &Arc<SessionEntry>,
    mut messages: Vec<Arc<Message>>,
) -> Result<(), CloseReason> {
    for at in 0..messages.len() {
        if entry.is_closed() {
            return Ok(());
        }
        // Those who are slow to take theirs must not have them all in memory.
        let Ok(_turn) = entry.link.fetching.acquire().await else { return Ok(()) };
        let message =
            match whole(owner.router(), entry.link.shard, &messages[at], Instant::now() + PATIENCE)
                .await
            {
                Ok(Some(whole)) => Arc::new(whole),
                Ok(None) => {
                    // It left its mailbox meanwhile: nobody waits for it.
                    entry.written(&[(messages[at].priority, messages[at].seq)]);
                    continue;
                }
                Err(_) => return Err(CloseReason::TryAgainLater),
            };
        if entry.sink.push(Push::Messages(vec![message])).is_err() {
            return refused(entry, Push::Messages(messages.split_off(at)));
        }
    }
    Ok(())
}
