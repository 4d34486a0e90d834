//! An in-memory fake of the relay, with fault injection.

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
use heliograph_cluster_api::{
    AcceptPolicy, Accepted, AckItem, ApiKey, Auth, BoxFuture, ClientPolicy, CloseReason,
    ContactChange, ContactState, Contacts, DeliveryWindow, DeviceAdmin, DeviceCursor, DeviceInfo,
    DeviceLink, DevicePage, Env, EphemeralFrame, EphemeralOutcome, FetchOptions, MessageRef,
    MessageStatus, Messaging, NewMessage, NodeInfo, Principal, Push, PushSink, Quota, QuotaCheck,
    RecoveryCode, RecoveryCodes, RecoveryProof, Registration, RegistrationProof, RelayError,
    RelayHealth, RelayStatus, ResumeHint, ResumeTicket, RevokeScope, SenderUsage, Session, Subnet,
    model::{DeviceId, Message, MessageId, PRIORITY_COUNT, Priority},
};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

mod linked {
    //! Device links for the in-memory relay.

    use super::{Arc, DeviceId, FakeSession, InMemoryRelay, Message, RelayError, State};
    use heliograph_cluster_api::DeviceLink;

    /// Maximum number of links per device.
    const MAX_LINKS: usize = 8;

    impl InMemoryRelay {
        pub(super) fn add_link(
            &self,
            device: &DeviceId,
            public_key: [u8; 32],
            link: DeviceLink,
        ) -> Result<(), RelayError> {
            let mut state = self.state.lock();
            if state.devices.get(device) != Some(&public_key) {
                return Err(RelayError::DeviceTaken);
            }
            let links = state.links.entry(device.clone()).or_default();
            links.retain(|existing| existing.device != link.device);
            if links.len() >= MAX_LINKS {
                return Err(RelayError::TooManyLinks);
            }
            links.push(link);
            Ok(())
        }
    }

    impl State {
        /// Stores a copy of a message for each device that is linked to its recipient. Returns the
        /// sessions to push each copy to.
        pub(super) fn store_linked_copies(
            &mut self,
            recipient: &DeviceId,
            message: &Message,
        ) -> Vec<(Arc<FakeSession>, Arc<Message>)> {
            let mut offers = Vec::new();
            for link in self.links.get(recipient).cloned().unwrap_or_default() {
                let peer_links = self.links.get(&link.device);
                let is_mutual =
                    peer_links.is_some_and(|links| links.iter().any(|other| other.id == link.id));
                if !is_mutual || link.device == message.sender {
                    continue;
                }
                let mailbox = self.mailboxes.entry(link.device.clone()).or_default();
                let next = &mut mailbox.next[usize::from(message.priority.level())];
                *next += 1;
                let copy = Message {
                    seq: *next,
                    message_id: message.message_id.with_suffix(link.id),
                    content: [&link.content_prefix[..], &message.content].concat().into(),
                    ..message.clone()
                };
                mailbox.pending.push(copy.clone());
                let copy = Arc::new(copy);
                let sessions = self.active_sessions(link.device.as_str()).into_iter();
                offers.extend(sessions.map(|session| (session, Arc::clone(&copy))));
            }
            offers
        }
    }
}
mod recovery {
    //! Recovery codes for the in-memory relay.

    use std::future::ready;

    use super::{
        ApiKey, Auth as _, BoxFuture, CloseReason, DeviceId, Env, InMemoryRelay, Instant, Push,
        Registration, RelayError, State,
    };
    use heliograph_cluster_api::{RecoveryCode, RecoveryProof, SetCodeError};

    fn hash(code: &RecoveryCode) -> [u8; 32] {
        *blake3::hash(code.digits().as_bytes()).as_bytes()
    }

    impl InMemoryRelay {
        pub(super) fn set_code(
            &self,
            device: &DeviceId,
            code: &RecoveryCode,
            proof: &RecoveryProof,
        ) -> Result<(), RelayError> {
            let now_ms = Env::system().clock.wall_ms();
            let mut state = self.state.lock();
            let presented = match proof {
                RecoveryProof::Code(presented) => Some(hash(presented)),
                RecoveryProof::PublicKey(key) if state.devices.get(device) != Some(key) => {
                    return Err(RelayError::DeviceTaken);
                }
                RecoveryProof::PublicKey(_) => None,
            };
            let codes = state.recovery_codes.entry(device.clone()).or_default();
            codes.set(&hash(code), presented.as_ref(), now_ms).map_err(|error| match error {
                SetCodeError::Unknown => RelayError::InvalidRecoveryCode,
                SetCodeError::TooMany => RelayError::TooManyRecoveryCodes,
            })
        }

