//! Reads what waits in a mailbox, for whoever has no connection to be pushed to.

use std::{sync::Arc, time::Duration};

use heliograph_contracts::{Fetch, RelayError};
use tokio::time::Instant;

use super::{
    contents,
    handle::ClusterHandle,
    router::Kind,
    service::WAIT_MAX,
    wire::{RelayAnswer, RelayRequest},
};
use crate::model::{DeviceId, MailboxKey, Message};

/// The longest long poll, whatever a door asks for.
const FETCH_WAIT_MAX: Duration = Duration::from_secs(60);
/// How often a long poll looks for messages where too many wait already.
const LOOK_PAUSE: Duration = Duration::from_secs(2);

impl ClusterHandle {
    pub(super) async fn fetch(
        &self,
        device: DeviceId,
        fetch: Fetch,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let until = Instant::now() + fetch.wait.min(FETCH_WAIT_MAX);
        let mut may_wait = true;
        let mut after = fetch.after;
        loop {
            let left = until.saturating_duration_since(Instant::now());
            let wait = if may_wait { left.min(WAIT_MAX) } else { Duration::ZERO };
            let kind = if wait.is_zero() { Kind::Prompt } else { Kind::Waiting };
            let request = RelayRequest::Receive {
                mailbox,
                limit: u32::try_from(fetch.limit).unwrap_or(u32::MAX),
                // Rounded up: what is left of a millisecond must not become no wait at all.
                wait_ms: u32::try_from(wait.as_micros().div_ceil(1000)).unwrap_or(u32::MAX),
                after,
            };
            let routed = self.router.ask(&mailbox, kind, &request, deadline).await;
            match routed.map(|routed| routed.answer) {
                Ok(RelayAnswer::Messages(messages)) if !messages.is_empty() => {
                    after = messages.last().map(|last| last.place());
                    let messages = self.with_contents(&mailbox, messages, deadline).await?;
                    if !messages.is_empty() {
                        self.context.delivered(&device, &messages);
                        return Ok(messages);
                    }
                    // All of them have left meanwhile: what is behind them counts.
                }
                Ok(RelayAnswer::Messages(_)) if Instant::now() >= until => return Ok(Vec::new()),
                Ok(RelayAnswer::Messages(_)) => {}
                Ok(_) => return Err(RelayError::Unavailable),
                // Whoever fills all places keeps nobody from their messages.
                Err(RelayError::Overloaded) if kind == Kind::Waiting => may_wait = false,
                Err(error) => return Err(error),
            }
            if !may_wait {
                tokio::time::sleep(left.min(LOOK_PAUSE)).await;
            }
        }
    }

    /// The messages with their contents, but for those that left the mailbox meanwhile.
    async fn with_contents(
        &self,
        mailbox: &MailboxKey,
        messages: Vec<Arc<Message>>,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let shard = self.router.topology()?.shard_of(mailbox.slot());
        let mut whole = Vec::with_capacity(messages.len());
        for message in messages {
            if message.blob.is_none() {
                whole.push(Arc::unwrap_or_clone(message));
                continue;
            }
            match Box::pin(contents::whole(&self.router, shard, &message, deadline)).await {
                Ok(message) => whole.extend(message),
                // What comes before it is there.
                Err(_) if !whole.is_empty() => return Ok(whole),
                Err(error) => return Err(error),
            }
        }
        Ok(whole)
    }
}
