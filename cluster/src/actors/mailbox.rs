//! The mailbox actor: runs a [`Delivery`] on the shard's leader while something happens to a mailbox
//! that is listened to; in between the mailbox rests ([`super::mailbox_rest`]). Owned by
//! [`crate::delivery`]'s registry, supervised by its supervisor.
//!
//! Everything reaches it through a bounded inbox; its ractor mailbox gets [`Begin`] alone, since
//! a second queue behind the first would cost each message two more ways through it. It
//! acts only under its leader's licence ([`crate::Fence`]): without one the inbox waits, and when the
//! term is over the actor stops. What it knew its connections present to the next leader.

use std::{
    collections::{BTreeMap, HashMap, VecDeque, hash_map::Entry},
    pin::pin,
    sync::Arc,
    time::Duration,
};

use heliograph_contracts::AckItem;
use heliograph_storage as storage;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use tokio::{
    task::coop::consume_budget,
    time::{Instant, sleep},
};

use super::{
    mailbox_handle::{Fetching, MailboxEvent, MailboxHandle, OnRemoval, Waits},
    mailbox_rest::{MailboxRest, Numbered},
};
use crate::{
    Role, ShardHandle,
    delivery::wire::{Deliver, Parcel, Place, UpdateResult},
    machine::{Delivery, DeliveryLimits, DeviceRow, Found, Input, Output, SubscriptionId, queries},
    metrics,
    model::{DeviceId, Message, MessageId},
};

/// An actor ends after this long without an event, if nothing is under way: a REST client reads and
/// acknowledges within it, and whoever gets a message every few seconds keeps the actor.
const IDLE: Duration = Duration::from_secs(10);
/// How often an actor without a licence looks whether it has one again.
const RETRY: Duration = Duration::from_millis(50);
/// Bytes of content in one delivery: a quarter of a frame.
const PARCEL_BYTES_MAX: usize = 1024 * 1024;
/// Long polls that a mailbox answers at once when something comes; further ones look again when their
/// time is up. 256: a device has a few, and each costs a look at what comes.
const WAITERS_MAX: usize = 256;

/// What a mailbox actor does to the world.
pub(crate) trait MailboxHost: Send + Sync + 'static {
    /// Sends a delivery to the connection's node.
    fn deliver(&self, id: SubscriptionId, deliver: Deliver);
    /// The device has too many connections: this one is to be closed.
    fn dropped(&self, id: SubscriptionId, generation: u32);
    /// The actor ends by itself: nobody listens, or its licence is over.
    fn passivated(&self, handle: &Arc<MailboxHandle>);
    /// What a message to `recipient` with this id is found by; `None` before the cluster is formed.
    fn fingerprint(&self, recipient: &DeviceId, id: &MessageId) -> Option<u128>;
    /// Something happens to a mailbox at rest: starts an actor for it.
    fn wake(&self, handle: &Arc<MailboxHandle>, rest: Box<MailboxRest>);
}

/// What a mailbox actor is told, once: its inbox knows it, and is its own until it ends.
pub(crate) struct Begin;

/// The mailbox actor.
pub(crate) struct MailboxActor;

/// What a mailbox actor starts with.
pub(crate) struct MailboxArguments {
    pub(crate) handle: Arc<MailboxHandle>,
    pub(crate) shard: ShardHandle,
    pub(crate) host: Arc<dyn MailboxHost>,
    /// What the mailbox was, where it rested before.
    pub(crate) rest: Option<Box<MailboxRest>>,
}

pub(crate) struct MailboxState {
    handle: Arc<MailboxHandle>,
    shard: ShardHandle,
    host: Arc<dyn MailboxHost>,
    /// Made with the first event, from rows of the leader's own term.
    delivery: Option<Delivery>,
    subscriptions: BTreeMap<SubscriptionId, Numbered>,
    waiters: VecDeque<Fetching>,
    /// Whether anything happened since it last looked whether it is idle.
    is_used: bool,
    /// Whether anything happened but comings and goings of connections. One that only greeted
    /// does not wait for more: most of those that connect have nothing to get.
    has_worked: bool,
}

/// Why a mailbox actor failed: its supervisor ends the mailbox's subscriptions, and their nodes
/// subscribe again.
#[derive(Debug, thiserror::Error)]
enum MailboxFailure {
    #[error("rows of a mailbox cannot be read")]
    Rows(#[from] storage::Error),
}

impl Actor for MailboxActor {
    type Msg = Begin;
    type State = MailboxState;
    type Arguments = MailboxArguments;

    async fn pre_start(
        &self,
        _myself: ActorRef<Begin>,
        arguments: MailboxArguments,
    ) -> Result<MailboxState, ActorProcessingErr> {
        Ok(MailboxState::new(arguments))
    }

