//! Implements the relay traits of [`heliograph_cluster_api`] for this node's frontends.
//!
//! Each trait has its own module. [`RelayHandle`] joins them into one object and boxes their
//! futures.

pub(super) mod auth;
pub(super) mod contacts;
pub(super) mod device_admin;
pub(super) mod messaging;
pub(super) mod node_info;
pub(super) mod tickets;

use std::{sync::Arc, time::Duration};

use heliograph_cluster_api::{
    AcceptPolicy, Accepted, AckItem, ApiKey, Auth, Connectivity, ContactChange, ContactState,
    Contacts, DelegationToken, DeliveryWindow, DeviceAdmin, DeviceCursor, DeviceInfo, DeviceLink,
    DevicePage, EphemeralFrame, EphemeralOutcome, FetchOptions, MessageRef, MessageStatus,
    Messaging, NewMessage, NodeInfo, Principal, PushSink, Quota, QuotaCheck, RecoveryCode,
    RecoveryProof, Registration, RelayError, RelayStatus, ResumeHint, ResumeTicket, RevokeScope,
    SenderUsage, Session, Settings, SignalKind, WakeReason, WakeUp,
    storage::{StorageOwner, StorageUsage, UploadReservation},
};
use heliograph_transport::BoxFuture;
use tokio::time::Instant;

use self::{
    auth::AuthApi, contacts::ContactsApi, device_admin::DeviceAdminApi, messaging::MessagingApi,
    node_info::NodeInfoApi,
};
use super::{
    api_keys::KeyParts,
    call_signals::CallSignals,
    ephemeral::EphemeralRouter,
    leader::{calls::CallHandler, push_triggers::PushTriggers, sender_quotas::SenderQuotas},
};
use crate::model::{DeviceId, Message, Priority};

/// The [`heliograph_cluster_api::Relay`] implementation for frontends.
pub(super) struct RelayHandle {
    pub(super) auth: AuthApi,
    pub(super) messaging: MessagingApi,
    pub(super) contacts: ContactsApi,
    pub(super) device_admin: DeviceAdminApi,
    pub(super) node_info: NodeInfoApi,
    pub(super) ephemeral: Arc<EphemeralRouter>,
    pub(super) call_signals: CallSignals,
    pub(super) calls: Arc<CallHandler>,
    pub(super) push_triggers: Arc<PushTriggers>,
    pub(super) quotas: Arc<SenderQuotas>,
}