        pub(super) fn redeem_recovery_code(
            &self,
            request: Registration,
            code: &RecoveryCode,
            deadline: Instant,
        ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
            if self.state.lock().devices.get(&request.device) == Some(&request.public_key) {
                return Box::pin(async move {
                    self.register(request, deadline).await.map_err(|error| match error {
                        RelayError::DeviceTaken => RelayError::InvalidRecoveryCode,
                        error => error,
                    })
                });
            }
            Box::pin(ready(
                self.take_injected_error()
                    .and_then(|()| self.state.lock().redeem_recovery_code(request, code)),
            ))
        }
    }

    impl State {
        fn redeem_recovery_code(
            &mut self,
            Registration { device, public_key, proof }: Registration,
            code: &RecoveryCode,
        ) -> Result<ApiKey, RelayError> {
            if self.banned.contains(&device) {
                return Err(RelayError::Banned);
            }
            let now_ms = Env::system().clock.wall_ms();
            let codes = self.recovery_codes.get_mut(&device);
            if !codes.is_some_and(|codes| codes.redeem(&hash(code), now_ms)) {
                return Err(RelayError::InvalidRecoveryCode);
            }
            self.keys.retain(|_, principal| principal.device != device);
            for session in self.active_sessions(device.as_str()) {
                let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
            }
            if let Some(mailbox) = self.mailboxes.get_mut(&device) {
                mailbox.is_push_enabled = false;
            }
            self.unproven.remove(&device);
            self.unused.remove(&device);
            if !proof.is_signed() {
                self.unproven.insert(device.clone());
                self.unused.insert(device.clone());
            }
            self.links.remove(&device);
            self.devices.insert(device.clone(), public_key);
            Ok(self.issue_key(&device))
        }
    }
}

/// Maximum time that a test waits for a condition.
const TEST_TIMEOUT: Duration = Duration::from_secs(20);
/// A message id that makes the fake relay panic on send.
pub const PANIC_MESSAGE_ID: &str = "panic";

#[derive(Default)]
struct State {
    devices: HashMap<DeviceId, [u8; 32]>,
    /// The devices that have never signed a registration, so they have not proved that they own
    /// their public key.
    unproven: HashSet<DeviceId>,
    /// Devices that have never signed a registration and have never used an API key.
    unused: HashSet<DeviceId>,
    banned: HashSet<DeviceId>,
    recovery_codes: HashMap<DeviceId, RecoveryCodes>,
    links: HashMap<DeviceId, Vec<DeviceLink>>,
    keys: HashMap<String, Principal>,
    last_key_id: u64,
    mailboxes: HashMap<DeviceId, Mailbox>,
    dedup: HashMap<(DeviceId, DeviceId, MessageId), (Bytes, Accepted)>,
    sessions: Vec<(Principal, Weak<FakeSession>)>,
    fail_next: VecDeque<RelayError>,
    not_ready_reason: Option<&'static str>,
    disk_used_percent: u8,
    client_policy: ClientPolicy,
    quotas: HashMap<DeviceId, Quota>,
    shared_networks: Vec<Subnet>,
    banned_networks: Vec<Subnet>,
    ice_server_urls: [Vec<String>; 2],
    resume_url: Option<String>,
    /// The issued resume tickets, which let a client reconnect without its API key. Each ticket
    /// maps to its device, or to `None` once the ticket has been used.
    tickets: HashMap<String, Option<Principal>>,
    sent_order: Vec<MessageId>,
    devices_to_wake: VecDeque<DeviceId>,
    /// Maps each replacement API key to the id of the old key. The old key is revoked when the
    /// replacement is first used.
    revoke_on_first_use: HashMap<String, u64>,
}

#[derive(Default)]
struct Mailbox {
    next: [u64; PRIORITY_COUNT],
    pending: Vec<Message>,
    /// The positions of the messages in `pending` that a client confirmed only with a WebSocket
    /// Pong. In this fake, such messages never expire.
    retained: HashSet<(Priority, u64)>,
    accept_policy: AcceptPolicy,
    contacts: HashMap<DeviceId, ContactState>,
    cancelled: HashSet<u64>,
    is_push_enabled: bool,
    /// The delivery receipts to send when a message is acknowledged. The map's key is the priority
    /// and sequence number of that message.
    receipts: HashMap<(Priority, u64), NewMessage>,
}

impl Mailbox {
    /// Removes the acknowledged messages. Returns their number and the receipts for their senders.
    fn acknowledge(
        &mut self,
        is_acknowledged: impl Fn(&Message) -> bool,
    ) -> (usize, Vec<NewMessage>) {
        let removed: Vec<_> =
            self.pending.extract_if(.., |message| is_acknowledged(message)).collect();
        self.retained
            .retain(|position| removed.iter().all(|message| message.position() != *position));
        let receipts = removed.iter().filter_map(|item| self.receipts.remove(&item.position()));
        (removed.len(), receipts.collect())
    }

