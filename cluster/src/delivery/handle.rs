//! The cluster as front doors of this node see it.

use std::{net::IpAddr, sync::Arc, time::Duration};

use heliograph_contracts::{
    Accepted, Accepts, AckItem, ApiKey, CloseReason, Condition, ContactChange, ContactState,
    Deposit, DeviceCursor, DeviceFacts, DevicePage, Fate, Fetch, Link, LiveFrame, LiveOutcome,
    MessageRef, Outgoing, Principal, Push, PushSink, Quota, RecoveryCode, RecoveryRight,
    Registration, Relay, RelayError, RelayStatus, ResumeHint, ResumeTicket, RevokeScope, Session,
    StoredFor, Subnet, Terms, Window,
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use super::{
    contents,
    keys::KeyParts,
    live::Live,
    outbound::{self, Outbound},
    router::{Kind, Router},
    service::ACK_ITEMS_MAX,
    sessions::Sessions,
    tickets::Tickets,
    wire::{RelayAnswer, RelayRequest},
};
use crate::{
    context::Context,
    features::Feature,
    machine::Outcome,
    model::{CONTENT_BYTES_MAX, DeviceId, Message, Priority, ROW_CONTENT_BYTES_MAX},
    shape::Shape,
};

/// What a front door of this node is given: [`Relay`] over router, sessions, keys and live frames.
pub(crate) struct ClusterHandle {
    pub(super) router: Arc<Router>,
    pub(super) sessions: Arc<Sessions>,
    pub(super) live: Arc<Live>,
    pub(super) tickets: Tickets,
    pub(super) context: Arc<Context>,
}

impl std::fmt::Debug for ClusterHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterHandle")
    }
}

impl ClusterHandle {
    fn is_in(&self, address: IpAddr, networks: impl Fn(&Shape) -> &Vec<Subnet>) -> bool {
        let topology = self.router.topology().ok();
        let own = &self.context.config.settings;
        let settings = topology.as_ref().map_or(own, |known| &known.settings);
        Subnet::any_contains(networks(&settings.shape), address)
    }

    async fn store(&self, message: Outgoing, deadline: Instant) -> Result<Accepted, RelayError> {
        let sending = self.context.sending(&message);
        if message.notes_contacts {
            // Boxed: what few messages need shall not make all of them larger.
            Box::pin(self.sessions.noted.note(&self.router, &message, deadline)).await?;
        }
        let (enqueue, content) = contents::prepare(message, &self.router)?;
        let mailbox = enqueue.mailbox;
        let mut request = RelayRequest::Enqueue(enqueue);
        let answer = loop {
            if let Some(content) = &content {
                let upload = contents::upload(&self.router, &mut request, content, deadline);
                if let Err(error) = Box::pin(upload).await {
                    break Err(error);
                }
            }
            match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await {
                Ok(routed)
                    if content.is_some()
                        && contents::is_to_be_repeated(&mut request, &routed.answer) => {}
                Ok(routed) => break outbound::accepted(routed.answer),
                Err(error) => break Err(error),
            }
        };
        if let Some(sending) = sending {
            sending.answered(&answer);
        }
        answer
    }

    async fn forget(
        &self,
        device: DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> Result<u32, RelayError> {
        let mailbox = self.router.topology()?.key_hasher().mailbox(&device);
        let mut total = 0;
        for items in items.chunks(ACK_ITEMS_MAX) {
            let request = RelayRequest::Acknowledge { mailbox, items: items.to_vec() };
            match self.router.ask(&mailbox, Kind::Prompt, &request, deadline).await?.answer {
                RelayAnswer::Done(Outcome::Acknowledged { count }) => total += count,
                _ => return Err(RelayError::Unavailable),
            }
            if self.context.config.traces.is_some() {
                let named = items.iter().filter_map(|item| match item {
                    AckItem::Id(id) => Some(id),
                    AckItem::Seq(..) => None,
                });
                named.for_each(|id| self.context.acknowledged(&device, id));
            }
        }
        Ok(total)
    }
}

impl Relay for ClusterHandle {
    fn register(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.register_device(request, deadline))
    }