impl Auth for RelayHandle {
    fn register(
        &self,
        request: Registration,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.auth.register_device(request, deadline))
    }

    fn reassign_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        since_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        let release =
            self.auth.request_reassignment(device.clone(), (public_key, since_ms.max(1)), deadline);
        Box::pin(async { release.await.map(drop) })
    }

    fn recover_device(
        &self,
        request: Registration,
        code: &RecoveryCode,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.auth.redeem_recovery_code(request, code.clone(), deadline))
    }

    fn set_recovery_code(
        &self,
        device: &DeviceId,
        code: &RecoveryCode,
        proof: &RecoveryProof,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.auth.store_recovery_code(
            device.clone(),
            code.clone(),
            proof.clone(),
            deadline,
        ))
    }

    fn reserve_device(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<bool, RelayError>> {
        Box::pin(self.auth.request_reassignment(device.clone(), (public_key, 0), deadline))
    }

    fn authenticate(
        &self,
        key: &ApiKey,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Principal, RelayError>> {
        match KeyParts::parse(key) {
            Some(key) => Box::pin(self.auth.verify_key(key, deadline)),
            None => Box::pin(std::future::ready(Err(RelayError::Unauthenticated))),
        }
    }

    fn resume_hint(&self, principal: &Principal) -> Option<ResumeHint> {
        self.auth.issue_resume_hint(principal)
    }

    fn redeem_ticket(&self, ticket: &ResumeTicket) -> Result<Principal, RelayError> {
        self.auth.authenticate_ticket(ticket)
    }

    fn verify_principal(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.auth.confirm_key(principal.clone(), deadline))
    }

    fn rotate_key(
        &self,
        principal: &Principal,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<ApiKey, RelayError>> {
        Box::pin(self.auth.request_key_rotation(principal.clone(), deadline))
    }

    fn delegate(
        &self,
        principal: &Principal,
        expires_ms: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(u64, DelegationToken), RelayError>> {
        Box::pin(self.auth.issue_delegation(principal.clone(), expires_ms, deadline))
    }

    fn authenticate_delegate(
        &self,
        token: &DelegationToken,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(Principal, Duration), RelayError>> {
        match KeyParts::parse_token(token) {
            Some(token) => Box::pin(self.auth.verify_delegation(token, deadline)),
            None => Box::pin(std::future::ready(Err(RelayError::Unauthenticated))),
        }
    }

    fn revoke_delegation(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.auth.request_key_revocation(device.clone(), Some(id), deadline))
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
        Box::pin(self.auth.request_key_revocation(principal.device.clone(), key_id, deadline))
    }
}

impl Messaging for RelayHandle {
    fn send(
        &self,
        message: NewMessage,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Accepted, RelayError>> {
        Box::pin(async move {
            let started_at = Instant::now();
            let result = self.messaging.store_message(message, deadline).await;
            self.messaging.sessions.traffic.record_send(started_at, &result);
            result
        })
    }

    fn check_quota(
        &self,
        check: QuotaCheck,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Duration, RelayError>> {
        Box::pin(self.messaging.check_send_quota(check, deadline))
    }

    fn receive(
        &self,
        device: &DeviceId,
        fetch: FetchOptions,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<Message>, RelayError>> {
        Box::pin(self.messaging.fetch(device.clone(), fetch, deadline))
    }

    fn count_delivered(&self, messages: usize) {
        self.messaging.sessions.traffic.record_delivered(messages);
    }

    fn acknowledge(
        &self,
        device: &DeviceId,
        items: Vec<AckItem>,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u32, RelayError>> {
        Box::pin(self.messaging.acknowledge_messages(device.clone(), items, deadline))
    }

    fn message_status(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        Box::pin(self.messaging.query_status(message, false, deadline))
    }

    fn cancel(
        &self,
        message: MessageRef,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<MessageStatus>, RelayError>> {
        Box::pin(self.messaging.query_status(message, true, deadline))
    }

    fn next_device_to_wake(&self) -> BoxFuture<'_, WakeUp> {
        Box::pin(self.push_triggers.next_device_to_wake())
    }

    fn is_wake_up_needed(&self, wake_up: &WakeUp) -> bool {
        let Ok(topology) = self.messaging.router.topology() else { return false };
        let mailbox = topology.key_hasher().mailbox(&wake_up.device);
        match wake_up.reason {
            WakeReason::Message => self.push_triggers.is_unfetched(&mailbox),
            WakeReason::Call { .. } => self.calls.has_unconfirmed_offer(&mailbox),
        }
    }

    fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
    ) -> Arc<dyn Session> {
        self.messaging.connect(principal, received, window, sink)
    }

    fn send_ephemeral(
        &self,
        frame: EphemeralFrame,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>> {
        Box::pin(self.ephemeral.forward(frame, deadline))
    }

    fn send_call_signal(
        &self,
        frame: EphemeralFrame,
        kind: SignalKind,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<EphemeralOutcome, RelayError>> {
        Box::pin(self.call_signals.send(frame, kind, deadline))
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
        Box::pin(self.contacts.apply_contact_change(device.clone(), change, key_id, deadline))
    }

    fn contact(
        &self,
        device: &DeviceId,
        contact: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(AcceptPolicy, Option<ContactState>), RelayError>> {
        Box::pin(self.contacts.get_contact(device.clone(), contact.clone(), deadline))
    }

    fn link(
        &self,
        device: &DeviceId,
        public_key: [u8; 32],
        link: DeviceLink,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.contacts.add_link(device.clone(), public_key, link, deadline))
    }

    fn unlink(
        &self,
        device: &DeviceId,
        id: u64,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.contacts.remove_link(device.clone(), id, deadline))
    }

    fn links(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<DeviceLink>, RelayError>> {
        Box::pin(self.contacts.list_links(device.clone(), deadline))
    }
}

impl DeviceAdmin for RelayHandle {
    fn list_devices(
        &self,
        from: DeviceCursor,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<DevicePage, RelayError>> {
        Box::pin(self.device_admin.list_devices(from, deadline))
    }

    fn device(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Option<DeviceInfo>, RelayError>> {
        Box::pin(self.device_admin.find_device(device.clone(), deadline))
    }

    fn sender_usage(
        &self,
        devices: &[DeviceId],
        deadline: Instant,
    ) -> BoxFuture<'_, Result<Vec<SenderUsage>, RelayError>> {
        Box::pin(self.device_admin.collect_sender_usage(devices.to_vec(), deadline))
    }

    fn storage_usage(&self, deadline: Instant) -> BoxFuture<'_, Result<StorageUsage, RelayError>> {
        Box::pin(self.device_admin.collect_storage_usage(self.quotas.allowance_bytes(), deadline))
    }

    fn set_banned(
        &self,
        device: &DeviceId,
        is_banned: bool,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<u64, RelayError>> {
        Box::pin(self.device_admin.ban_device(device.clone(), is_banned, deadline))
    }

    fn delete_banned(
        &self,
        device: &DeviceId,
        deadline: Instant,
    ) -> BoxFuture<'_, Result<(), RelayError>> {
        Box::pin(self.device_admin.delete_banned_device(device.clone(), deadline))
    }
}

impl NodeInfo for RelayHandle {
    fn disk_used_percent(&self) -> u8 {
        self.quotas.disk_used_percent()
    }

    fn reserve_upload(
        &self,
        owner: StorageOwner,
        bytes: u64,
    ) -> Result<UploadReservation, RelayError> {
        self.quotas.reserve_upload(owner, bytes).ok_or(RelayError::NetworkQuotaExceeded)
    }

    fn file_bytes(&self, device: &DeviceId) -> u64 {
        self.quotas.file_bytes(device)
    }

    fn status(&self) -> RelayStatus {
        self.node_info.status()
    }

    fn connectivity(&self) -> Connectivity {
        self.node_info.readiness.connectivity()
    }

    fn websocket_urls(&self) -> Vec<String> {
        self.node_info.websocket_urls()
    }

    fn settings(&self) -> Arc<Settings> {
        self.node_info.settings()
    }

    fn dedup_window(&self) -> Duration {
        self.node_info.dedup_window()
    }

    fn quota(&self, device: &DeviceId) -> Quota {
        self.node_info.quota(device)
    }

    fn has_quota_overrides(&self) -> bool {
        self.node_info.has_quota_overrides()
    }
}