    async fn handle(
        &self,
        myself: ActorRef<Begin>,
        Begin: Begin,
        state: &mut MailboxState,
    ) -> Result<(), ActorProcessingErr> {
        state.run().await?;
        myself.stop(None);
        Ok(())
    }
}

enum Licence {
    Given,
    Awaited,
    Over,
}

impl MailboxState {
    fn new(arguments: MailboxArguments) -> Self {
        ::metrics::gauge!(metrics::MAILBOX_ACTORS).increment(1.0);
        let wake = |rest: &MailboxRest| Delivery::wake(DeliveryLimits::default(), &rest.delivery);
        let rest = arguments.rest.as_deref();
        Self {
            delivery: rest.map(wake),
            subscriptions: rest.into_iter().flat_map(|rest| rest.subscriptions.to_vec()).collect(),
            handle: arguments.handle,
            shard: arguments.shard,
            host: arguments.host,
            waiters: VecDeque::new(),
            is_used: false,
            has_worked: false,
        }
    }

    /// Works whenever something has come, until the actor is to end.
    async fn run(&mut self) -> Result<(), MailboxFailure> {
        let (mut idle, mut is_first) = (pin!(sleep(IDLE)), true);
        loop {
            // However much comes, others get the thread.
            consume_budget().await;
            let is_time = tokio::select! {
                biased; // who has work is not idle
                is_open = self.handle.woken() => if is_open { false } else { return Ok(()) },
                () = &mut idle => true,
            };
            match self.licence() {
                // Also when it is time: what left meanwhile may wait in the inbox.
                Licence::Given => self.work()?,
                _ if is_time => {}
                Licence::Awaited => {
                    sleep(RETRY).await;
                    continue;
                }
                Licence::Over => return Ok(()),
            }
            let stays = if is_time { self.is_used } else { self.has_worked };
            if !stays && self.ends() {
                return Ok(());
            }
            if std::mem::take(&mut is_first) || is_time {
                self.is_used = false;
                idle.as_mut().reset(Instant::now() + IDLE);
            }
        }
    }

    fn licence(&self) -> Licence {
        let fence = self.handle.fence;
        if self.shard.fence() == Some(fence) {
            return Licence::Given;
        }
        let leadership = *self.shard.leadership().borrow();
        if leadership.term == fence.term && leadership.role == Role::Acting {
            return Licence::Awaited;
        }
        Licence::Over
    }

    fn is_idle(&mut self) -> bool {
        self.waiters.retain(|waiter| !waiter.answer.is_closed());
        self.subscriptions.is_empty() && self.waiters.is_empty()
    }

    /// Puts the mailbox to rest where nothing is under way, and forgets it where nobody listens.
    /// Answers whether the actor is to end.
    fn ends(&mut self) -> bool {
        if self.is_idle() {
            let ends = self.handle.close_if_empty();
            if ends {
                self.host.passivated(&self.handle);
            }
            return ends;
        }
        let delivery = self.delivery.as_ref().and_then(Delivery::rest);
        let Some(delivery) = delivery.filter(|_| self.waiters.is_empty()) else { return false };
        self.handle.rest(MailboxRest {
            shard: self.shard.clone(),
            host: Arc::clone(&self.host),
            delivery,
            subscriptions: self.subscriptions.iter().map(|(id, known)| (*id, *known)).collect(),
        })
    }

    fn work(&mut self) -> Result<(), MailboxFailure> {
        let mut batch = self.handle.take();
        while let Some(event) = batch.pop_front() {
            self.is_used |= !matches!(event, MailboxEvent::Removed { .. });
            self.has_worked |=
                !matches!(event, MailboxEvent::Subscribe { .. } | MailboxEvent::Unsubscribe(_));
            self.event(event)?;
        }
        self.handle.batch_done(batch, self.on_removal());
        Ok(())
    }

    fn on_removal(&self) -> OnRemoval {
        match self.delivery.as_ref().is_some_and(Delivery::has_waiting) {
            true => OnRemoval::Wakes,
            false => OnRemoval::NotesLater,
        }
    }

