//! Leader side of mailbox reads and acknowledgements over REST.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::AckItem;
use tokio::{sync::oneshot, time::Instant};

use super::{led_shards::LedShards, mailboxes::Mailboxes, push_triggers::PushTriggers};
use crate::{
    machine::{Command, CommandOutcome},
    mailbox::event::{FetchMode, MailboxEvent, PendingFetch},
    model::{MailboxKey, Message},
    relay::wire::{LeaderError, MAX_ACK_ITEMS, MAX_RECEIVE_WAIT, MessagePosition, RelayResponse},
};

/// Maximum total size of the messages in one read response: half of the transport's frame limit.
const MAX_RECEIVE_BYTES: usize = 2 * 1024 * 1024;

/// Maximum number of messages that a frontend can read in one request.
const MAX_RECEIVE_MESSAGES: usize = 1000;

/// Handles mailbox reads and acknowledgements from REST clients, which have no session.
pub(super) struct PullHandler {
    shards: Arc<LedShards>,
    mailboxes: Arc<Mailboxes>,
    push_triggers: Arc<PushTriggers>,
}

impl PullHandler {
    pub(super) fn new(
        shards: &Arc<LedShards>,
        mailboxes: &Arc<Mailboxes>,
        push_triggers: &Arc<PushTriggers>,
    ) -> Self {
        Self {
            shards: Arc::clone(shards),
            mailboxes: Arc::clone(mailboxes),
            push_triggers: Arc::clone(push_triggers),
        }
    }

    pub(super) async fn receive(
        &self,
        mailbox: MailboxKey,
        limit: u32,
        wait_ms: u32,
        after: Option<MessagePosition>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.push_triggers.queue.on_mailbox_read(&mailbox);
        let wait = Duration::from_millis(wait_ms.into());
        if !wait.is_zero() {
            let wait_deadline = deadline.min(Instant::now() + wait.min(MAX_RECEIVE_WAIT));
            let wait_mode = FetchMode::LongPoll;
            let fetched = self.fetch(mailbox, limit, after, wait_mode);
            match tokio::time::timeout_at(wait_deadline, fetched).await {
                Ok(Ok(Some(messages))) => return Ok(RelayResponse::Messages(messages)),
                Ok(Err(error)) => return Err(error),
                Err(_) => return Ok(RelayResponse::Messages(Vec::new())),
                // The mailbox has too many long polls to accept another. Instead, sleep for the
                // requested wait time and then read the mailbox once.
                Ok(Ok(None)) => tokio::time::sleep_until(wait_deadline).await,
            }
        }
        let fetched = self.fetch(mailbox, limit, after, FetchMode::Immediate);
        match tokio::time::timeout_at(deadline, fetched).await {
            Ok(fetched) => Ok(RelayResponse::Messages(fetched?.unwrap_or_default())),
            Err(_) => Err(LeaderError::NotReady),
        }
    }

    /// Reads messages through the mailbox actor. Returns `None` if the mailbox already has too many
    /// long polls.
    async fn fetch(
        &self,
        mailbox: MailboxKey,
        limit: u32,
        after: Option<MessagePosition>,
        wait_mode: FetchMode,
    ) -> Result<Option<Vec<Arc<Message>>>, LeaderError> {
        let (reply, reply_rx) = oneshot::channel();
        let limit = (limit as usize).clamp(1, MAX_RECEIVE_MESSAGES);
        let max_bytes = MAX_RECEIVE_BYTES;
        let request = PendingFetch { limit, max_bytes, after, mode: wait_mode, reply };
        self.mailboxes.send(mailbox, MailboxEvent::Fetch(request))?;
        reply_rx.await.map_err(|_| LeaderError::NotReady)
    }

    pub(super) async fn acknowledge(
        &self,
        mailbox: MailboxKey,
        mut items: Vec<AckItem>,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        self.push_triggers.queue.on_mailbox_read(&mailbox);
        items.truncate(MAX_ACK_ITEMS);
        let (reply, reply_rx) = oneshot::channel();
        self.mailboxes.send(mailbox, MailboxEvent::Resolve { items, reply })?;
        let positions = tokio::time::timeout_at(deadline, reply_rx).await;
        let Ok(Ok(items)) = positions else { return Err(LeaderError::NotReady) };
        if items.is_empty() {
            return Ok(RelayResponse::Done(CommandOutcome::Acknowledged { count: 0 }));
        }
        self.shards.propose(mailbox.slot(), Command::Acknowledge { mailbox, items }, deadline).await
    }
}
