//! A relay in memory: one mailbox a device, one session a connection, faults on demand.

use std::{
    collections::{HashMap, HashSet, VecDeque},
    future::ready,
    net::IpAddr,
    sync::{
        Arc, Weak,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use crate::{
    Accepted, Accepts, AckItem, ApiKey, BoxFuture, CloseReason, Condition, ContactChange,
    ContactState, Deposit, DeviceCursor, DeviceFacts, DevicePage, Fate, Fetch, Link, LiveFrame,
    LiveOutcome, MessageRef, Outgoing, Principal, Proof, Push, PushSink, Quota, RecoveryCode,
    RecoveryCodes, RecoveryRight, Registration, Relay, RelayError, RelayStatus, ResumeHint,
    ResumeTicket, RevokeScope, Session, StoredFor, Subnet, Surroundings, Terms, Window,
    model::{DeviceId, Message, MessageId, PRIORITIES, Priority},
};

#[path = "linked.rs"]
mod linked;
#[path = "recovery.rs"]
mod recovery;

/// How long anything in a test may take.
const PATIENCE: Duration = Duration::from_secs(20);
/// The id of a message at which the relay panics.
pub const PANIC: &str = "panic";

#[derive(Default)]
struct State {
    devices: HashMap<DeviceId, [u8; 32]>,
    /// Devices whose public key nobody proved, and those of them whose API keys nobody used.
    unproven: HashSet<DeviceId>,
    fresh: HashSet<DeviceId>,
    banned: HashSet<DeviceId>,
    codes: HashMap<DeviceId, RecoveryCodes>,
    links: HashMap<DeviceId, Vec<Link>>,
    keys: HashMap<String, Principal>,
    next_key: u64,
    mailboxes: HashMap<DeviceId, Mailbox>,
    seen: HashMap<(DeviceId, DeviceId, MessageId), (Bytes, Accepted)>,
    sessions: Vec<(Principal, Weak<Subscription>)>,
    fail_next: VecDeque<RelayError>,
    not_ready: Option<&'static str>,
    disk_used_percent: u8,
    terms: Terms,
    quotas: HashMap<DeviceId, Quota>,
    shared_networks: Vec<Subnet>,
    banned_networks: Vec<Subnet>,
    call_urls: [Vec<String>; 2],
    next_home: Option<String>,
    /// Each is taken once.
    tickets: HashMap<String, Option<Principal>>,
    sent_order: Vec<MessageId>,
    asleep: VecDeque<DeviceId>,
    /// Which key ends when one is first used.
    ending: HashMap<String, u64>,
}

#[derive(Default)]
struct Mailbox {
    next: [u64; PRIORITIES],
    pending: Vec<Message>,
    /// The entries of `pending` that are retained. They never expire.
    retained: HashSet<(Priority, u64)>,
    accepts: Accepts,
    contacts: HashMap<DeviceId, ContactState>,
    cancelled: HashSet<u64>,
    wakes: bool,
    /// By the messages' places.
    receipts: HashMap<(Priority, u64), Outgoing>,
}

impl Mailbox {
    /// Takes out what is acknowledged; answers how many that were, and what their senders get.
    fn acknowledge(&mut self, is_named: impl Fn(&Message) -> bool) -> (usize, Vec<Outgoing>) {
        let gone: Vec<_> = self.pending.extract_if(.., |message| is_named(message)).collect();
        self.retained.retain(|place| gone.iter().all(|message| message.place() != *place));
        let receipts = gone.iter().filter_map(|one| self.receipts.remove(&one.place()));
        (gone.len(), receipts.collect())
    }

    fn takes(&self, own: &DeviceId, sender: &DeviceId) -> bool {
        match self.contacts.get(sender) {
            Some(state) => *state == ContactState::Approved,
            None => self.accepts == Accepts::Everybody || own == sender,
        }
    }
}

/// See the module.
#[derive(Clone, Default)]
pub struct InMemoryRelay {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    /// While set, sends wait: for tests with several in flight.
    pub hold: Arc<tokio::sync::RwLock<()>>,
    /// While set, keys behind tickets are not confirmed.
    pub hold_keys: Arc<tokio::sync::RwLock<()>>,
    /// How many messages were sent to it.
    pub sends_begun: Arc<AtomicUsize>,
    /// How often mailboxes were read.
    pub polls_begun: Arc<AtomicUsize>,
}

/// A connection's subscription.
pub struct Subscription {
    relay: InMemoryRelay,
    device: DeviceId,
    sink: Arc<dyn PushSink>,
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    offered: Mutex<Vec<(Priority, u64)>>,
    /// What the connection has written.
    pub written: Mutex<Vec<(Priority, u64)>>,
    /// What the connection had no room for.
    pub refused: Mutex<VecDeque<Push>>,
}

impl Session for Subscription {
    fn written(&self, items: &[(Priority, u64)]) {
        self.written.lock().extend_from_slice(items);
        self.changed.notify_waiters();
    }

    fn acknowledge(&self, items: &[AckItem]) -> u32 {
        let offered = self.offered.lock().clone();
        let mut state = self.state.lock();
        let mailbox = state.mailboxes.entry(self.device.clone()).or_default();
        let (taken, receipts) = mailbox
            .acknowledge(|message| offered.contains(&message.place()) && names(items, message));
        drop(state);
        receipts.into_iter().for_each(|receipt| drop(self.relay.store(receipt)));
        self.changed.notify_waiters();
        taken as u32
    }

    fn retain(&self, items: &[(Priority, u64)]) {
        let mut state = self.state.lock();
        let mailbox = state.mailboxes.entry(self.device.clone()).or_default();
        let pending = mailbox.pending.iter().map(Message::place);
        mailbox.retained.extend(pending.filter(|place| items.contains(place)));
        drop(state);
        self.changed.notify_waiters();
    }

    fn go_on(&self, _pause: Duration) {
        let mut refused = self.refused.lock();
        while let Some(push) = refused.pop_front() {
            if let Err(push) = self.sink.push(push) {
                refused.push_front(push);
                return;
            }
        }
    }

    fn send(
        self: Arc<Self>,
        message: Outgoing,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move { self.relay.send(message, deadline).await })
    }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

fn names(items: &[AckItem], message: &Message) -> bool {
    items.iter().any(|item| match item {
        AckItem::Id(id) => *id == message.message_id,
        AckItem::Seq(priority, seq) => (*priority, *seq) == message.place(),
    })
}

impl InMemoryRelay {
    /// The next calls fail with these.
    pub fn fail_next(&self, errors: impl IntoIterator<Item = RelayError>) {
        self.state.lock().fail_next.extend(errors);
    }

    /// Has the node be ready, or not, and why.
    pub fn set_not_ready(&self, reason: Option<&'static str>) {
        self.state.lock().not_ready = reason;
    }

    /// Sets how full the disk is, in percent.
    pub fn set_disk_used_percent(&self, percent: u8) {
        self.state.lock().disk_used_percent = percent;
    }

    /// Where connections are told to go on.
    pub fn set_next_home(&self, url: &str) {
        self.state.lock().next_home = Some(url.to_owned());
    }

    /// Makes a device with a key, without registering.
    pub fn device(&self, name: &str) -> ApiKey {
        let device = DeviceId::new(name).expect("tests name devices well");
        let mut state = self.state.lock();
        state.devices.entry(device.clone()).or_insert([0; 32]);
        state.issue(&device)
    }

    /// Returns the number of a device's retained messages.
    pub fn retained(&self, name: &str) -> usize {
        let device = DeviceId::new(name).expect("tests name devices well");
        self.state.lock().mailboxes.get(&device).map_or(0, |mailbox| mailbox.retained.len())
    }

    /// Returns the number of messages that wait for a device, without the retained ones.
    pub fn pending(&self, name: &str) -> usize {
        let device = DeviceId::new(name).expect("tests name devices well");
        self.state
            .lock()
            .mailboxes
            .get(&device)
            .map_or(0, |mailbox| mailbox.pending.len() - mailbox.retained.len())
    }

    /// Whether a device wants to be woken.
    pub fn wakes(&self, name: &str) -> bool {
        let device = DeviceId::new(name).expect("tests name devices well");
        self.state.lock().mailboxes.get(&device).is_some_and(|mailbox| mailbox.wakes)
    }

    /// Message ids in the order in which sends were begun.
    pub fn sent_order(&self) -> Vec<String> {
        self.state.lock().sent_order.iter().map(|id| id.as_str().to_owned()).collect()
    }

    /// The live subscriptions of a device.
    pub fn sessions(&self, name: &str) -> Vec<Arc<Subscription>> {
        self.state.lock().live(name)
    }

    /// Pushes to all connections of a device; answers how many took it.
    pub fn push(&self, name: &str, push: &Push) -> usize {
        let sessions = self.sessions(name);
        sessions.iter().filter(|session| session.sink.push(push.clone()).is_ok()).count()
    }

    /// Waits until `done` holds; woken by each change.
    pub async fn until(&self, mut done: impl FnMut(&Self) -> bool) {
        let wait = async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if done(self) {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(PATIENCE, wait).await.expect("the relay gets there");
    }

    fn fault(&self) -> Result<(), RelayError> {
        self.state.lock().fail_next.pop_front().map_or(Ok(()), Err)
    }

    fn store(&self, message: Outgoing) -> Result<Accepted, RelayError> {
        let mut state = self.state.lock();
        let id = (message.sender.clone(), message.recipient.clone(), message.message_id.clone());
        if let Some((content, accepted)) = state.seen.get(&id) {
            let same = *content == message.content.slice(message.annex_bytes as usize..);
            let accepted = Accepted { duplicate: true, ..*accepted };
            return if same { Ok(accepted) } else { Err(RelayError::MessageConflict) };
        }
        let sender = message.sender.clone();
        let own = state.mailboxes.entry(sender.clone()).or_default();
        if own.accepts == Accepts::Known {
            own.contacts.entry(message.recipient.clone()).or_insert(ContactState::Approved);
        }
        let mailbox = state.mailboxes.entry(message.recipient.clone()).or_default();
        if !mailbox.takes(&message.recipient, &sender) {
            return Err(RelayError::NotAccepted);
        }
        let next = &mut mailbox.next[usize::from(message.priority.level())];
        *next += 1;
        let accepted = Accepted {
            seq: *next,
            accepted_ms: Surroundings::system().clock.wall_ms(),
            duplicate: false,
        };
        let stored = Message {
            seq: accepted.seq,
            priority: message.priority,
            sender,
            message_id: message.message_id,
            accepted_ms: accepted.accepted_ms,
            expires_ms: accepted.accepted_ms + 1_000_000,
            content: message.content.clone(),
            blob: None,
        };
        if let Some(receipt) = &message.receipt {
            let receipt = Outgoing {
                sender: message.recipient.clone(),
                is_newcomer: false,
                notes_contacts: false,
                recipient: stored.sender.clone(),
                message_id: MessageId::random(),
                priority: message.priority,
                ttl: None,
                content: receipt.acknowledged.clone(),
                annex_bytes: 0,
                receipt: None,
            };
            mailbox.receipts.insert(stored.place(), receipt);
        }
        mailbox.pending.push(stored.clone());
        let wakes = mailbox.wakes;
        let copies = state.copies(&message.recipient, &stored);
        state.seen.insert(id, (message.content.slice(message.annex_bytes as usize..), accepted));
        let sessions = state.live(message.recipient.as_str());
        if wakes && sessions.is_empty() {
            state.asleep.push_back(message.recipient.clone());
        }
        drop(state);
        for session in sessions {
            session.offer(vec![Arc::new(stored.clone())]);
        }
        for (session, copy) in copies {
            session.offer(vec![copy]);
        }
        self.changed.notify_waiters();
        Ok(accepted)
    }
}

impl Subscription {
    fn offer(&self, messages: Vec<Arc<Message>>) {
        self.offered.lock().extend(messages.iter().map(|m| m.place()));
        let mut refused = self.refused.lock();
        let push = Push::Messages(messages);
        let pushed = if refused.is_empty() { self.sink.push(push) } else { Err(push) };
        if let Err(push) = pushed {
            assert!(self.sink.is_patient(), "within the window");
            refused.push_back(push);
        }
    }
}

impl State {
    fn issue(&mut self, device: &DeviceId) -> ApiKey {
        self.next_key += 1;
        let text = format!("hg1_{:056}", self.next_key);
        let (device, key_id) = (device.clone(), self.next_key);
        let principal = Principal { device, key_id, registered_ms: 0, notes_contacts: false };
        self.keys.insert(text.clone(), principal);
        ApiKey::from_text(&text)
    }

    fn facts(&self, device: &DeviceId) -> DeviceFacts {
        let messages = self
            .mailboxes
            .get(device)
            .map_or(0, |mailbox| mailbox.pending.len() - mailbox.retained.len());
        let keys = self.keys.values().filter(|who| who.device == *device).count();
        DeviceFacts {
            device: device.clone(),
            pseudonym: format!("{:012x}", device.as_str().len()),
            registered_ms: 0,
            api_keys: keys as u32,
            is_unused: self.fresh.contains(device),
            is_banned: self.banned.contains(device),
            is_connected: self
                .sessions
                .iter()
                .any(|(who, one)| who.device == *device && one.strong_count() > 0),
            messages: messages as u32,
            bytes: 0,
            is_woken: self.mailboxes.get(device).is_some_and(|mailbox| mailbox.wakes),
        }
    }

    /// Forgets what the owner before said.
    fn clear(&mut self, device: &DeviceId) {
        if let Some(mailbox) = self.mailboxes.get_mut(device) {
            (mailbox.accepts, mailbox.contacts, mailbox.wakes) = Default::default();
        }
    }

    /// Of an id that is nobody's it knows no more than the default bound.
    fn may_keep(&self, deposit: &Deposit) -> Result<Duration, RelayError> {
        let Some(recipient) = &deposit.recipient else { return Ok(self.terms.ttl_max) };
        let mailbox = self.mailboxes.get(recipient);
        if mailbox.is_some_and(|mailbox| !mailbox.takes(recipient, &deposit.sender)) {
            return Err(RelayError::NotAccepted);
        }
        match self.devices.contains_key(recipient) {
            true => Ok(self.terms.ttl_max),
            false if deposit.bytes > 1024 * 1024 => Err(RelayError::MailboxFull),
            false => Ok(Duration::from_secs(24 * 60 * 60)),
        }
    }

    /// What became of a message. Nobody is told whether it was delivered.
    fn fate(&self, message: &MessageRef) -> Option<Fate> {
        let MessageRef { sender, recipient, message_id } = message;
        let id = (sender.clone(), recipient.clone(), message_id.clone());
        let (_, accepted) = self.seen.get(&id)?;
        let mailbox = self.mailboxes.get(recipient)?;
        let is_it = |one: &Message| one.sender == *sender && one.message_id == *message_id;
        Some(match mailbox.pending.iter().any(is_it) {
            true if mailbox
                .pending
                .iter()
                .any(|one| is_it(one) && mailbox.retained.contains(&one.place())) =>
            {
                Fate::Delivered
            }
            true => Fate::Queued,
            false if mailbox.cancelled.contains(&accepted.seq) => Fate::Cancelled,
            false => Fate::Acknowledged,
        })
    }

    fn live(&mut self, name: &str) -> Vec<Arc<Subscription>> {
        self.sessions.retain(|(_, session)| session.strong_count() > 0);
        let of_device = self.sessions.iter().filter(|(who, _)| who.device.as_str() == name);
        of_device.filter_map(|(_, session)| session.upgrade()).collect()
    }
}

impl Relay for InMemoryRelay {
    fn register(
        &self,
        request: Registration,
        _: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        let result = self.fault().and_then(|()| {
            let mut state = self.state.lock();
            let Registration { device, public_key, proof } = &request;
            if state.banned.contains(device) {
                return Err(RelayError::Banned);
            }
            let known = state.devices.get(device).copied();
            let may_come = *proof != Proof::None || state.fresh.contains(device);
            if known.is_some_and(|key| key != *public_key || !may_come) {
                return Err(RelayError::DeviceTaken);
            }
            if known.is_none() && *proof == Proof::None {
                state.fresh.insert(device.clone());
            }
            if proof.is_signed() && state.unproven.remove(device) {
                if !state.fresh.remove(device) && *proof == Proof::Signature {
                    state.clear(device);
                }
                state.keys.retain(|_, who| who.device != *device);
            } else if known.is_none() && !proof.is_signed() {
                state.unproven.insert(device.clone());
            }
            state.devices.insert(request.device.clone(), request.public_key);
            Ok(state.issue(&request.device))
        });
        Box::pin(ready(result))
    }

    fn release(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        _: u64,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let mut state = self.state.lock();
        state.unproven.insert(device.clone());
        state.keys.retain(|_, who| who.device != *device);
        state.codes.remove(device);
        state.links.remove(device);
        state.clear(device);
        state.devices.insert(device.clone(), public_key);
        state.fresh.insert(device.clone());
        Box::pin(ready(Ok(())))
    }

    fn recover(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        self.take_over(request, code, deadline)
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        right: &RecoveryRight,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(ready(self.fault().and_then(|()| self.set_code(device, code, right))))
    }

    fn reserve(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        _: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>> {
        let mut state = self.state.lock();
        let kept = match state.devices.get(device) {
            Some(known) if *known == public_key => Ok(false),
            Some(_) => Err(RelayError::DeviceTaken),
            None => {
                state.unproven.insert(device.clone());
                state.devices.insert(device.clone(), public_key);
                state.fresh.insert(device.clone());
                Ok(true)
            }
        };
        Box::pin(ready(kept))
    }

    fn authenticate(
        &self,
        key: &ApiKey,
        _: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>> {
        let mut state = self.state.lock();
        let principal = state.keys.get(key.expose()).cloned();
        if let Some(Principal { device, key_id, .. }) = &principal
            && state.fresh.remove(device)
        {
            state.keys.retain(|_, other| other.device != *device || other.key_id == *key_id);
        }
        if let Some(ends) = state.ending.remove(key.expose()) {
            state.keys.retain(|_, other| other.key_id != ends);
        }
        Box::pin(ready(principal.ok_or(RelayError::Unauthenticated)))
    }

    fn rotate(
        &self,
        principal: &Principal,
        _: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        let mut state = self.state.lock();
        let key = state.issue(&principal.device);
        state.ending.insert(key.expose().to_owned(), principal.key_id);
        Box::pin(ready(Ok(key)))
    }

    fn revoke(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let result = self.fault().map(|()| {
            let falls = |who: &Principal| {
                who.device == principal.device
                    && (scope == RevokeScope::EveryKey || who.key_id == principal.key_id)
            };
            let mut state = self.state.lock();
            state.keys.retain(|_, who| !falls(who));
            if scope == RevokeScope::EveryKey {
                state.links.remove(&principal.device);
            }
            for (who, session) in &state.sessions {
                if let Some(session) = session.upgrade().filter(|_| falls(who)) {
                    let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
                }
            }
        });
        Box::pin(ready(result))
    }

    fn send(&self, message: Outgoing, _: Instant) -> BoxFuture<'_, Result<Accepted, RelayError>> {
        Box::pin(async move {
            assert_ne!(message.message_id.as_str(), PANIC, "as it was asked to");
            self.state.lock().sent_order.push(message.message_id.clone());
            self.sends_begun.fetch_add(1, Ordering::SeqCst);
            self.changed.notify_waiters();
            let _held = self.hold.read().await;
            self.fault()?;
            self.store(message)
        })
    }

    fn may_keep(
        &self,
        deposit: Deposit,
        _: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>> {
        Box::pin(ready(self.state.lock().may_keep(&deposit)))
    }

    fn disk_used_percent(&self) -> u8 {
        self.state.lock().disk_used_percent
    }

    fn receive(
        &self,
        device: &DeviceId,
        fetch: Fetch,
        _: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>> {
        let device = device.clone();
        Box::pin(async move {
            self.fault()?;
            self.polls_begun.fetch_add(1, Ordering::SeqCst);
            self.changed.notify_waiters();
            let until = Instant::now() + fetch.wait;
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                let found = self.read(&device, fetch);
                if !found.is_empty() {
                    return Ok(found);
                }
                if tokio::time::timeout_at(until, changed).await.is_err() {
                    return Ok(Vec::new());
                }
            }
        })
    }

    fn acknowledge(
        &self,
        device: &DeviceId,
        items: Vec<AckItem>,
        _: Instant,
    ) -> BoxFuture<'_, Result<u32, RelayError>> {
        let result = self.fault().map(|()| {
            let mut state = self.state.lock();
            let mailbox = state.mailboxes.entry(device.clone()).or_default();
            let (taken, receipts) = mailbox.acknowledge(|message| names(&items, message));
            drop(state);
            receipts.into_iter().for_each(|receipt| drop(self.store(receipt)));
            taken as u32
        });
        Box::pin(ready(result))
    }

    fn change_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let result = self.fault().and_then(|()| {
            let mut state = self.state.lock();
            if key_id.is_some_and(|id| state.keys.values().all(|who| who.key_id != id)) {
                return Err(RelayError::Unauthenticated);
            }
            let mailbox = state.mailboxes.entry(device.clone()).or_default();
            match change {
                ContactChange::Accept(accepts) => mailbox.accepts = accepts,
                ContactChange::Wake(wakes) => mailbox.wakes = wakes,
                ContactChange::Set(contact, Some(known)) => {
                    mailbox.contacts.insert(contact, known);
                }
                ContactChange::Set(contact, None) => drop(mailbox.contacts.remove(&contact)),
                ContactChange::Note(contact) => {
                    mailbox.contacts.entry(contact).or_insert(ContactState::Approved);
                }
            }
            Ok(())
        });
        self.changed.notify_waiters();
        Box::pin(ready(result))
    }

    fn contact(
        &self,
        device: &DeviceId,
        of: &DeviceId,
        _: Instant,
    ) -> BoxFuture<'_, Result<(Accepts, Option<ContactState>), RelayError>> {
        let result = self.fault().map(|()| {
            let state = self.state.lock();
            let mailbox = state.mailboxes.get(device);
            mailbox.map_or_else(Default::default, |mailbox| {
                (mailbox.accepts, mailbox.contacts.get(of).copied())
            })
        });
        Box::pin(ready(result))
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: Link,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(ready(self.fault().and_then(|()| self.add_link(device, public_key, link))))
    }

    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        if let Some(links) = self.state.lock().links.get_mut(device) {
            links.retain(|link| link.id != id);
        }
        Box::pin(ready(Ok(())))
    }

    fn links(&self, device: &DeviceId, _: Instant) -> BoxFuture<'_, Result<Vec<Link>, RelayError>> {
        let links = self.state.lock().links.get(device).cloned().unwrap_or_default();
        Box::pin(ready(Ok(links)))
    }

    fn fate(
        &self,
        message: MessageRef,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<Fate>, RelayError>> {
        let result = self.fault().map(|()| self.state.lock().fate(&message));
        Box::pin(ready(result))
    }

    fn cancel(
        &self,
        message: MessageRef,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<Fate>, RelayError>> {
        let result = self.fault().map(|()| {
            let mut state = self.state.lock();
            if state.fate(&message) == Some(Fate::Queued) {
                let mailbox = state.mailboxes.entry(message.recipient.clone()).or_default();
                let is_it = |one: &Message| {
                    one.sender == message.sender && one.message_id == message.message_id
                };
                mailbox
                    .cancelled
                    .extend(mailbox.pending.iter().filter(|one| is_it(one)).map(|one| one.seq));
                mailbox.pending.retain(|one| !is_it(one));
            }
            state.fate(&message)
        });
        Box::pin(ready(result))
    }

    fn next_asleep(&self) -> BoxFuture<'_, DeviceId> {
        Box::pin(async move {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if let Some(device) = self.state.lock().asleep.pop_front() {
                    return device;
                }
                changed.await;
            }
        })
    }

    fn devices(
        &self,
        _: DeviceCursor,
        _: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>> {
        let state = self.state.lock();
        let mut names: Vec<_> = state.devices.keys().cloned().collect();
        names.sort();
        let devices = names.iter().map(|device| state.facts(device)).collect();
        Box::pin(ready(Ok(DevicePage { devices, next: None })))
    }

    fn device(
        &self,
        device: &DeviceId,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceFacts>, RelayError>> {
        let state = self.state.lock();
        let facts = state.devices.contains_key(device).then(|| state.facts(device));
        Box::pin(ready(Ok(facts)))
    }

    fn stored_by(
        &self,
        devices: &[DeviceId],
        _: Instant,
    ) -> BoxFuture<'_, Result<Vec<StoredFor>, RelayError>> {
        let state = self.state.lock();
        let all = || state.mailboxes.values().flat_map(|mailbox| &mailbox.pending);
        let stored = devices.iter().map(|device| {
            let own = all().filter(|message| message.sender == *device);
            own.fold(StoredFor::default(), |sum, message| StoredFor {
                messages: sum.messages + 1,
                bytes: sum.bytes + message.content.len() as u64,
            })
        });
        Box::pin(ready(Ok(stored.collect())))
    }

    fn ban(
        &self,
        device: &DeviceId,
        is_banned: bool,
        _: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>> {
        let mut state = self.state.lock();
        state.devices.entry(device.clone()).or_default();
        state.keys.retain(|_, who| who.device != *device);
        for session in state.live(device.as_str()) {
            let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
        }
        let mut dropped = 0;
        if is_banned {
            state.banned.insert(device.clone());
            state.codes.remove(device);
            state.links.remove(device);
            for mailbox in state.mailboxes.values_mut() {
                let before = mailbox.pending.len();
                mailbox.pending.retain(|message| message.sender != *device);
                dropped += (before - mailbox.pending.len()) as u64;
            }
        } else {
            state.banned.remove(device);
        }
        Box::pin(ready(Ok(dropped)))
    }

    fn addresses(&self) -> Vec<String> {
        self.state.lock().next_home.clone().into_iter().collect()
    }

    fn farewell(&self, principal: &Principal) -> Option<ResumeHint> {
        let mut state = self.state.lock();
        let url = state.next_home.clone()?;
        let ticket = format!("ticket-{}", state.tickets.len());
        state.tickets.insert(ticket.clone(), Some(principal.clone()));
        let ticket = ResumeTicket::from_text(&ticket);
        Some(ResumeHint { url, ticket, expires_in: Duration::from_secs(30) })
    }

    fn resume(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
        let mut state = self.state.lock();
        let bearer = state.tickets.get_mut(ticket.expose()).and_then(Option::take);
        bearer.ok_or(RelayError::Unauthenticated)
    }

    fn confirm(&self, principal: &Principal, _: Instant) -> BoxFuture<'_, Result<(), RelayError>> {
        let principal = principal.clone();
        Box::pin(async move {
            let _held = self.hold_keys.read().await;
            let is_valid = self.state.lock().keys.values().any(|who| *who == principal);
            if is_valid { Ok(()) } else { Err(RelayError::Unauthenticated) }
        })
    }

    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        _: Window,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        let session = Arc::new(Subscription {
            relay: self.clone(),
            device: principal.device.clone(),
            sink,
            state: Arc::clone(&self.state),
            changed: Arc::clone(&self.changed),
            offered: Mutex::new(received.to_vec()),
            written: Mutex::default(),
            refused: Mutex::default(),
        });
        self.state.lock().sessions.push((principal.clone(), Arc::downgrade(&session)));
        let fetch = Fetch { limit: 1_000, wait: Duration::ZERO, after: None };
        let mut backlog = self.read(&principal.device, fetch);
        backlog.retain(|message| !received.contains(&message.place()));
        if let Some(mailbox) = self.state.lock().mailboxes.get(&principal.device) {
            backlog.retain(|message| !mailbox.retained.contains(&message.place()));
        }
        if !backlog.is_empty() {
            session.offer(backlog.into_iter().map(Arc::new).collect());
        }
        self.changed.notify_waiters();
        session
    }

    fn live(&self, frame: LiveFrame, _: Instant) -> BoxFuture<'_, Result<LiveOutcome, RelayError>> {
        let result = self.fault().map(|()| {
            let (is_taken, is_approved) = {
                let mut state = self.state.lock();
                let mailbox = state.mailboxes.entry(frame.recipient.clone()).or_default();
                let approved = mailbox.contacts.get(&frame.sender) == Some(&ContactState::Approved);
                (mailbox.takes(&frame.recipient, &frame.sender), approved)
            };
            let push = Push::Live(frame.payload.clone());
            match is_taken && self.push(frame.recipient.as_str(), &push) > 0 {
                true => LiveOutcome::Forwarded,
                false if is_approved => LiveOutcome::Unavailable,
                false => LiveOutcome::Untold,
            }
        });
        Box::pin(ready(result))
    }

    fn status(&self) -> RelayStatus {
        let not_ready = self.state.lock().not_ready;
        RelayStatus {
            condition: if not_ready.is_some() { Condition::Degraded } else { Condition::Online },
            shards_without_leader: 0,
            not_ready,
        }
    }

    fn terms(&self) -> Terms {
        let state = self.state.lock();
        Terms { has_quotas: !state.quotas.is_empty(), ..state.terms }
    }

    fn quota(&self, device: &DeviceId) -> Quota {
        self.state.lock().quotas.get(device).copied().unwrap_or_default()
    }

    fn is_shared(&self, address: IpAddr) -> bool {
        Subnet::any_contains(&self.state.lock().shared_networks, address)
    }

    fn call_urls(&self) -> [Vec<String>; 2] {
        self.state.lock().call_urls.clone()
    }

    fn is_banned(&self, address: IpAddr) -> bool {
        Subnet::any_contains(&self.state.lock().banned_networks, address)
    }
}

