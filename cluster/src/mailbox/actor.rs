//! The mailbox actor: runs a [`DeliveryState`] on the shard's leader while something happens to a mailbox
//! that is listened to; in between the mailbox rests ([`super::passivation`]). Owned by
//! [`crate::relay`]'s registry, supervised by its supervisor.
//!
//! Everything reaches it through a bounded inbox; its ractor mailbox gets [`Run`] alone, since
//! a second queue behind the first would cost each message two more ways through it. It
//! acts only under its leader's licence ([`crate::Fence`]): without one the inbox waits, and when the
//! term is over the actor stops. What it knew its connections present to the next leader.

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map::Entry},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::AckItem;
use heliograph_storage as storage;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep},
};

use super::{
    handle::{FetchMode, MailboxEvent, MailboxHandle, PendingFetch, RemovalPolicy},
    passivation::{PassivatedMailbox, SubscriptionCursor},
};
use crate::{
    Role, ShardHandle,
    machine::{
        DeliveryInput, DeliveryLimits, DeliveryOutput, DeliveryState, DeviceRow, MessageSummary,
        SubscriptionId, queries,
    },
    metrics,
    model::{DeviceId, Message, MessageId},
    relay::wire::{Deliver, DeliveryPayload, MessagePosition, UpdateResult},
};

/// An actor ends after this long without an event, if nothing is under way: a REST client reads and
/// acknowledges within it, and whoever gets a message every few seconds keeps the actor.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// How often an actor without a licence looks whether it has one again.
const LEASE_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Bytes of content in one delivery: a quarter of a frame.
const MAX_DELIVERY_BYTES: usize = 1024 * 1024;
/// Long polls that a mailbox answers at once when something comes; further ones look again when their
/// time is up. 256: a device has a few, and each costs a look at what comes.
const MAX_WAITERS: usize = 256;

/// What a mailbox actor does to the world.
pub(crate) trait MailboxHost: Send + Sync + 'static {
    /// Sends a delivery to the connection's node.
    fn deliver(&self, id: SubscriptionId, deliver: Deliver);
    /// The device has too many connections: this one is to be closed.
    fn on_subscription_dropped(&self, id: SubscriptionId, generation: u32);
    /// The actor ends by itself: nobody listens, or its licence is over.
    fn on_stopped(&self, handle: &Arc<MailboxHandle>);
    /// What a message to `recipient` with this id is found by; `None` before the cluster is formed.
    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128>;
    /// Something happens to a mailbox at rest: starts an actor for it.
    fn activate(&self, handle: &Arc<MailboxHandle>, passivated: Box<PassivatedMailbox>);
}

/// What a mailbox actor is told, once: its inbox knows it, and is its own until it ends.
pub(crate) struct Run;

/// The mailbox actor.
pub(crate) struct MailboxActor;

/// What a mailbox actor starts with.
pub(crate) struct MailboxArguments {
    pub(crate) handle: Arc<MailboxHandle>,
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    /// What the mailbox was, where it rested before.
    pub(crate) passivated: Option<Box<PassivatedMailbox>>,
}

pub(crate) struct MailboxState {
    handle: Arc<MailboxHandle>,
    shard: ShardHandle,
    host: Arc<dyn MailboxHost>,
    /// Made with the first event, from rows of the leader's own term.
    delivery: Option<DeliveryState>,
    subscriptions: BTreeMap<SubscriptionId, SubscriptionCursor>,
    waiters: VecDeque<PendingFetch>,
    /// Whether anything happened since it last looked whether it is idle.
    was_active: bool,
    /// Whether anything happened but comings and goings of connections. One that only greeted
    /// does not wait for more: most of those that connect have nothing to get.
    has_traffic: bool,
}

/// Why a mailbox actor failed: its supervisor ends the mailbox's subscriptions, and their nodes
/// subscribe again.
#[derive(Debug, thiserror::Error)]
enum MailboxError {
    #[error("rows of a mailbox cannot be read")]
    Storage(#[from] storage::Error),
}

impl Actor for MailboxActor {
    type Msg = Run;
    type State = MailboxState;
    type Arguments = MailboxArguments;

