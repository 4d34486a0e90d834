//! Sending, reading and acknowledging messages, and opening sessions.

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    Accepted, AckItem, CloseReason, DeliveryWindow, Env, FetchOptions, MessageRef, MessageStatus,
    NewMessage, Principal, Push, PushSink, QuotaCheck, RelayError, Session,
};
use tokio::time::Instant;

use crate::{
    machine::{self, CommandOutcome, MessageOrigin, sender_hash},
    membership::Membership,
    model::{DeviceId, MailboxKey, Message, Priority},
    relay::{
        enqueue::to_send_result,
        fingerprint,
        large_content::{LargeContent, reset_if_upload_rejected},
        leader::sender_quotas::SenderQuotas,
        router::{RequestClass, ShardRouter},
        session::{
            handle::{RejectedSession, SessionHandle},
            manager::SessionManager,
        },
        traces::MessageTracer,
        wire::{
            MAX_ACK_ITEMS, MAX_RECEIVE_WAIT, MessageStatusRequest, RelayRequest, RelayResponse,
        },
    },
};

/// Upper limit on the long poll duration that a frontend can request.
const MAX_LONG_POLL_WAIT: Duration = Duration::from_secs(60);

/// Polling interval used when the limit on concurrent long polls is reached.
const FALLBACK_POLL_INTERVAL: Duration = Duration::from_secs(2);

/// The implementation of [`heliograph_cluster_api::Messaging`].
pub(crate) struct MessagingApi {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) large_content: Arc<LargeContent>,
    pub(crate) sessions: Arc<SessionManager>,
    pub(crate) quotas: Arc<SenderQuotas>,
    pub(crate) tracer: Arc<MessageTracer>,
    pub(crate) membership: Arc<Membership>,
    pub(crate) env: Env,
}

impl MessagingApi {
    pub(super) async fn store_message(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        let trace = self.tracer.trace_send(&message);
        if message.auto_approves_contacts {
            // Box this rarely used future so that it does not enlarge the future of every send.
            Box::pin(self.sessions.contacts.record(&self.router, &message, deadline)).await?;
        }
        let (enqueue, mut content) = self.large_content.prepare_enqueue(message)?;
        let mailbox = enqueue.mailbox;
        let mut request = RelayRequest::Enqueue(enqueue);
        let (result, maybe_applied) = loop {
            if let Some(content) = &mut content {
                let upload = self.large_content.upload(&mut request, content, deadline);
                if let Err(error) = Box::pin(upload).await {
                    break (Err(error), false);
                }
            }
            match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await {
                Ok(routed)
                    if content.is_some()
                        && reset_if_upload_rejected(&mut request, &routed.response) => {}
                Ok(routed) => break (to_send_result(routed.response), routed.maybe_applied),
                Err(RelayError::Overloaded) => break (Err(RelayError::Overloaded), false),
                Err(error) => break (Err(error), true),
            }
        };
        if let Some(content) = &mut content {
            self.large_content.finish_upload(content, &request, &result, maybe_applied);
        }
        if let Some(trace) = trace {
            trace.end_send(&result);
        }
        result
    }

    pub(super) async fn acknowledge_messages(
        &self,
        device: DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> Result<u32, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let mut total = 0;
        for items in items.chunks(MAX_ACK_ITEMS) {
            let request = RelayRequest::Acknowledge { mailbox, items: items.to_vec() };
            match self
                .router
                .call(&mailbox, RequestClass::Normal, &request, deadline)
                .await?
                .response
            {
                RelayResponse::Done(CommandOutcome::Acknowledged { count }) => total += count,
                _ => return Err(RelayError::Unavailable),
            }
            if self.tracer.is_enabled() {
                let ids = items.iter().filter_map(|item| match item {
                    AckItem::Id(id) => Some(id),
                    AckItem::Seq(..) => None,
                });
                ids.for_each(|id| self.tracer.trace_ack(&device, id));
            }
        }
        Ok(total)
    }

