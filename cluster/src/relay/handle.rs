//! Implements the [`Relay`](heliograph_cluster_api::Relay) trait, through which this node's frontends use the cluster.

use std::{net::IpAddr, sync::Arc, time::Duration};

use heliograph_cluster_api::{
    AcceptPolicy, Accepted, AckItem, ApiKey, Auth, ClientPolicy, CloseReason, ContactChange,
    ContactState, Contacts, DeliveryWindow, DeviceAdmin, DeviceCursor, DeviceInfo, DeviceLink,
    DevicePage, EphemeralFrame, EphemeralOutcome, FetchOptions, MessageRef, MessageStatus,
    Messaging, NewMessage, NodeInfo, Principal, Push, PushSink, Quota, QuotaCheck, RecoveryCode,
    RecoveryProof, Registration, RelayError, RelayHealth, RelayStatus, ResumeHint, ResumeTicket,
    RevokeScope, SenderUsage, Session, Subnet,
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use super::{
    devices::api_keys::KeyParts,
    ephemeral::EphemeralRouter,
    large_content,
    leader::service::MAX_ACK_ITEMS,
    router::{
        RequestClass, ShardRouter,
        outbound::{self, OrderedSender},
    },
    session::{manager::SessionManager, tickets::TicketVerifier},
    wire::{RelayRequest, RelayResponse},
};
use crate::{
    machine::Outcome,
    metadata::{features::Feature, settings::RuntimeSettings},
    model::{DeviceId, MAX_CONTENT_BYTES, MAX_INLINE_CONTENT_BYTES, Message, Priority},
    node::context::Context,
};

/// The [`Relay`](heliograph_cluster_api::Relay) implementation for frontends, built on the shard router, sessions, API keys and
/// ephemeral frames.
pub(crate) struct RelayHandle {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) sessions: Arc<SessionManager>,
    pub(crate) ephemeral: Arc<EphemeralRouter>,
    pub(crate) tickets: TicketVerifier,
    pub(crate) context: Arc<Context>,
}

impl std::fmt::Debug for RelayHandle {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("ClusterHandle")
    }
}

impl RelayHandle {
    fn is_in_networks(
        &self,
        address: IpAddr,
        networks: impl Fn(&RuntimeSettings) -> &Vec<Subnet>,
    ) -> bool {
        let topology = self.router.topology().ok();
        let local = &self.context.process.config.settings;
        let settings = topology.as_ref().map_or(local, |current| &current.settings);
        Subnet::any_contains(networks(&settings.runtime), address)
    }

    async fn store_message(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> Result<Accepted, RelayError> {
        let trace = self.context.tracer.trace_send(&message);
        if message.auto_approves_contacts {
            // Box this rarely used future so that it does not enlarge the future of every send.
            Box::pin(self.sessions.contacts.record(&self.router, &message, deadline)).await?;
        }
        let (enqueue, content) = large_content::prepare_enqueue(message, &self.router)?;
        let mailbox = enqueue.mailbox;
        let mut request = RelayRequest::Enqueue(enqueue);
        let result = loop {
            if let Some(content) = &content {
                let upload = large_content::upload(&self.router, &mut request, content, deadline);
                if let Err(error) = Box::pin(upload).await {
                    break Err(error);
                }
            }
            match self.router.call(&mailbox, RequestClass::Normal, &request, deadline).await {
                Ok(routed)
                    if content.is_some()
                        && large_content::reset_if_upload_rejected(
                            &mut request,
                            &routed.response,
                        ) => {}
                Ok(routed) => break outbound::to_send_result(routed.response),
                Err(error) => break Err(error),
            }
        };
        if let Some(trace) = trace {
            trace.end_send(&result);
        }
        result
    }

    async fn acknowledge_messages(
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
                RelayResponse::Done(Outcome::Acknowledged { count }) => total += count,
                _ => return Err(RelayError::Unavailable),
            }
            if self.context.process.config.tracer.is_some() {
                let ids = items.iter().filter_map(|item| match item {
                    AckItem::Id(id) => Some(id),
                    AckItem::Seq(..) => None,
                });
                ids.for_each(|id| self.context.tracer.trace_ack(&device, id));
            }
        }
        Ok(total)
    }
}