    fn accepts_sender(&self, owner: &DeviceId, sender: &DeviceId) -> bool {
        match self.contacts.get(sender) {
            Some(state) => *state == ContactState::Approved,
            None => self.accept_policy == AcceptPolicy::Everyone || owner == sender,
        }
    }
}

/// An in-memory [`Relay`](heliograph_cluster_api::Relay) for tests, with one mailbox per device and
/// one session per connection.
#[derive(Clone, Default)]
pub struct InMemoryRelay {
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    /// A lock that tests hold for writing to pause sends.
    pub send_gate: Arc<tokio::sync::RwLock<()>>,
    /// A lock that tests hold for writing to pause [`Auth::verify_principal`].
    pub verify_gate: Arc<tokio::sync::RwLock<()>>,
    /// The number of sends that have started.
    pub sends_started: Arc<AtomicUsize>,
    /// The number of mailbox reads that have started.
    pub polls_started: Arc<AtomicUsize>,
}

/// A connection's subscription to a mailbox of the fake relay.
pub struct FakeSession {
    relay: InMemoryRelay,
    device: DeviceId,
    sink: Arc<dyn PushSink>,
    state: Arc<Mutex<State>>,
    changed: Arc<Notify>,
    offered: Mutex<Vec<(Priority, u64)>>,
    /// The positions of the messages that the connection has marked as delivered.
    pub delivered: Mutex<Vec<(Priority, u64)>>,
    /// Pushes that are waiting because the connection's queue was full.
    pub deferred: Mutex<VecDeque<Push>>,
}

impl Session for FakeSession {
    fn mark_delivered(&self, items: &[(Priority, u64)]) {
        self.delivered.lock().extend_from_slice(items);
        self.changed.notify_waiters();
    }

    fn acknowledge(&self, items: &[AckItem]) -> u32 {
        let offered = self.offered.lock().clone();
        let mut state = self.state.lock();
        let mailbox = state.mailboxes.entry(self.device.clone()).or_default();
        let (count, receipts) = mailbox.acknowledge(|message| {
            offered.contains(&message.position()) && matches_ack(items, message)
        });
        drop(state);
        receipts.into_iter().for_each(|receipt| drop(self.relay.store(receipt)));
        self.changed.notify_waiters();
        count as u32
    }

    fn retain(&self, items: &[(Priority, u64)]) {
        let mut state = self.state.lock();
        let mailbox = state.mailboxes.entry(self.device.clone()).or_default();
        let pending = mailbox.pending.iter().map(Message::position);
        mailbox.retained.extend(pending.filter(|position| items.contains(position)));
        drop(state);
        self.changed.notify_waiters();
    }

    fn resume_after(&self, _delay: Duration) {
        let mut deferred = self.deferred.lock();
        while let Some(push) = deferred.pop_front() {
            if let Err(push) = self.sink.push(push) {
                deferred.push_front(push);
                return;
            }
        }
    }

    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move { self.relay.send(message, deadline).await })
    }
}

impl Drop for FakeSession {
    fn drop(&mut self) {
        self.changed.notify_waiters();
    }
}

fn matches_ack(items: &[AckItem], message: &Message) -> bool {
    items.iter().any(|item| match item {
        AckItem::Id(id) => *id == message.message_id,
        AckItem::Seq(priority, seq) => (*priority, *seq) == message.position(),
    })
}

impl InMemoryRelay {
    /// Makes the next calls fail with these errors, in order.
    pub fn fail_next(&self, errors: impl IntoIterator<Item = RelayError>) {
        self.state.lock().fail_next.extend(errors);
    }

    /// Marks the node as not ready for the given reason, or as ready if `reason` is `None`.
    pub fn set_not_ready(&self, reason: Option<&'static str>) {
        self.state.lock().not_ready_reason = reason;
    }

    /// Sets how full the disk is, in percent.
    pub fn set_disk_used_percent(&self, percent: u8) {
        self.state.lock().disk_used_percent = percent;
    }

    /// Sets the URL that resume hints point to.
    pub fn set_resume_url(&self, url: &str) {
        self.state.lock().resume_url = Some(url.to_owned());
    }

    /// Creates a device without a registration request and returns its API key.
    pub fn device(&self, name: &str) -> ApiKey {
        let device = DeviceId::new(name).expect("tests use valid device ids");
        let mut state = self.state.lock();
        state.devices.entry(device.clone()).or_insert([0; 32]);
        state.issue_key(&device)
    }

    /// Returns the number of messages in a device's mailbox that the device confirmed only with a
    /// WebSocket Pong.
    pub fn retained(&self, name: &str) -> usize {
        let device = DeviceId::new(name).expect("tests use valid device ids");
        self.state.lock().mailboxes.get(&device).map_or(0, |mailbox| mailbox.retained.len())
    }