    fn release(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let done = self.release_device(device.clone(), (public_key, since_ms.max(1)), deadline);
        Box::pin(async { done.await.map(drop) })
    }

    fn reserve(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>> {
        Box::pin(self.release_device(device.clone(), (public_key, 0), deadline))
    }

    fn recover(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.recover_device(request, code.clone(), deadline))
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        right: &RecoveryRight,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.set_code(device.clone(), code.clone(), right.clone(), deadline))
    }

    fn authenticate(
        &self,
        key: &ApiKey,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>> {
        match KeyParts::parse(key) {
            Some(key) => Box::pin(self.check_key(key, deadline)),
            None => Box::pin(std::future::ready(Err(RelayError::Unauthenticated))),
        }
    }

    fn addresses(&self) -> Vec<String> {
        let others = self.context.neighbours.addresses(Instant::now());
        self.context.config.client_url.iter().cloned().chain(others).collect()
    }

    fn farewell(&self, principal: &Principal) -> Option<ResumeHint> {
        self.hint(principal)
    }

    fn resume(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
        self.take_ticket(ticket)
    }

    fn confirm(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.confirm_key(principal.clone(), deadline))
    }

    fn rotate(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.rotate_key(principal.clone(), deadline))
    }

    fn revoke(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let key_id = match scope {
            RevokeScope::ThisKey => Some(principal.key_id),
            RevokeScope::EveryKey => None,
        };
        Box::pin(self.revoke_keys(principal.device.clone(), key_id, deadline))
    }

    fn send(
        &self,
        message: Outgoing,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Accepted, RelayError>> {
        Box::pin(self.store(message, deadline))
    }

    fn may_keep(
        &self,
        deposit: Deposit,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>> {
        Box::pin(self.judge(deposit, deadline))
    }

    fn disk_used_percent(&self) -> u8 {
        self.router.service().disk_used_percent()
    }

    fn receive(
        &self,
        device: &DeviceId,
        fetch: Fetch,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>> {
        Box::pin(self.fetch(device.clone(), fetch, deadline))
    }

    fn acknowledge(
        &self,
        device: &DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, RelayError>> {
        Box::pin(self.forget(device.clone(), items, deadline))
    }

    fn change_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.change_contacts_of(device.clone(), change, key_id, deadline))
    }

    fn contact(
        &self,
        device: &DeviceId,
        of: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(Accepts, Option<ContactState>), RelayError>> {
        Box::pin(self.ask_contact(device.clone(), of.clone(), deadline))
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: Link,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.add_link(device.clone(), public_key, link, deadline))
    }

    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.remove_link(device.clone(), id, deadline))
    }

    fn links(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Link>, RelayError>> {
        Box::pin(self.ask_links(device.clone(), deadline))
    }

    fn fate(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<Fate>, RelayError>> {
        Box::pin(self.ask_fate(message, false, deadline))
    }

    fn cancel(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<Fate>, RelayError>> {
        Box::pin(self.ask_fate(message, true, deadline))
    }

    fn next_asleep(&self) -> BoxFuture<'_, DeviceId> {
        Box::pin(self.router.service().next_asleep())
    }

    fn devices(
        &self,
        from: DeviceCursor,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>> {
        Box::pin(self.list_devices(from, deadline))
    }

    fn device(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceFacts>, RelayError>> {
        Box::pin(self.find_device(device.clone(), deadline))
    }

    fn stored_by(
        &self,
        devices: &[DeviceId],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<StoredFor>, RelayError>> {
        Box::pin(self.stored_of(devices.to_vec(), deadline))
    }

    fn ban(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>> {
        Box::pin(self.ban_device(device.clone(), is_banned, deadline))
    }

    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: Window,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        let refusal = if self.context.is_draining() {
            CloseReason::NodeRestarts
        } else {
            let connected_ms = self.context.surroundings.clock.wall_ms();
            let sink = Arc::clone(&sink);
            let session = self.sessions.connect(principal, received, window, sink, connected_ms);
            match session {
                Some(session) => return session,
                None => CloseReason::TryAgainLater,
            }
        };
        // A queue that is full already has no connection behind it.
        let _ = sink.push(Push::Close(refusal));
        let outbound = Outbound::new(self.context.surroundings.random());
        Arc::new(Refused { router: Arc::clone(&self.router), outbound })
    }

    fn live(
        &self,
        frame: LiveFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<LiveOutcome, RelayError>> {
        Box::pin(self.live.forward(frame, deadline))
    }

    fn status(&self) -> RelayStatus {
        let shards_without_leader =
            u32::try_from(self.context.shards_without_leader()).unwrap_or(u32::MAX);
        let is_degraded = shards_without_leader > 0
            || !self.context.storage_is_sound()
            || self.context.fitness.is_stalled()
            || self.router.topology().is_err();
        let condition = if self.context.is_draining() {
            Condition::Draining
        } else if is_degraded {
            Condition::Degraded
        } else {
            Condition::Online
        };
        let not_ready = self.context.sends_away_reason();
        RelayStatus { condition, shards_without_leader, not_ready }
    }

    fn quota(&self, device: &DeviceId) -> Quota {
        let Ok(topology) = self.router.topology() else { return Quota::default() };
        let quotas = &topology.settings.shape.quotas;
        let own = || quotas.get(&topology.key_hasher().mailbox(device)).copied();
        if quotas.is_empty() { Quota::default() } else { own().unwrap_or_default() }
    }

    fn is_shared(&self, address: IpAddr) -> bool {
        self.is_in(address, |shape| &shape.shared_networks)
    }

    fn call_urls(&self) -> [Vec<String>; 2] {
        let topology = self.router.topology().ok();
        let own = &self.context.config.settings.shape;
        let shape = topology.as_ref().map_or(own, |known| &known.settings.shape);
        let urls = [(&shape.stun_urls, &own.stun_urls), (&shape.turn_urls, &own.turn_urls)];
        urls.map(|(set, file)| set.as_ref().or(file.as_ref()).cloned().unwrap_or_default())
    }

    fn is_banned(&self, address: IpAddr) -> bool {
        self.is_in(address, |shape| &shape.banned_networks)
    }

    fn terms(&self) -> Terms {
        let topology = self.router.topology().ok();
        // Until there is a cluster what it will form with.
        let own = &self.context.config.settings;
        let settings = topology.as_ref().map_or(own, |known| &known.settings);
        let mut terms = Terms::from(settings);
        let (shape, file) = (&settings.shape, &own.shape);
        terms.registration = shape.registration.or(file.registration).unwrap_or_default();
        terms.acknowledgement = shape.acknowledgement.or(file.acknowledgement).unwrap_or_default();
        if shape.timestamp_skew_ms.is_none() {
            terms.timestamp_skew = Duration::from_millis(file.timestamp_skew_ms());
        }
        if self.context.is_catching_up() {
            terms.content_bytes_max = CONTENT_BYTES_MAX;
        } else if !topology.is_some_and(|known| known.has(Feature::Blobs)) {
            terms.content_bytes_max = terms.content_bytes_max.min(ROW_CONTENT_BYTES_MAX);
        }
        terms
    }
}

/// The session of a connection that was told to close at once, and may say something before it goes.
struct Refused {
    router: Arc<Router>,
    outbound: Outbound,
}

impl Session for Refused {
    fn written(&self, _items: &[(Priority, u64)]) {}

    fn acknowledge(&self, _items: &[AckItem]) -> u32 {
        0
    }

    fn retain(&self, _items: &[(Priority, u64)]) {}

    fn go_on(&self, _pause: Duration) {}

    fn send(
        self: Arc<Self>,
        message: Outgoing,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move { self.outbound.send(&self.router, message, deadline).await })
    }
}