impl Auth for RelayHandle {
    fn register(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.register_device(request, deadline))
    }

    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let release =
            self.request_reassignment(device.clone(), (public_key, since_ms.max(1)), deadline);
        Box::pin(async { release.await.map(drop) })
    }

    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.redeem_recovery_code(request, code.clone(), deadline))
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.store_recovery_code(device.clone(), code.clone(), proof.clone(), deadline))
    }

    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>> {
        Box::pin(self.request_reassignment(device.clone(), (public_key, 0), deadline))
    }

    fn authenticate(
        &self,
        key: &ApiKey,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>> {
        match KeyParts::parse(key) {
            Some(key) => Box::pin(self.verify_key(key, deadline)),
            None => Box::pin(std::future::ready(Err(RelayError::Unauthenticated))),
        }
    }

    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
        self.issue_resume_hint(principal)
    }

    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
        self.authenticate_ticket(ticket)
    }

    fn verify_principal(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.confirm_key(principal.clone(), deadline))
    }

    fn rotate_key(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.request_key_rotation(principal.clone(), deadline))
    }

    fn revoke_keys(
        &self,
        principal: &Principal,
        scope: RevokeScope,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let key_id = match scope {
            RevokeScope::ThisKey => Some(principal.key_id),
            RevokeScope::AllKeys => None,
        };
        Box::pin(self.request_key_revocation(principal.device.clone(), key_id, deadline))
    }
}

impl Messaging for RelayHandle {
    fn send(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Accepted, RelayError>> {
        Box::pin(self.store_message(message, deadline))
    }

    fn check_quota(
        &self,
        check: QuotaCheck,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>> {
        Box::pin(self.check_send_quota(check, deadline))
    }

    fn receive(
        &self,
        device: &DeviceId,
        fetch: FetchOptions,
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
        Box::pin(self.acknowledge_messages(device.clone(), items, deadline))
    }

    fn message_status(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        Box::pin(self.query_status(message, false, deadline))
    }

    fn cancel(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        Box::pin(self.query_status(message, true, deadline))
    }

    fn next_device_to_wake(&self) -> BoxFuture<'_, DeviceId> {
        Box::pin(self.router.service().next_device_to_wake())
    }

    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        let reason = if self.context.membership.is_draining() {
            CloseReason::NodeRestarting
        } else {
            let connected_ms = self.context.process.env.clock.wall_ms();
            let sink = Arc::clone(&sink);
            let session = self.sessions.connect(principal, received, window, sink, connected_ms);
            match session {
                Some(session) => return session,
                None => CloseReason::TryAgainLater,
            }
        };
        // Ignore a push error: a new connection's queue rejects a push only if the connection is
        // already gone.
        let _ = sink.push(Push::Close(reason));
        let outbound = OrderedSender::new(self.context.process.env.random_u64());
        Arc::new(RejectedSession { router: Arc::clone(&self.router), outbound })
    }

    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>> {
        Box::pin(self.ephemeral.forward(frame, deadline))
    }
}

impl Contacts for RelayHandle {
    fn update_contacts(
        &self,
        device: &DeviceId,
        change: ContactChange,
        key_id: Option<u64>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.apply_contact_change(device.clone(), change, key_id, deadline))
    }

    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>> {
        Box::pin(self.get_contact(device.clone(), contact.clone(), deadline))
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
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
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>> {
        Box::pin(self.list_links(device.clone(), deadline))
    }
}

impl DeviceAdmin for RelayHandle {
    fn list_devices(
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
    ) -> BoxFuture<'_, Result<Option<DeviceInfo>, RelayError>> {
        Box::pin(self.find_device(device.clone(), deadline))
    }

    fn sender_usage(
        &self,
        devices: &[DeviceId],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<SenderUsage>, RelayError>> {
        Box::pin(self.collect_sender_usage(devices.to_vec(), deadline))
    }

    fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>> {
        Box::pin(self.ban_device(device.clone(), is_banned, deadline))
    }
}