    /// Returns the number of messages that wait for a device, excluding those that the device
    /// confirmed only with a WebSocket Pong.
    pub fn pending(&self, name: &str) -> usize {
        let device = DeviceId::new(name).expect("tests use valid device ids");
        self.state
            .lock()
            .mailboxes
            .get(&device)
            .map_or(0, |mailbox| mailbox.pending.len() - mailbox.retained.len())
    }

    /// Returns `true` if the device has enabled push notifications.
    pub fn is_push_enabled(&self, name: &str) -> bool {
        let device = DeviceId::new(name).expect("tests use valid device ids");
        self.state.lock().mailboxes.get(&device).is_some_and(|mailbox| mailbox.is_push_enabled)
    }

    /// Returns the message ids in the order in which their sends started.
    pub fn sent_order(&self) -> Vec<String> {
        self.state.lock().sent_order.iter().map(|id| id.as_str().to_owned()).collect()
    }

    /// Returns the open sessions of a device.
    pub fn sessions(&self, name: &str) -> Vec<Arc<FakeSession>> {
        self.state.lock().active_sessions(name)
    }

    /// Sends a push to all connections of a device. Returns the number that accepted it.
    pub fn push(&self, name: &str, push: &Push) -> usize {
        let sessions = self.sessions(name);
        sessions.iter().filter(|session| session.sink.push(push.clone()).is_ok()).count()
    }

