//! Pushes deliveries to connections in order, and fetches large contents on the way.

use std::{collections::VecDeque, sync::Arc, time::Duration};

use heliograph_cluster_api::{CloseReason, Push, work::Work};
use heliograph_tasks::{Supervisor, catch_panic};
use tokio::time::Instant;

use super::{index::SessionIndex, shard_sessions::SessionEntry};
use crate::{messaging::messages::large_content::LargeContent, model::Message};

/// Timeout for fetching the content of a large message for a connection. After a timeout, the
/// client must reconnect. The value is long enough for the replicas that hold the content to start.
const FETCH_TIMEOUT: Duration = Duration::from_secs(30);

component! {
    /// Passes pushes to connections.
    pub(super) struct Pusher {
        large_content: Arc<LargeContent>,
        index: Arc<SessionIndex>,
        tasks: Supervisor,
    }
}

impl Pusher {
    /// Passes a push to its connection, preserving the order of pushes. If the content of an
    /// earlier large message is still being fetched, the push is queued until then.
    pub(super) fn push_in_order(
        self: &Arc<Self>,
        entry: &Arc<SessionEntry>,
        push: Push,
    ) -> Result<(), Push> {
        let mut queue = entry.push_queue.lock();
        match &mut *queue {
            Some(queue) => queue.push_back(push),
            None if !needs_blob_fetch(&push) => return entry.sink.push(push),
            None => {
                *queue = Some(VecDeque::from([push]));
                self.tasks
                    .spawn("push-queue", Arc::clone(self).drain_push_queue(Arc::clone(entry)));
            }
        }
        Ok(())
    }

    /// Fetches blobs and delivers a connection's queued pushes until the queue is empty.
    async fn drain_push_queue(self: Arc<Self>, entry: Arc<SessionEntry>) {
        while let Some(push) = pop_queued(&entry) {
            let pushing = catch_panic("push-queue", async {
                match push {
                    Push::Messages(messages) => self.fetch_and_push(&entry, messages).await,
                    push => entry.sink.push(push).or_else(|push| on_push_rejected(&entry, push)),
                }
            });
            let result = pushing.await.unwrap_or(Err(CloseReason::TryAgainLater));
            if let Err(reason) = result {
                self.index.close(&entry, reason);
                return;
            }
        }
    }

    async fn fetch_and_push(
        &self,
        entry: &Arc<SessionEntry>,
        mut messages: Vec<Arc<Message>>,
    ) -> Result<(), CloseReason> {
        for index in 0..messages.len() {
            if entry.is_closed() {
                return Ok(());
            }
            // The fetch does not wait for the client's turn, because it holds a shared permit.
            if let (Some(account), Some(blob)) = (&entry.account, &messages[index].blob) {
                account.charge(Work::call(blob.bytes as usize));
            }
            // Limit concurrent fetches so that slow clients cannot keep many blobs in memory.
            let sessions = entry.shard_sessions();
            let Ok(_permit) = sessions.fetch_permits.acquire().await else {
                return Ok(());
            };
            let message = match self
                .large_content
                .load(&entry.mailbox, &messages[index], Instant::now() + FETCH_TIMEOUT)
                .await
            {
                Ok(Some(loaded)) => Arc::new(loaded),
                Ok(None) => {
                    // The message was removed from the mailbox while its content was being fetched.
                    // Mark it as written, so that it no longer counts against the connection's flow
                    // control limit.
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
}

fn needs_blob_fetch(push: &Push) -> bool {
    let Push::Messages(messages) = push else { return false };
    messages.iter().any(|message| message.blob.is_some())
}

/// Handles a push that the connection rejected. If the connection supports backpressure, the
/// rejected push and all queued pushes are delivered again later. Otherwise returns the reason for
/// closing the connection.
fn on_push_rejected(entry: &SessionEntry, push: Push) -> Result<(), CloseReason> {
    // Empty the push queue while holding the session lock. Deliveries hold the same lock, so no new
    // push can be queued in the meantime.
    let can_redeliver = entry.with_state(|state| {
        let queue = entry.push_queue.lock().as_mut().map(std::mem::take).unwrap_or_default();
        std::iter::once(push).chain(queue).all(|push| entry.on_push_rejected(state, &push).is_ok())
    });
    if can_redeliver { Ok(()) } else { Err(CloseReason::SlowReader) }
}

/// Removes and returns the connection's next queued push. If the queue is empty, sets the queue to
/// `None`, so that later pushes go directly to the connection.
fn pop_queued(entry: &SessionEntry) -> Option<Push> {
    let mut queue = entry.push_queue.lock();
    let push = queue.as_mut().and_then(VecDeque::pop_front);
    if push.is_none() {
        *queue = None;
    }
    push
}