    pub(super) async fn fetch(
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
                        self.tracer.trace_delivery(&device, &messages);
                        return Ok(messages);
                    }
                    // All of these messages were removed from the mailbox while their content was
                    // being loaded. Continue with the messages after them.
                }
                Ok(RelayResponse::Messages(_)) if Instant::now() >= wait_deadline => {
                    return Ok(Vec::new());
                }
                Ok(RelayResponse::Messages(_)) => {}
                Ok(_) => return Err(RelayError::Unavailable),
                // This node has reached its limit on concurrent long polls. Poll periodically
                // instead, so that the client still gets its messages.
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

    /// Fetches the content of each message that is stored as a blob. Leaves out a message if it has
    /// been removed from the mailbox in the meantime.
    async fn load_contents(
        &self,
        mailbox: &MailboxKey,
        messages: Vec<Arc<Message>>,
        deadline: Instant,
    ) -> Result<Vec<Message>, RelayError> {
        let mut loaded = Vec::with_capacity(messages.len());
        for message in messages {
            if message.blob.is_none() {
                loaded.push(Arc::unwrap_or_clone(message));
                continue;
            }
            match Box::pin(self.large_content.load(mailbox, &message, deadline)).await {
                Ok(message) => loaded.extend(message),
                // Return the messages that were loaded before the error.
                Err(_) if !loaded.is_empty() => return Ok(loaded),
                Err(error) => return Err(error),
            }
        }
        Ok(loaded)
    }

    /// Returns a message's status. If `cancel` is set, first cancels the message unless it was
    /// already delivered.
    pub(super) async fn query_status(
        &self,
        message: MessageRef,
        cancel: bool,
        deadline: Instant,
    ) -> Result<Option<MessageStatus>, RelayError> {
        let topology = self.router.topology()?;
        let MessageRef { sender, recipient, message_id } = message;
        let digest_key = &topology.settings.digest_key;
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::MessageStatus(Box::new(MessageStatusRequest {
            mailbox,
            sender_fingerprint: fingerprint::hash_sender(&sender, digest_key),
            fingerprint: fingerprint::hash_message_id(&recipient, &message_id, digest_key),
            sender,
            cancel,
        }));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::MessageStatus(status) => Ok(status),
            _ => Err(RelayError::Unavailable),
        }
    }

    /// Checks whether the quotas allow the sender to store this data, such as a file. If they do,
    /// returns the longest time for which the data may be kept.
    pub(super) async fn check_send_quota(
        &self,
        check: QuotaCheck,
        deadline: Instant,
    ) -> Result<Duration, RelayError> {
        let topology = self.router.topology()?;
        let max_ttl = topology.settings.current().max_ttl;
        let QuotaCheck { sender, is_new_device, recipient, bytes } = check;
        let origin =
            if is_new_device { MessageOrigin::NewDevice } else { MessageOrigin::EstablishedDevice };
        if !self.quotas.has_space(bytes) {
            return Err(RelayError::NoSpace);
        }
        if self.quotas.is_over_quota(&topology, &sender) {
            return Err(RelayError::SenderQuotaExceeded);
        }
        let Some(recipient) = recipient else { return Ok(max_ttl) };
        let mailbox = topology.key_hasher().mailbox(&recipient);
        let request = RelayRequest::CheckQuota(Box::new(machine::QuotaQuery {
            mailbox,
            sender: sender_hash(sender.as_str()),
            sender_fingerprint: fingerprint::hash_sender(&sender, &topology.settings.digest_key),
            origin,
            bytes,
        }));
        match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await?.response {
            RelayResponse::QuotaAvailable(ms) => Ok(max_ttl.min(Duration::from_millis(ms))),
            rejected => Err(to_send_result(rejected).err().unwrap_or(RelayError::Unavailable)),
        }
    }

    pub(super) fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        let reason = if self.membership.is_draining() {
            CloseReason::NodeRestarting
        } else {
            let connected_ms = self.env.clock.wall_ms();
            let sink = Arc::clone(&sink);
            let session = SessionHandle::open(
                &self.sessions,
                principal,
                received,
                window,
                sink,
                connected_ms,
            );
            match session {
                Some(session) => return Arc::new(session),
                None => CloseReason::TryAgainLater,
            }
        };
        // Ignore a push error: a new connection's queue rejects a push only if the connection is
        // already gone.
        let _ = sink.push(Push::Close(reason));
        let seed = self.env.random_u64();
        Arc::new(RejectedSession::new(&self.sessions, seed))
    }
}