    /// Waits until `condition` returns `true`, checking it after every change to the relay.
    pub async fn wait_until(&self, mut condition: impl FnMut(&Self) -> bool) {
        let wait = async {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if condition(self) {
                    return;
                }
                changed.await;
            }
        };
        tokio::time::timeout(TEST_TIMEOUT, wait)
            .await
            .expect("the relay should meet the condition before the timeout");
    }

    fn take_injected_error(&self) -> Result<(), RelayError> {
        self.state.lock().fail_next.pop_front().map_or(Ok(()), Err)
    }

    fn store(&self, message: NewMessage) -> Result<Accepted, RelayError> {
        let mut state = self.state.lock();
        let id = (message.sender.clone(), message.recipient.clone(), message.message_id.clone());
        if let Some((content, accepted)) = state.dedup.get(&id) {
            let is_same_content =
                *content == message.content.slice(message.metadata_bytes as usize..);
            let accepted = Accepted { duplicate: true, ..*accepted };
            return if is_same_content { Ok(accepted) } else { Err(RelayError::MessageConflict) };
        }
        let sender = message.sender.clone();
        let sender_mailbox = state.mailboxes.entry(sender.clone()).or_default();
        if sender_mailbox.accept_policy == AcceptPolicy::Contacted {
            sender_mailbox
                .contacts
                .entry(message.recipient.clone())
                .or_insert(ContactState::Approved);
        }
        let mailbox = state.mailboxes.entry(message.recipient.clone()).or_default();
        if !mailbox.accepts_sender(&message.recipient, &sender) {
            return Err(RelayError::NotAccepted);
        }
        let next = &mut mailbox.next[usize::from(message.priority.level())];
        *next += 1;
        let accepted =
            Accepted { seq: *next, accepted_ms: Env::system().clock.wall_ms(), duplicate: false };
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
            let receipt = NewMessage {
                sender: message.recipient.clone(),
                is_new_device: false,
                auto_approves_contacts: false,
                recipient: stored.sender.clone(),
                message_id: MessageId::random(),
                priority: message.priority,
                ttl: None,
                content: receipt.acknowledged.clone(),
                metadata_bytes: 0,
                receipt: None,
            };
            mailbox.receipts.insert(stored.position(), receipt);
        }
        mailbox.pending.push(stored.clone());
        let is_push_enabled = mailbox.is_push_enabled;
        let copies = state.store_linked_copies(&message.recipient, &stored);
        state
            .dedup
            .insert(id, (message.content.slice(message.metadata_bytes as usize..), accepted));
        let sessions = state.active_sessions(message.recipient.as_str());
        if is_push_enabled && sessions.is_empty() {
            state.devices_to_wake.push_back(message.recipient.clone());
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

impl FakeSession {
    fn offer(&self, messages: Vec<Arc<Message>>) {
        self.offered.lock().extend(messages.iter().map(|m| m.position()));
        let mut deferred = self.deferred.lock();
        let push = Push::Messages(messages);
        let pushed = if deferred.is_empty() { self.sink.push(push) } else { Err(push) };
        if let Err(push) = pushed {
            assert!(
                self.sink.supports_backpressure(),
                "a sink without backpressure should accept every push"
            );
            deferred.push_back(push);
        }
    }
}

impl State {
    fn issue_key(&mut self, device: &DeviceId) -> ApiKey {
        self.last_key_id += 1;
        let text = format!("hg1_{:056}", self.last_key_id);
        let (device, key_id) = (device.clone(), self.last_key_id);
        let principal =
            Principal { device, key_id, registered_ms: 0, auto_approves_contacts: false };
        self.keys.insert(text.clone(), principal);
        ApiKey::from_text(&text)
    }

    fn device_info(&self, device: &DeviceId) -> DeviceInfo {
        let messages = self
            .mailboxes
            .get(device)
            .map_or(0, |mailbox| mailbox.pending.len() - mailbox.retained.len());
        let keys = self.keys.values().filter(|holder| holder.device == *device).count();
        DeviceInfo {
            device: device.clone(),
            pseudonym: format!("{:012x}", device.as_str().len()),
            registered_ms: 0,
            api_keys: keys as u32,
            is_unused: self.unused.contains(device),
            is_banned: self.banned.contains(device),
            is_connected: self
                .sessions
                .iter()
                .any(|(holder, item)| holder.device == *device && item.strong_count() > 0),
            messages: messages as u32,
            bytes: 0,
            is_push_enabled: self
                .mailboxes
                .get(device)
                .is_some_and(|mailbox| mailbox.is_push_enabled),
        }
    }

    /// Resets the accept policy, contacts and push setting of the device's previous owner.
    fn reset_preferences(&mut self, device: &DeviceId) {
        if let Some(mailbox) = self.mailboxes.get_mut(device) {
            (mailbox.accept_policy, mailbox.contacts, mailbox.is_push_enabled) = Default::default();
        }
    }

    /// Checks whether the recipient would accept a file, and returns how long the file may be kept.
    /// For an unregistered recipient, this fake always uses fixed limits of 1 MiB and 1 day.
    fn check_quota(&self, request: &QuotaCheck) -> Result<Duration, RelayError> {
        let Some(recipient) = &request.recipient else { return Ok(self.client_policy.max_ttl) };
        let mailbox = self.mailboxes.get(recipient);
        if mailbox.is_some_and(|mailbox| !mailbox.accepts_sender(recipient, &request.sender)) {
            return Err(RelayError::NotAccepted);
        }
        match self.devices.contains_key(recipient) {
            true => Ok(self.client_policy.max_ttl),
            false if request.bytes > 1024 * 1024 => Err(RelayError::MailboxFull),
            false => Ok(Duration::from_secs(24 * 60 * 60)),
        }
    }

    /// Returns a message's delivery status. This fake reports a message as delivered only if the
    /// recipient confirmed it with a WebSocket Pong and it is still in the mailbox.
    fn message_status(&self, message: &MessageRef) -> Option<MessageStatus> {
        let MessageRef { sender, recipient, message_id } = message;
        let id = (sender.clone(), recipient.clone(), message_id.clone());
        let (_, accepted) = self.dedup.get(&id)?;
        let mailbox = self.mailboxes.get(recipient)?;
        let is_match = |item: &Message| item.sender == *sender && item.message_id == *message_id;
        Some(match mailbox.pending.iter().any(is_match) {
            true if mailbox
                .pending
                .iter()
                .any(|item| is_match(item) && mailbox.retained.contains(&item.position())) =>
            {
                MessageStatus::Delivered
            }
            true => MessageStatus::Queued,
            false if mailbox.cancelled.contains(&accepted.seq) => MessageStatus::Cancelled,
            false => MessageStatus::Acknowledged,
        })
    }

    fn active_sessions(&mut self, name: &str) -> Vec<Arc<FakeSession>> {
        self.sessions.retain(|(_, session)| session.strong_count() > 0);
        let device_sessions =
            self.sessions.iter().filter(|(holder, _)| holder.device.as_str() == name);
        device_sessions.filter_map(|(_, session)| session.upgrade()).collect()
    }
}

impl Auth for InMemoryRelay {
    fn register(
        &self,
        request: Registration,
        _: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        let result = self.take_injected_error().and_then(|()| {
            let mut state = self.state.lock();
            let Registration { device, public_key, proof } = &request;
            if state.banned.contains(device) {
                return Err(RelayError::Banned);
            }
            let registered_key = state.devices.get(device).copied();
            let may_reregister = *proof != RegistrationProof::None || state.unused.contains(device);
            if registered_key.is_some_and(|key| key != *public_key || !may_reregister) {
                return Err(RelayError::DeviceTaken);
            }
            if registered_key.is_none() && *proof == RegistrationProof::None {
                state.unused.insert(device.clone());
            }
            if proof.is_signed() && state.unproven.remove(device) {
                if !state.unused.remove(device) && *proof == RegistrationProof::Signature {
                    state.reset_preferences(device);
                }
                state.keys.retain(|_, holder| holder.device != *device);
            } else if registered_key.is_none() && !proof.is_signed() {
                state.unproven.insert(device.clone());
            }
            state.devices.insert(request.device.clone(), request.public_key);
            Ok(state.issue_key(&request.device))
        });
        Box::pin(ready(result))
    }

    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        _: u64,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let mut state = self.state.lock();
        state.unproven.insert(device.clone());
        state.keys.retain(|_, holder| holder.device != *device);
        state.recovery_codes.remove(device);
        state.links.remove(device);
        state.reset_preferences(device);
        state.devices.insert(device.clone(), public_key);
        state.unused.insert(device.clone());
        Box::pin(ready(Ok(())))
    }

    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        self.redeem_recovery_code(request, code, deadline)
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(ready(
            self.take_injected_error().and_then(|()| self.set_code(device, code, proof)),
        ))
    }

    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        _: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>> {
        let mut state = self.state.lock();
        let result = match state.devices.get(device) {
            Some(registered_key) if *registered_key == public_key => Ok(false),
            Some(_) => Err(RelayError::DeviceTaken),
            None => {
                state.unproven.insert(device.clone());
                state.devices.insert(device.clone(), public_key);
                state.unused.insert(device.clone());
                Ok(true)
            }
        };
        Box::pin(ready(result))
    }

    fn authenticate(
        &self,
        key: &ApiKey,
        _: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>> {
        let mut state = self.state.lock();
        let principal = state.keys.get(key.expose()).cloned();
        if let Some(Principal { device, key_id, .. }) = &principal
            && state.unused.remove(device)
        {
            state.keys.retain(|_, other| other.device != *device || other.key_id == *key_id);
        }
        if let Some(old_key_id) = state.revoke_on_first_use.remove(key.expose()) {
            state.keys.retain(|_, other| other.key_id != old_key_id);
        }
        Box::pin(ready(principal.ok_or(RelayError::Unauthenticated)))
    }

    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
        let mut state = self.state.lock();
        let url = state.resume_url.clone()?;
        let ticket = format!("ticket-{}", state.tickets.len());
        state.tickets.insert(ticket.clone(), Some(principal.clone()));
        let ticket = ResumeTicket::from_text(&ticket);
        Some(ResumeHint { url, ticket, expires_in: Duration::from_secs(30) })
    }

    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
        let mut state = self.state.lock();
        let principal = state.tickets.get_mut(ticket.expose()).and_then(Option::take);
        principal.ok_or(RelayError::Unauthenticated)
    }

    fn verify_principal(
        &self,
        principal: &Principal,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let principal = principal.clone();
        Box::pin(async move {
            let _guard = self.verify_gate.read().await;
            let is_valid = self.state.lock().keys.values().any(|holder| *holder == principal);
            if is_valid { Ok(()) } else { Err(RelayError::Unauthenticated) }
        })
    }

    fn rotate_key(
        &self,
        principal: &Principal,
        _: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        let mut state = self.state.lock();
        let key = state.issue_key(&principal.device);
        state.revoke_on_first_use.insert(key.expose().to_owned(), principal.key_id);
        Box::pin(ready(Ok(key)))
    }

    fn revoke_keys(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let result = self.take_injected_error().map(|()| {
            let is_revoked = |holder: &Principal| {
                holder.device == principal.device
                    && (scope == RevokeScope::AllKeys || holder.key_id == principal.key_id)
            };
            let mut state = self.state.lock();
            state.keys.retain(|_, holder| !is_revoked(holder));
            if scope == RevokeScope::AllKeys {
                state.links.remove(&principal.device);
            }
            for (holder, session) in &state.sessions {
                if let Some(session) = session.upgrade().filter(|_| is_revoked(holder)) {
                    let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
                }
            }
        });
        Box::pin(ready(result))
    }
}