    async fn pre_start(
        &self,
        _myself: ActorRef<Run>,
        arguments: MailboxArguments,
    ) -> Result<MailboxState, ActorProcessingErr> {
        Ok(MailboxState::new(arguments))
    }

    async fn handle(
        &self,
        myself: ActorRef<Run>,
        Run: Run,
        state: &mut MailboxState,
    ) -> Result<(), ActorProcessingErr> {
        state.run().await?;
        myself.stop(None);
        Ok(())
    }
}

enum LeaseState {
    Held,
    Pending,
    Lost,
}

impl MailboxState {
    fn new(arguments: MailboxArguments) -> Self {
        ::metrics::gauge!(metrics::MAILBOX_ACTORS).increment(1.0);
        let restore = |passivated: &PassivatedMailbox| {
            DeliveryState::activate(DeliveryLimits::default(), &passivated.delivery)
        };
        let passivated = arguments.passivated.as_deref();
        Self {
            delivery: passivated.map(restore),
            subscriptions: passivated
                .into_iter()
                .flat_map(|passivated| passivated.subscriptions.to_vec())
                .collect(),
            handle: arguments.handle,
            shard: arguments.shard,
            host: arguments.host,
            waiters: VecDeque::new(),
            was_active: false,
            has_traffic: false,
        }
    }

    /// Works whenever something has come, until the actor is to end.
    async fn run(&mut self) -> Result<(), MailboxError> {
        let (mut idle, mut is_first) = (pin!(sleep(IDLE_TIMEOUT)), true);
        loop {
            // However much comes, others get the thread.
            consume_budget().await;
            let idle_expired = tokio::select! {
                biased; // who has work is not idle
                is_open = self.handle.wait_for_work() => if is_open { false } else { return Ok(()) },
                () = &mut idle => true,
            };
            match self.lease_state() {
                // Also when it is time: what left meanwhile may wait in the inbox.
                LeaseState::Held => self.process_batch()?,
                _ if idle_expired => {}
                LeaseState::Pending => {
                    sleep(LEASE_POLL_INTERVAL).await;
                    continue;
                }
                LeaseState::Lost => return Ok(()),
            }
            let keep_running = if idle_expired { self.was_active } else { self.has_traffic };
            if !keep_running && self.try_passivate() {
                return Ok(());
            }
            if std::mem::take(&mut is_first) || idle_expired {
                self.was_active = false;
                idle.as_mut().reset(Instant::now() + IDLE_TIMEOUT);
            }
        }
    }

    fn lease_state(&self) -> LeaseState {
        let fence = self.handle.fence;
        if self.shard.fence() == Some(fence) {
            return LeaseState::Held;
        }
        let leadership = *self.shard.leadership().borrow();
        if leadership.term == fence.term && leadership.role == Role::Leader {
            return LeaseState::Pending;
        }
        LeaseState::Lost
    }

    fn is_idle(&mut self) -> bool {
        self.waiters.retain(|waiter| !waiter.reply.is_closed());
        self.subscriptions.is_empty() && self.waiters.is_empty()
    }

    /// Puts the mailbox to rest where nothing is under way, and forgets it where nobody listens.
    /// Answers whether the actor is to end.
    fn try_passivate(&mut self) -> bool {
        if self.is_idle() {
            let closed = self.handle.close_if_empty();
            if closed {
                self.host.on_stopped(&self.handle);
            }
            return closed;
        }
        let delivery = self.delivery.as_ref().and_then(DeliveryState::passivate);
        let Some(delivery) = delivery.filter(|_| self.waiters.is_empty()) else { return false };
        self.handle.passivate(PassivatedMailbox {
            shard: self.shard.clone(),
            host: Arc::clone(&self.host),
            delivery,
            subscriptions: self
                .subscriptions
                .iter()
                .map(|(id, subscription)| (*id, *subscription))
                .collect(),
        })
    }

