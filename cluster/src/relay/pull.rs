//! Mailbox reads and long polling for clients without a push connection.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{FetchOptions, RelayError};
use tokio::time::Instant;

use super::{
    handle::RelayHandle,
    large_content,
    leader::service::MAX_RECEIVE_WAIT,
    router::RequestClass,
    wire::{RelayRequest, RelayResponse},
};
use crate::model::{DeviceId, MailboxKey, Message};

/// Upper limit on the long poll duration that a frontend can request.
const MAX_LONG_POLL_WAIT: Duration = Duration::from_secs(60);
/// Polling interval used when the limit on concurrent long polls is reached.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(2);

impl RelayHandle {
    pub(crate) async fn fetch(
        &self,
        device: DeviceId,
        fetch: FetchOptions,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let wait_deadline = Instant::now() + fetch.wait.min(MAX_LONG_POLL_WAIT);
        let mut can_long_poll = true;
        let mut after = fetch.after;
        loop {
            let remaining = wait_deadline.saturating_duration_since(Instant::now());
            let wait = if can_long_poll { remaining.min(MAX_RECEIVE_WAIT) } else { Duration::ZERO };
            let class = if wait.is_zero() { RequestClass::Normal } else { RequestClass::LongPoll };
            let request = RelayRequest::Receive {
                mailbox,
                limit: u32::try_from(fetch.limit).unwrap_or(u32::MAX),
                // Round up, so that a wait of less than 1 ms does not become 0.
                wait_ms: u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX),
                after,
            };
            let routed = self.router.call(&mailbox, class, &request, deadline).await;
            match routed.map(|routed| routed.response) {
                Ok(RelayResponse::Messages(messages)) if !messages.is_empty() => {
                    after = messages.last().map(|last| last.position());
                    let messages = self.load_contents(&mailbox, messages, deadline).await?;
                    if !messages.is_empty() {
                        self.context.tracer.trace_delivery(&device, &messages);
                        return Ok(messages);
                    }
                    // All of these messages were removed during the fetch. Continue with the
                    // messages after them.
                }
                Ok(RelayResponse::Messages(_)) if Instant::now() >= wait_deadline => {
                    return Ok(Vec::new());
                }
                Ok(RelayResponse::Messages(_)) => {}
                Ok(_) => return Err(RelayError::Unavailable),
                // All long poll slots are taken. Fall back to periodic polling so that the client
                // still gets its messages.
                Err(RelayError::Overloaded) if class == RequestClass::LongPoll => {
                    can_long_poll = false
                }
                Err(error) => return Err(error),
            }
            if !can_long_poll {
                tokio::time::sleep(remaining.min(FALLBACK_POLL_INTERVAL)).await;
            }
        }
    }

    /// Loads the blob contents of messages, omitting messages that have since been removed from the
    /// mailbox.
    async fn load_contents(
        &self,
        mailbox: &MailboxKey,
        messages: Vec<Arc<Message>>,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let shard = self.router.topology()?.shard_of(mailbox.slot());
        let mut loaded = Vec::with_capacity(messages.len());
        for message in messages {
            if message.blob.is_none() {
                loaded.push(Arc::unwrap_or_clone(message));
                continue;
            }
            match Box::pin(large_content::load_content(&self.router, shard, &message, deadline))
                .await
            {
                Ok(message) => loaded.extend(message),
                // Return the messages that were loaded before the error.
                Err(_) if !loaded.is_empty() => return Ok(loaded),
                Err(error) => return Err(error),
            }
        }
        Ok(loaded)
    }
}