impl InMemoryRelay {
    /// Grants a single device something else.
    pub fn set_quota(&self, device: &str, quota: Quota) {
        let device = DeviceId::new(device).expect("tests name devices well");
        self.state.lock().quotas.insert(device, quota);
    }

    /// Names the networks where many people share an address.
    pub fn set_shared_networks(&self, networks: Vec<Subnet>) {
        self.state.lock().shared_networks = networks;
    }

    /// Names the networks from which nobody gets in.
    pub fn set_banned_networks(&self, networks: Vec<Subnet>) {
        self.state.lock().banned_networks = networks;
    }

    /// Changes what clients may do.
    pub fn set_terms(&self, change: impl FnOnce(&mut Terms)) {
        change(&mut self.state.lock().terms);
    }

    fn read(&self, device: &DeviceId, fetch: Fetch) -> Vec<Message> {
        let state = self.state.lock();
        let Some(mailbox) = state.mailboxes.get(device) else { return Vec::new() };
        let mut found: Vec<_> = mailbox.pending.clone();
        found.sort_by_key(|message| (std::cmp::Reverse(message.priority), message.seq));
        let place = |priority: Priority, seq: u64| (std::cmp::Reverse(priority), seq);
        if let Some((priority, seq)) = fetch.after {
            found.retain(|m| place(m.priority, m.seq) > place(priority, seq));
        }
        found.truncate(fetch.limit);
        found
    }
}