    fn event(&mut self, event: MailboxEvent) -> Result<(), MailboxFailure> {
        match event {
            MailboxEvent::Arrived(message) => {
                self.feed(Input::Arrived(message))?;
                self.answer_waiters()
            }
            MailboxEvent::Removed { items, reason } => {
                self.feed(Input::Removed { items, reason })?;
                // A copy that was held back may be free now.
                self.answer_waiters()
            }
            MailboxEvent::Subscribe { id, generation, connected_ms, window, resume } => {
                self.subscriptions.insert(id, Numbered { generation, delivery_no: 0 });
                // What the connection acknowledged before comes again as an update.
                self.feed(Input::Subscribe { id, connected_ms, window, resume }).map(drop)
            }
            MailboxEvent::Unsubscribe(id) => {
                self.subscriptions.remove(&id);
                self.feed(Input::Unsubscribe(id)).map(drop)
            }
            MailboxEvent::Update { id, generation, written, acked, answer } => {
                let known = self.subscriptions.get(&id);
                if known.is_none_or(|known| known.generation != generation) {
                    // Who asked may have given up.
                    let _ = answer.send(Err(UpdateResult::Unknown));
                    return Ok(());
                }
                let mut passed = self.retained_among(id, &acked)?;
                if !written.is_empty() {
                    passed.extend(self.feed(Input::Written { id, items: written })?);
                }
                if !acked.is_empty() {
                    passed.extend(self.feed(Input::Acked { id, items: acked })?);
                }
                let _ = answer.send(Ok(passed));
                Ok(())
            }
            MailboxEvent::Fetch(fetching) => self.fetch(fetching),
            MailboxEvent::IsDelivered { place, answer } => {
                // Who asked may have given up.
                let _ = answer.send(self.delivery()?.is_delivered(place));
                Ok(())
            }
            MailboxEvent::Resolve { items, answer } => {
                let places = self.resolve(&items)?;
                let _ = answer.send(places);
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
        acked: &[Place],
    ) -> Result<Vec<Place>, MailboxFailure> {
        let (mailbox, mut retained) = (self.handle.mailbox, Vec::new());
        for &(priority, seq) in acked {
            if self.delivery()?.is_unacknowledged(id, (priority, seq)) {
                continue;
            }
            let found = self.shard.read(|rows| queries::find(rows, &mailbox, priority, seq))?;
            if found.is_some_and(|found| found.is_retained) {
                retained.push((priority, seq));
            }
        }
        Ok(retained)
    }

    /// The mailbox's delivery; made when first needed.
    fn delivery(&mut self) -> Result<&mut Delivery, MailboxFailure> {
        let mailbox = self.handle.mailbox;
        if self.delivery.is_none() {
            let counts = self.shard.read(|rows| queries::mailbox_counts(rows, &mailbox))?;
            // Whatever was accepted until now may have been offered by an earlier actor.
            let since_ms = self.shard.time_ms() + 1;
            self.delivery = Some(Delivery::new(DeliveryLimits::default(), &counts, since_ms));
        }
        Ok(self.delivery.as_mut().expect("it was made above"))
    }

    /// Feeds the core and does what it says; answers which acknowledgements pass.
    fn feed(&mut self, input: Input) -> Result<Vec<Place>, MailboxFailure> {
        let mailbox = self.handle.mailbox;
        let now_ms = self.shard.time_ms();
        let mut outputs: VecDeque<_> = self.delivery()?.handle(input, now_ms).into();
        let mut passed = Vec::new();
        while let Some(output) = outputs.pop_front() {
            match output {
                Output::Push { id, messages } => self.push(id, messages),
                Output::Skipped { id, priority, from, to, reason } => {
                    self.deliver(id, Parcel::Skipped { priority, from, to, reason });
                }
                Output::Read { ticket, priority, from, limit, bytes_max } => {
                    let read = self.shard.read(|rows| {
                        queries::read_lane(rows, &mailbox, priority, from, limit, bytes_max)
                    })?;
                    let input = Input::Rows { ticket, priority, read };
                    outputs.extend(self.delivery()?.handle(input, now_ms));
                }
                Output::Acknowledge { items, .. } => passed.extend(items),
                Output::Dropped(id) => {
                    if let Some(known) = self.subscriptions.remove(&id) {
                        self.host.dropped(id, known.generation);
                    }
                }
            }
        }
        Ok(passed)
    }

    fn push(&mut self, id: SubscriptionId, mut messages: Vec<Arc<Message>>) {
        self.shard.calendar().date_messages(&mut messages);
        let mut bytes = 0;
        let mut parcel = Vec::new();
        for message in messages {
            bytes += message.content.len();
            if bytes > PARCEL_BYTES_MAX && !parcel.is_empty() {
                bytes = message.content.len();
                self.deliver(id, Parcel::Messages(std::mem::take(&mut parcel)));
            }
            parcel.push(message);
        }
        if !parcel.is_empty() {
            self.deliver(id, Parcel::Messages(parcel));
        }
    }

    fn deliver(&mut self, id: SubscriptionId, parcel: Parcel) {
        let Some(known) = self.subscriptions.get_mut(&id) else { return };
        known.delivery_no += 1;
        let deliver = Deliver {
            number: id.number,
            generation: known.generation,
            delivery_no: known.delivery_no,
            fence: self.handle.fence,
            parcel,
        };
        self.host.deliver(id, deliver);
    }

    fn fetch(&mut self, fetching: Fetching) -> Result<(), MailboxFailure> {
        let offered = self.offer(&fetching)?;
        if !offered.is_empty() || fetching.waits == Waits::No {
            // Who asked may have given up; the offer stands all the same.
            let _ = fetching.answer.send(Some(offered));
            return Ok(());
        }
        self.waiters.retain(|waiter| !waiter.answer.is_closed());
        if self.waiters.len() >= WAITERS_MAX {
            let _ = fetching.answer.send(None);
        } else {
            self.waiters.push_back(fetching);
        }
        Ok(())
    }

    fn offer(&mut self, fetching: &Fetching) -> Result<Vec<Arc<Message>>, MailboxFailure> {
        let (mailbox, now_ms) = (self.handle.mailbox, self.shard.time_ms());
        let Fetching { limit, bytes_max, after, .. } = *fetching;
        // The offers must know of this mailbox from before the read on.
        self.delivery()?;
        let mut offered = self.shard.read(|rows| {
            queries::mailbox_pending(rows, &mailbox, after, limit, bytes_max, now_ms)
        })?;
        self.delivery()?.offer(&offered);
        self.shard.calendar().date_messages(&mut offered);
        Ok(offered)
    }

    fn answer_waiters(&mut self) -> Result<(), MailboxFailure> {
        // Most want the same: that is read once.
        let mut known: Vec<(Wish, Vec<Arc<Message>>)> = Vec::new();
        for waiter in std::mem::take(&mut self.waiters) {
            if waiter.answer.is_closed() {
                continue;
            }
            let wish = (waiter.limit, waiter.bytes_max, waiter.after);
            let offered = match known.iter().find(|(other, _)| *other == wish) {
                Some((_, offered)) => offered.clone(),
                None => {
                    let offered = self.offer(&waiter)?;
                    known.push((wish, offered.clone()));
                    offered
                }
            };
            if offered.is_empty() {
                self.waiters.push_back(waiter);
            } else {
                let _ = waiter.answer.send(Some(offered));
            }
        }
        Ok(())
    }

    /// What the names of an acknowledgement over REST mean.
    fn resolve(&mut self, items: &[AckItem]) -> Result<Vec<Place>, MailboxFailure> {
        let (mut places, unknown) = self.delivery()?.resolve(items);
        if !unknown.is_empty() {
            let mailbox = self.handle.mailbox;
            let device = self.shard.read(|rows| queries::device(rows, &mailbox))?;
            // Read once, however many names there are for them: they may be as many as fit the mailbox.
            let mut copies = HashMap::new();
            for item in unknown {
                let found = match item {
                    AckItem::Id(id) => {
                        // Messages are found by what their senders call them.
                        let given = id.unmarked().unwrap_or_else(|| id.clone());
                        let named = match copies.entry(given) {
                            Entry::Occupied(known) => known.into_mut(),
                            Entry::Vacant(place) => {
                                let found = self.find_by_id(device.as_ref(), place.key())?;
                                place.insert(found)
                            }
                        };
                        match named.iter().find(|found| found.message_id == id).cloned() {
                            None => self.find_copy(device.as_ref(), &id)?,
                            found => found,
                        }
                    }
                    AckItem::Seq(priority, seq) => {
                        self.shard.read(|rows| queries::find(rows, &mailbox, priority, seq))?
                    }
                };
                if let Some(found) = found {
                    places.extend(self.delivery()?.settle(&found));
                }
            }
        }
        places.sort_unstable();
        places.dedup();
        Ok(places)
    }

    /// The pending copy of a message for a linked device that is shown under this id.
    fn find_copy(
        &self,
        device: Option<&DeviceRow>,
        id: &MessageId,
    ) -> Result<Option<Found>, MailboxFailure> {
        let is_linked = device.is_some_and(|row| !row.links.is_empty());
        let Some(mark) = id.mark().filter(|_| is_linked) else { return Ok(None) };
        let mailbox = &self.handle.mailbox;
        let found = self.shard.read(|rows| queries::find_by_mark(rows, mailbox, mark))?;
        Ok(found.into_iter().find(|found| found.message_id == *id))
    }

    /// The pending messages to which their senders gave this id; `device` is whose mailbox this is.
    fn find_by_id(
        &self,
        device: Option<&DeviceRow>,
        id: &MessageId,
    ) -> Result<Vec<Found>, MailboxFailure> {
        let found_by = device.and_then(|row| self.host.fingerprint(&row.device, id));
        let Some(found_by) = found_by else { return Ok(Vec::new()) };
        let mailbox = &self.handle.mailbox;
        Ok(self.shard.read(|rows| queries::find_by_id(rows, mailbox, found_by))?)
    }
}

/// What a long poll asks for: so many messages and bytes, after which.
type Wish = (usize, usize, Option<Place>);

impl Drop for MailboxState {
    fn drop(&mut self) {
        ::metrics::gauge!(metrics::MAILBOX_ACTORS).decrement(1.0);
    }
}
