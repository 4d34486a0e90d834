//! Sends messages from frontends to their recipients' shards.
//!
//! Messages from one connection keep their order. See [`super::sequencer`].

use std::{
    collections::BTreeMap,
    future::poll_fn,
    task::{Context, Poll, Waker},
};

use heliograph_cluster_api::{Accepted, NewMessage, RelayError};
use parking_lot::Mutex;
use tokio::{
    task::coop::unconstrained,
    time::{Instant, timeout_at},
};

use super::sequencer::{self, SendSequencer, SendStep};
use crate::{
    machine::{Enqueue, SendOrder, typed::EnqueueResult},
    messaging::{
        messages::large_content::{ContentUpload, LargeContent},
        routing::ShardRouter,
    },
};

struct State {
    sequencer: SendSequencer,
    /// Wakers of the `send` calls that wait for an earlier message, keyed by the id of each call.
    wakers: BTreeMap<u64, Waker>,
}

/// Sends one connection's messages, preserving their order per recipient and priority.
pub(crate) struct OrderedSender(Mutex<State>);

impl OrderedSender {
    /// Creates the ordered message sender for a new connection. `seed` must be random, so that
    /// different connections use different sequence numbers.
    pub(crate) fn new(seed: u64) -> Self {
        Self(Mutex::new(State { sequencer: SendSequencer::new(seed), wakers: BTreeMap::new() }))
    }

    /// Returns `true` if the connection must be closed, because too many of its sends ended without
    /// learning whether the message was stored. See [`SendSequencer::is_over_limit`].
    pub(crate) fn is_over_limit(&self) -> bool {
        self.0.lock().sequencer.is_over_limit()
    }

    /// Stores a message after all earlier messages with the same recipient and priority.
    ///
    /// The message's place in the order is fixed when the future is first polled.
    pub(crate) async fn send(
        &self,
        router: &ShardRouter,
        large_content: &LargeContent,
        message: NewMessage,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        let (enqueue, content) = large_content.prepare_enqueue(message)?;
        let id = self.0.lock().sequencer.push(&enqueue);
        let mut in_flight = InFlightSend::new(self, id, enqueue, content);
        loop {
            // If this call times out after its message was sent, it is unknown whether the shard
            // stored the message. The message is then kept, and a later `send` call sends it again
            // to find out.
            let step = timeout_at(deadline, poll_fn(|cx| self.poll_step(id, cx))).await;
            match step.map_err(|_| RelayError::Unavailable)? {
                SendStep::Send(after) => {
                    if let Some(result) =
                        in_flight.attempt(router, large_content, after, deadline).await
                    {
                        return result;
                    }
                }
                SendStep::Resolve(id, abandoned) => {
                    let mut abandoned = InFlightSend::new(self, id, *abandoned, None);
                    (abandoned.is_retry, abandoned.maybe_applied) = (true, true);
                    // Resend an earlier message whose outcome is unknown. Its caller no longer
                    // waits for the result, so it does not matter whether the shard accepts or
                    // rejects the message, as long as the outcome is known.
                    let result =
                        Box::pin(abandoned.attempt(router, large_content, None, deadline)).await;
                    if let Some(Err(error)) = result
                        && abandoned.request.is_some()
                    {
                        return Err(error);
                    }
                }
                SendStep::Wait => {}
            }
        }
    }

    fn poll_step(&self, id: u64, cx: &Context<'_>) -> Poll<SendStep> {
        let State { sequencer, wakers } = &mut *self.0.lock();
        match sequencer.next_step(id) {
            SendStep::Wait => {
                wakers.insert(id, cx.waker().clone());
                Poll::Pending
            }
            step => Poll::Ready(step),
        }
    }

    /// Updates the sequencer, which orders the connection's outgoing messages, by calling `event`
    /// for the `send` call `id`. Then wakes the `send` calls that can now continue, in their
    /// original order.
    fn update(&self, id: u64, event: impl FnOnce(&mut SendSequencer) -> Vec<u64>) {
        let ready: Vec<_> = {
            let State { sequencer, wakers } = &mut *self.0.lock();
            wakers.remove(&id);
            event(sequencer).iter().filter_map(|id| wakers.remove(id)).collect()
        };
        ready.into_iter().for_each(Waker::wake);
    }
}