    fn process_batch(&mut self) -> Result<(), MailboxError> {
        let mut batch = self.handle.take_batch();
        while let Some(event) = batch.pop_front() {
            self.was_active |= !matches!(event, MailboxEvent::Removed { .. });
            self.has_traffic |=
                !matches!(event, MailboxEvent::Subscribe { .. } | MailboxEvent::Unsubscribe(_));
            self.handle_event(event)?;
        }
        self.handle.finish_batch(batch, self.removal_policy());
        Ok(())
    }

    fn removal_policy(&self) -> RemovalPolicy {
        match self.delivery.as_ref().is_some_and(DeliveryState::has_backlog) {
            true => RemovalPolicy::Wake,
            false => RemovalPolicy::Defer,
        }
    }

    fn handle_event(&mut self, event: MailboxEvent) -> Result<(), MailboxError> {
        match event {
            MailboxEvent::Enqueued(message) => {
                self.handle_input(DeliveryInput::Enqueued(message))?;
                self.serve_waiters()
            }
            MailboxEvent::Removed { items, reason } => {
                self.handle_input(DeliveryInput::Removed { items, reason })?;
                // A copy that was held back may be free now.
                self.serve_waiters()
            }
            MailboxEvent::Subscribe { id, generation, connected_ms, window, resume } => {
                self.subscriptions.insert(id, SubscriptionCursor { generation, delivery_no: 0 });
                // What the connection acknowledged before comes again as an update.
                self.handle_input(DeliveryInput::Subscribe { id, connected_ms, window, resume })
                    .map(drop)
            }
            MailboxEvent::Unsubscribe(id) => {
                self.subscriptions.remove(&id);
                self.handle_input(DeliveryInput::Unsubscribe(id)).map(drop)
            }
            MailboxEvent::Update { id, generation, written, acked, reply } => {
                let subscription = self.subscriptions.get(&id);
                if subscription.is_none_or(|subscription| subscription.generation != generation) {
                    // Who asked may have given up.
                    let _ = reply.send(Err(UpdateResult::Unknown));
                    return Ok(());
                }
                let mut accepted_acks = self.retained_among(id, &acked)?;
                if !written.is_empty() {
                    accepted_acks
                        .extend(self.handle_input(DeliveryInput::Written { id, items: written })?);
                }
                if !acked.is_empty() {
                    accepted_acks
                        .extend(self.handle_input(DeliveryInput::Acked { id, items: acked })?);
                }
                let _ = reply.send(Ok(accepted_acks));
                Ok(())
            }
            MailboxEvent::Fetch(request) => self.fetch(request),
            MailboxEvent::IsDelivered { position, reply } => {
                // Who asked may have given up.
                let _ = reply.send(self.delivery()?.is_delivered(position));
                Ok(())
            }
            MailboxEvent::Resolve { items, reply } => {
                let positions = self.resolve(&items)?;
                let _ = reply.send(positions);
                Ok(())
            }
        }
    }

    /// Returns the retained messages among those that a connection acknowledged.
    ///
    /// A client's library often sends its Pong before the application sends its first `ack`. By
    /// then the subscription has forgotten the message.
    fn retained_among(
        &mut self,
        id: SubscriptionId,
        acked: &[MessagePosition],
    ) -> Result<Vec<MessagePosition>, MailboxError> {
        let (mailbox, mut retained) = (self.handle.mailbox, Vec::new());
        for &(priority, seq) in acked {
            if self.delivery()?.is_unacknowledged(id, (priority, seq)) {
                continue;
            }
            let found =
                self.shard.read(|rows| queries::find_by_position(rows, &mailbox, priority, seq))?;
            if found.is_some_and(|found| found.is_retained) {
                retained.push((priority, seq));
            }
        }
        Ok(retained)
    }