impl NodeInfo for RelayHandle {
    fn status(&self) -> RelayStatus {
        let shards_without_leader =
            u32::try_from(self.context.membership.shards_without_leader()).unwrap_or(u32::MAX);
        let is_degraded = shards_without_leader > 0
            || !self.context.replicas.is_storage_healthy()
            || self.context.health.disk.is_stalled()
            || self.router.topology().is_err();
        let health = if self.context.membership.is_draining() {
            RelayHealth::Draining
        } else if is_degraded {
            RelayHealth::Degraded
        } else {
            RelayHealth::Online
        };
        let not_ready_reason = self.context.readiness.redirect_reason();
        RelayStatus { health, shards_without_leader, not_ready_reason }
    }

    fn disk_used_percent(&self) -> u8 {
        self.router.service().disk_used_percent()
    }

    fn websocket_urls(&self) -> Vec<String> {
        let peers = self.context.membership.peer_table.client_urls(Instant::now());
        self.context.process.config.client_url.iter().cloned().chain(peers).collect()
    }

    fn ice_server_urls(&self) -> [Vec<String>; 2] {
        let topology = self.router.topology().ok();
        let local = &self.context.process.config.settings.runtime;
        let cluster_settings = topology.as_ref().map_or(local, |current| &current.settings.runtime);
        let urls = [
            (&cluster_settings.stun_urls, &local.stun_urls),
            (&cluster_settings.turn_urls, &local.turn_urls),
        ];
        urls.map(|(runtime, configured)| {
            runtime.as_ref().or(configured.as_ref()).cloned().unwrap_or_default()
        })
    }

    fn client_policy(&self) -> ClientPolicy {
        let topology = self.router.topology().ok();
        // Until the cluster is formed, use the settings from the local configuration.
        let local = &self.context.process.config.settings;
        let settings = topology.as_ref().map_or(local, |current| &current.settings);
        let mut policy = ClientPolicy::from(settings);
        let (cluster_settings, configured) = (&settings.runtime, &local.runtime);
        policy.registration =
            cluster_settings.registration.or(configured.registration).unwrap_or_default();
        policy.acknowledgement =
            cluster_settings.acknowledgement.or(configured.acknowledgement).unwrap_or_default();
        if cluster_settings.timestamp_skew_ms.is_none() {
            policy.max_timestamp_skew = Duration::from_millis(configured.timestamp_skew_ms());
        }
        if self.context.health.is_catching_up() {
            policy.max_content_bytes = MAX_CONTENT_BYTES;
        } else if !topology.is_some_and(|current| current.has_feature(Feature::Blobs)) {
            policy.max_content_bytes = policy.max_content_bytes.min(MAX_INLINE_CONTENT_BYTES);
        }
        policy
    }

    fn quota(&self, device: &DeviceId) -> Quota {
        let Ok(topology) = self.router.topology() else { return Quota::default() };
        let quotas = &topology.settings.runtime.quotas;
        let lookup = || quotas.get(&topology.key_hasher().mailbox(device)).copied();
        if quotas.is_empty() { Quota::default() } else { lookup().unwrap_or_default() }
    }

    fn is_shared_address(&self, address: IpAddr) -> bool {
        self.is_in_networks(address, |cluster_settings| &cluster_settings.shared_networks)
    }

    fn is_banned_address(&self, address: IpAddr) -> bool {
        self.is_in_networks(address, |cluster_settings| &cluster_settings.banned_networks)
    }
}

/// The session of a connection that was closed immediately. It receives nothing, but the client can
/// still send messages until it disconnects.
struct RejectedSession {
    router: Arc<ShardRouter>,
    outbound: OrderedSender,
}

impl Session for RejectedSession {
    fn mark_delivered(&self, _items: &[(Priority, u64)]) {}

    fn acknowledge(&self, _items: &[AckItem]) -> u32 {
        0
    }

    fn retain(&self, _items: &[(Priority, u64)]) {}

    fn resume_after(&self, _delay: Duration) {}

    fn send(
        self: Arc<Self>,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'static, Result<Accepted, RelayError>> {
        Box::pin(async move { self.outbound.send(&self.router, message, deadline).await })
    }
}