/// A message that is being sent, and that the shard has not yet accepted or rejected. If this value
/// is dropped, the message is marked as abandoned. A later `send` call then sends it again to learn
/// its outcome.
struct InFlightSend<'a> {
    sender: &'a OrderedSender,
    id: u64,
    /// Whether the message was already sent to the shard's leader at least once.
    is_retry: bool,
    /// Whether an attempt had an unknown outcome, so that it may still store the message.
    maybe_applied: bool,
    /// The `Enqueue` request, or `None` once the outcome is known.
    request: Option<Enqueue>,
    /// Large content that must be uploaded as a blob before the request is sent.
    content: Option<Box<ContentUpload>>,
}

impl<'a> InFlightSend<'a> {
    fn new(
        sender: &'a OrderedSender,
        id: u64,
        enqueue: Enqueue,
        content: Option<Box<ContentUpload>>,
    ) -> Self {
        Self { sender, id, is_retry: false, maybe_applied: false, request: Some(enqueue), content }
    }

    /// Makes one attempt to send the message to its shard. Returns `None` if the message must be
    /// sent again. That happens if the message arrived before the previous message, or if the shard
    /// rejected the message's uploaded content.
    async fn attempt(
        &mut self,
        router: &ShardRouter,
        large_content: &LargeContent,
        after: Option<(u128, u16)>,
        deadline: Instant,
    ) -> Option<Result<Accepted, RelayError>> {
        let Some(request) = &mut self.request else { return None };
        let uploaded = match &mut self.content {
            Some(content) => Box::pin(large_content.upload(request, content, deadline)).await,
            None => Ok(()),
        };
        if let Err(error) = uploaded {
            // The upload of the message's content failed, so the message is definitely not stored.
            // Either it was never sent to the shard, or the shard rejected the earlier attempt.
            self.complete();
            return Some(Err(error));
        }
        request.order = SendOrder::new(sequencer::sequence_number(self.id), after);
        let is_first = !std::mem::replace(&mut self.is_retry, true);
        // The first poll must send the request. Without `unconstrained`, a busy task would yield
        // instead, and Tokio resumes such futures in reverse order. The shard would then reject this
        // message and all that follow it.
        let reply = unconstrained(router.send(&*request, None, deadline)).await;
        self.maybe_applied |= reply.as_ref().is_ok_and(|reply| reply.maybe_applied);
        let result = match reply.map(|reply| reply.response) {
            Ok(EnqueueResult::OutOfOrder) => {
                self.sender.update(self.id, |sequencer| sequencer.on_out_of_order(self.id));
                return None;
            }
            Ok(EnqueueResult::NotUploaded) if self.content.is_some() => {
                request.blob = None;
                return None;
            }
            Ok(response) => response.into_result(),
            Err(RelayError::Overloaded) if is_first => Err(RelayError::Overloaded),
            // This retry was rejected as overloaded, but an earlier attempt may still store the
            // message. Return `Unavailable` (outcome unknown), because `Overloaded` would promise
            // that nothing was stored.
            Err(RelayError::Overloaded) => return Some(Err(RelayError::Unavailable)),
            Err(error) => return Some(Err(error)),
        };
        if let Some(content) = &mut self.content {
            large_content.finish_upload(content, request, &result, self.maybe_applied);
        }
        self.complete();
        Some(result)
    }

    fn complete(&mut self) {
        self.request = None;
        self.sender.update(self.id, |sequencer| sequencer.on_completed(self.id));
    }
}

impl Drop for InFlightSend<'_> {
    fn drop(&mut self) {
        let Some(enqueue) = self.request.take() else { return };
        if self.content.is_some() && enqueue.blob.is_none() {
            // The message's large content was not uploaded, so the shard cannot have stored the
            // message. Its outcome is therefore known, and it need not be sent again.
            self.complete();
        } else {
            self.sender
                .update(self.id, |sequencer| sequencer.on_abandoned(self.id, Box::new(enqueue)));
        }
    }
}