    /// The mailbox's delivery; made when first needed.
    fn delivery(&mut self) -> Result<&mut DeliveryState, MailboxError> {
        let mailbox = self.handle.mailbox;
        if self.delivery.is_none() {
            let counts = self.shard.read(|rows| queries::mailbox_counts(rows, &mailbox))?;
            // Whatever was accepted until now may have been offered by an earlier actor.
            let since_ms = self.shard.time_ms() + 1;
            self.delivery = Some(DeliveryState::new(DeliveryLimits::default(), &counts, since_ms));
        }
        Ok(self.delivery.as_mut().expect("it was made above"))
    }

    /// Feeds the core and does what it says; answers which acknowledgements pass.
    fn handle_input(&mut self, input: DeliveryInput) -> Result<Vec<MessagePosition>, MailboxError> {
        let mailbox = self.handle.mailbox;
        let now_ms = self.shard.time_ms();
        let mut outputs: VecDeque<_> = self.delivery()?.handle(input, now_ms).into();
        let mut accepted_acks = Vec::new();
        while let Some(output) = outputs.pop_front() {
            match output {
                DeliveryOutput::Push { id, messages } => self.push(id, messages),
                DeliveryOutput::Skipped { id, priority, from, to, reason } => {
                    self.deliver(id, DeliveryPayload::Skipped { priority, from, to, reason });
                }
                DeliveryOutput::Read { read_id, priority, from, limit, max_bytes } => {
                    let page = self.shard.read(|rows| {
                        queries::read_queue(rows, &mailbox, priority, from, limit, max_bytes)
                    })?;
                    let input = DeliveryInput::ReadCompleted { read_id, priority, page };
                    outputs.extend(self.delivery()?.handle(input, now_ms));
                }
                DeliveryOutput::Acknowledge { items, .. } => accepted_acks.extend(items),
                DeliveryOutput::Evicted(id) => {
                    if let Some(subscription) = self.subscriptions.remove(&id) {
                        self.host.on_subscription_dropped(id, subscription.generation);
                    }
                }
            }
        }
        Ok(accepted_acks)
    }

    fn push(&mut self, id: SubscriptionId, mut messages: Vec<Arc<Message>>) {
        self.shard.calendar().convert_message_dates(&mut messages);
        let mut bytes = 0;
        let mut batch = Vec::new();
        for message in messages {
            bytes += message.content.len();
            if bytes > MAX_DELIVERY_BYTES && !batch.is_empty() {
                bytes = message.content.len();
                self.deliver(id, DeliveryPayload::Messages(std::mem::take(&mut batch)));
            }
            batch.push(message);
        }
        if !batch.is_empty() {
            self.deliver(id, DeliveryPayload::Messages(batch));
        }
    }

    fn deliver(&mut self, id: SubscriptionId, payload: DeliveryPayload) {
        let Some(subscription) = self.subscriptions.get_mut(&id) else { return };
        subscription.delivery_no += 1;
        let deliver = Deliver {
            session_id: id.number,
            generation: subscription.generation,
            delivery_no: subscription.delivery_no,
            fence: self.handle.fence,
            payload,
        };
        self.host.deliver(id, deliver);
    }

    fn fetch(&mut self, request: PendingFetch) -> Result<(), MailboxError> {
        let offered = self.offer(&request)?;
        if !offered.is_empty() || request.mode == FetchMode::Immediate {
            // Who asked may have given up; the offer stands all the same.
            let _ = request.reply.send(Some(offered));
            return Ok(());
        }
        self.waiters.retain(|waiter| !waiter.reply.is_closed());
        if self.waiters.len() >= MAX_WAITERS {
            let _ = request.reply.send(None);
        } else {
            self.waiters.push_back(request);
        }
        Ok(())
    }

    fn offer(&mut self, request: &PendingFetch) -> Result<Vec<Arc<Message>>, MailboxError> {
        let (mailbox, now_ms) = (self.handle.mailbox, self.shard.time_ms());
        let PendingFetch { limit, max_bytes, after, .. } = *request;
        // The offers must know of this mailbox from before the read on.
        self.delivery()?;
        let mut offered = self.shard.read(|rows| {
            queries::pending_messages(rows, &mailbox, after, limit, max_bytes, now_ms)
        })?;
        self.delivery()?.record_offers(&offered);
        self.shard.calendar().convert_message_dates(&mut offered);
        Ok(offered)
    }