impl Messaging for InMemoryRelay {
    fn send(&self, message: NewMessage, _: Instant) -> BoxFuture<'_, Result<Accepted, RelayError>> {
        Box::pin(async move {
            assert_ne!(
                message.message_id.as_str(),
                PANIC_MESSAGE_ID,
                "the fake relay panics on purpose, because the test sent PANIC_MESSAGE_ID"
            );
            self.state.lock().sent_order.push(message.message_id.clone());
            self.sends_started.fetch_add(1, Ordering::SeqCst);
            self.changed.notify_waiters();
            let _guard = self.send_gate.read().await;
            self.take_injected_error()?;
            self.store(message)
        })
    }

    fn check_quota(
        &self,
        request: QuotaCheck,
        _: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>> {
        Box::pin(ready(self.state.lock().check_quota(&request)))
    }

    fn receive(
        &self,
        device: &DeviceId,
        options: FetchOptions,
        _: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>> {
        let device = device.clone();
        Box::pin(async move {
            self.take_injected_error()?;
            self.polls_started.fetch_add(1, Ordering::SeqCst);
            self.changed.notify_waiters();
            let deadline = Instant::now() + options.wait;
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                let found = self.read(&device, options);
                if !found.is_empty() {
                    return Ok(found);
                }
                if tokio::time::timeout_at(deadline, changed).await.is_err() {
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
        let result = self.take_injected_error().map(|()| {
            let mut state = self.state.lock();
            let mailbox = state.mailboxes.entry(device.clone()).or_default();
            let (count, receipts) = mailbox.acknowledge(|message| matches_ack(&items, message));
            drop(state);
            receipts.into_iter().for_each(|receipt| drop(self.store(receipt)));
            count as u32
        });
        Box::pin(ready(result))
    }

    fn message_status(
        &self,
        message: MessageRef,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        let result =
            self.take_injected_error().map(|()| self.state.lock().message_status(&message));
        Box::pin(ready(result))
    }

    fn cancel(
        &self,
        message: MessageRef,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        let result = self.take_injected_error().map(|()| {
            let mut state = self.state.lock();
            if state.message_status(&message) == Some(MessageStatus::Queued) {
                let mailbox = state.mailboxes.entry(message.recipient.clone()).or_default();
                let is_match = |item: &Message| {
                    item.sender == message.sender && item.message_id == message.message_id
                };
                mailbox.cancelled.extend(
                    mailbox.pending.iter().filter(|item| is_match(item)).map(|item| item.seq),
                );
                mailbox.pending.retain(|item| !is_match(item));
            }
            state.message_status(&message)
        });
        Box::pin(ready(result))
    }

    fn next_device_to_wake(&self) -> BoxFuture<'_, DeviceId> {
        Box::pin(async move {
            loop {
                let changed = self.changed.notified();
                tokio::pin!(changed);
                changed.as_mut().enable();
                if let Some(device) = self.state.lock().devices_to_wake.pop_front() {
                    return device;
                }
                changed.await;
            }
        })
    }

    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        _: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        let session = Arc::new(FakeSession {
            relay: self.clone(),
            device: principal.device.clone(),
            sink,
            state: Arc::clone(&self.state),
            changed: Arc::clone(&self.changed),
            offered: Mutex::new(received.to_vec()),
            delivered: Mutex::default(),
            deferred: Mutex::default(),
        });
        self.state.lock().sessions.push((principal.clone(), Arc::downgrade(&session)));
        let options = FetchOptions { limit: 1_000, wait: Duration::ZERO, after: None };
        let mut backlog = self.read(&principal.device, options);
        backlog.retain(|message| !received.contains(&message.position()));
        if let Some(mailbox) = self.state.lock().mailboxes.get(&principal.device) {
            backlog.retain(|message| !mailbox.retained.contains(&message.position()));
        }
        if !backlog.is_empty() {
            session.offer(backlog.into_iter().map(Arc::new).collect());
        }
        self.changed.notify_waiters();
        session
    }

    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        _: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>> {
        let result = self.take_injected_error().map(|()| {
            let (is_accepted, is_approved) = {
                let mut state = self.state.lock();
                let mailbox = state.mailboxes.entry(frame.recipient.clone()).or_default();
                let approved = mailbox.contacts.get(&frame.sender) == Some(&ContactState::Approved);
                (mailbox.accepts_sender(&frame.recipient, &frame.sender), approved)
            };
            let push = Push::Ephemeral(frame.payload.clone());
            match is_accepted && self.push(frame.recipient.as_str(), &push) > 0 {
                true => EphemeralOutcome::Forwarded,
                false if is_approved => EphemeralOutcome::Unavailable,
                false => EphemeralOutcome::Undisclosed,
            }
        });
        Box::pin(ready(result))
    }
}

impl Contacts for InMemoryRelay {
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let result = self.take_injected_error().and_then(|()| {
            let mut state = self.state.lock();
            if key_id.is_some_and(|id| state.keys.values().all(|holder| holder.key_id != id)) {
                return Err(RelayError::Unauthenticated);
            }
            let mailbox = state.mailboxes.entry(device.clone()).or_default();
            match change {
                ContactChange::SetPolicy(accept_policy) => mailbox.accept_policy = accept_policy,
                ContactChange::SetPushEnabled(is_push_enabled) => {
                    mailbox.is_push_enabled = is_push_enabled
                }
                ContactChange::Set(contact, Some(contact_state)) => {
                    mailbox.contacts.insert(contact, contact_state);
                }
                ContactChange::Set(contact, None) => drop(mailbox.contacts.remove(&contact)),
                ContactChange::AutoApprove(contact) => {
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
        contact: &DeviceId,
        _: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>> {
        let result = self.take_injected_error().map(|()| {
            let state = self.state.lock();
            let mailbox = state.mailboxes.get(device);
            mailbox.map_or_else(Default::default, |mailbox| {
                (mailbox.accept_policy, mailbox.contacts.get(contact).copied())
            })
        });
        Box::pin(ready(result))
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
        _: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(ready(
            self.take_injected_error().and_then(|()| self.add_link(device, public_key, link)),
        ))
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

    fn links(
        &self,
        device: &DeviceId,
        _: Instant,
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>> {
        let links = self.state.lock().links.get(device).cloned().unwrap_or_default();
        Box::pin(ready(Ok(links)))
    }
}

impl DeviceAdmin for InMemoryRelay {
    fn list_devices(
        &self,
        _: DeviceCursor,
        _: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>> {
        let state = self.state.lock();
        let mut ids: Vec<_> = state.devices.keys().cloned().collect();
        ids.sort();
        let devices = ids.iter().map(|device| state.device_info(device)).collect();
        Box::pin(ready(Ok(DevicePage { devices, next: None })))
    }

    fn device(
        &self,
        device: &DeviceId,
        _: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceInfo>, RelayError>> {
        let state = self.state.lock();
        let info = state.devices.contains_key(device).then(|| state.device_info(device));
        Box::pin(ready(Ok(info)))
    }

    fn sender_usage(
        &self,
        devices: &[DeviceId],
        _: Instant,
    ) -> BoxFuture<'_, Result<Vec<SenderUsage>, RelayError>> {
        let state = self.state.lock();
        let all = || state.mailboxes.values().flat_map(|mailbox| &mailbox.pending);
        let stored = devices.iter().map(|device| {
            let sent = all().filter(|message| message.sender == *device);
            sent.fold(SenderUsage::default(), |sum, message| SenderUsage {
                messages: sum.messages + 1,
                bytes: sum.bytes + message.content.len() as u64,
            })
        });
        Box::pin(ready(Ok(stored.collect())))
    }

    fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        _: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>> {
        let mut state = self.state.lock();
        state.devices.entry(device.clone()).or_default();
        state.keys.retain(|_, holder| holder.device != *device);
        for session in state.active_sessions(device.as_str()) {
            let _ = session.sink.push(Push::Close(CloseReason::KeyRevoked));
        }
        let mut dropped = 0;
        if is_banned {
            state.banned.insert(device.clone());
            state.recovery_codes.remove(device);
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
}

impl NodeInfo for InMemoryRelay {
    fn status(&self) -> RelayStatus {
        let not_ready_reason = self.state.lock().not_ready_reason;
        RelayStatus {
            health: if not_ready_reason.is_some() {
                RelayHealth::Degraded
            } else {
                RelayHealth::Online
            },
            shards_without_leader: 0,
            not_ready_reason,
        }
    }

    fn disk_used_percent(&self) -> u8 {
        self.state.lock().disk_used_percent
    }

    fn websocket_urls(&self) -> Vec<String> {
        self.state.lock().resume_url.clone().into_iter().collect()
    }

    fn ice_server_urls(&self) -> [Vec<String>; 2] {
        self.state.lock().ice_server_urls.clone()
    }

    fn client_policy(&self) -> ClientPolicy {
        let state = self.state.lock();
        ClientPolicy { has_quota_overrides: !state.quotas.is_empty(), ..state.client_policy }
    }

    fn quota(&self, device: &DeviceId) -> Quota {
        self.state.lock().quotas.get(device).copied().unwrap_or_default()
    }

    fn is_shared_address(&self, address: IpAddr) -> bool {
        Subnet::any_contains(&self.state.lock().shared_networks, address)
    }

    fn is_banned_address(&self, address: IpAddr) -> bool {
        Subnet::any_contains(&self.state.lock().banned_networks, address)
    }
}

impl InMemoryRelay {
    /// Sets a quota override for a device.
    pub fn set_quota(&self, device: &str, quota: Quota) {
        let device = DeviceId::new(device).expect("tests use valid device ids");
        self.state.lock().quotas.insert(device, quota);
    }

    /// Sets the networks whose IP addresses are shared by many users.
    pub fn set_shared_networks(&self, networks: Vec<Subnet>) {
        self.state.lock().shared_networks = networks;
    }

    /// Sets the networks from which clients are banned.
    pub fn set_banned_networks(&self, networks: Vec<Subnet>) {
        self.state.lock().banned_networks = networks;
    }

    /// Modifies the client policy.
    pub fn update_client_policy(&self, update: impl FnOnce(&mut ClientPolicy)) {
        update(&mut self.state.lock().client_policy);
    }

    fn read(&self, device: &DeviceId, options: FetchOptions) -> Vec<Message> {
        let state = self.state.lock();
        let Some(mailbox) = state.mailboxes.get(device) else { return Vec::new() };
        let mut found: Vec<_> = mailbox.pending.clone();
        found.sort_by_key(|message| (std::cmp::Reverse(message.priority), message.seq));
        let position = |priority: Priority, seq: u64| (std::cmp::Reverse(priority), seq);
        if let Some((priority, seq)) = options.after {
            found.retain(|m| position(m.priority, m.seq) > position(priority, seq));
        }
        found.truncate(options.limit);
        found
    }
}