    fn serve_waiters(&mut self) -> Result<(), MailboxError> {
        // Most want the same: that is read once.
        let mut cache: Vec<(FetchKey, Vec<Arc<Message>>)> = Vec::new();
        for waiter in std::mem::take(&mut self.waiters) {
            if waiter.reply.is_closed() {
                continue;
            }
            let key = (waiter.limit, waiter.max_bytes, waiter.after);
            let offered = match cache.iter().find(|(other, _)| *other == key) {
                Some((_, offered)) => offered.clone(),
                None => {
                    let offered = self.offer(&waiter)?;
                    cache.push((key, offered.clone()));
                    offered
                }
            };
            if offered.is_empty() {
                self.waiters.push_back(waiter);
            } else {
                let _ = waiter.reply.send(Some(offered));
            }
        }
        Ok(())
    }

    /// What the names of an acknowledgement over REST mean.
    fn resolve(&mut self, items: &[AckItem]) -> Result<Vec<MessagePosition>, MailboxError> {
        let (mut positions, unknown) = self.delivery()?.resolve_acks(items);
        if !unknown.is_empty() {
            let mailbox = self.handle.mailbox;
            let device = self.shard.read(|rows| queries::device(rows, &mailbox))?;
            // Read once, however many names there are for them: they may be as many as fit the mailbox.
            let mut by_id = HashMap::new();
            for item in unknown {
                let found = match item {
                    AckItem::Id(id) => {
                        // Messages are found by what their senders call them.
                        let original_id = id.without_suffix().unwrap_or_else(|| id.clone());
                        let candidates = match by_id.entry(original_id) {
                            Entry::Occupied(entry) => entry.into_mut(),
                            Entry::Vacant(entry) => {
                                let found = self.find_by_id(device.as_ref(), entry.key())?;
                                entry.insert(found)
                            }
                        };
                        match candidates.iter().find(|found| found.message_id == id).cloned() {
                            None => self.find_copy(device.as_ref(), &id)?,
                            found => found,
                        }
                    }
                    AckItem::Seq(priority, seq) => self
                        .shard
                        .read(|rows| queries::find_by_position(rows, &mailbox, priority, seq))?,
                };
                if let Some(found) = found {
                    positions.extend(self.delivery()?.resolve_untracked_ack(&found));
                }
            }
        }
        positions.sort_unstable();
        positions.dedup();
        Ok(positions)
    }

    /// The pending copy of a message for a linked device that is shown under this id.
    fn find_copy(
        &self,
        device: Option<&DeviceRow>,
        id: &MessageId,
    ) -> Result<Option<MessageSummary>, MailboxError> {
        let is_linked = device.is_some_and(|row| !row.links.is_empty());
        let Some(mark) = id.suffix().filter(|_| is_linked) else { return Ok(None) };
        let mailbox = &self.handle.mailbox;
        let found = self.shard.read(|rows| queries::find_by_suffix(rows, mailbox, mark))?;
        Ok(found.into_iter().find(|found| found.message_id == *id))
    }

    /// The pending messages to which their senders gave this id; `device` is whose mailbox this is.
    fn find_by_id(
        &self,
        device: Option<&DeviceRow>,
        id: &MessageId,
    ) -> Result<Vec<MessageSummary>, MailboxError> {
        let fingerprint = device.and_then(|row| self.host.fingerprint(&row.device, id));
        let Some(fingerprint) = fingerprint else { return Ok(Vec::new()) };
        let mailbox = &self.handle.mailbox;
        Ok(self.shard.read(|rows| queries::find_by_id(rows, mailbox, fingerprint))?)
    }
}

/// What a long poll asks for: so many messages and bytes, after which.
type FetchKey = (usize, usize, Option<MessagePosition>);

impl Drop for MailboxState {
    fn drop(&mut self) {
        ::metrics::gauge!(metrics::MAILBOX_ACTORS).decrement(1.0);
    }
}
