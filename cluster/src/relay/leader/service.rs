//! Handles requests from all nodes, including this one, for the shards that this node leads.
//!
//! The service acts only under a valid leader lease ([`crate::ShardHandle::fence`]). When
//! leadership ends, it discards all grants for the shard. Nodes detect this from a new term, a
//! lease renewal or a notice, and resubscribe at the next leader.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, OnceLock, Weak},
    time::Duration,
};

use bytes::Bytes;
use heliograph_cluster_api::Env;
use heliograph_transport::NodeId;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{
    granted_leases::{GrantedLeases, LeasedSubscription},
    grants::KeyEvent,
    push_triggers::PushTriggers,
    recipients::RecipientCache,
    sender_quotas::SenderQuotas,
};
use crate::{
    Fence, LeaderTable, LocalShards, ProposeError, Role, ShardHandle, Topology,
    entities::EntityLeaderState,
    machine::{Command, Outcome, SubscriptionId, queries},
    mailbox::{
        actor::MailboxHost,
        handle::{MailboxEvent, MailboxHandle, TrySendError},
        registry::MailboxRegistry,
    },
    model::{MailboxKey, ShardId, Slot},
    relay::wire::{self, KeyRecord, LeaderError, RelayNotice, RelayRequest, RelayResponse},
    rpc::peer_client::PeerClient,
    watch,
};

/// Maximum time that a leader holds a long poll. The requesting node then polls again, possibly at
/// a new leader.
pub(crate) const MAX_RECEIVE_WAIT: Duration = Duration::from_secs(10);
/// Maximum number of messages in one acknowledgement request.
pub(crate) const MAX_ACK_ITEMS: usize = 1000;
/// Interval between checks for expired leases: 25% of the lease duration.
const LEASE_SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Maximum number of subscriptions in one `Unsubscribed` notice (64 KiB).
const MAX_SUBSCRIPTIONS_PER_NOTICE: usize = 4096;

/// Receives the notices and key events that are addressed to this node's sessions.
pub(crate) trait NoticeSink: Send + Sync + 'static {
    /// Handles a notice from node `from`.
    fn on_notice(&self, from: NodeId, on_notice: RelayNotice);
    /// Stops accepting revoked API keys. See [`RelayRequest::DropKeys`].
    fn on_keys_revoked(&self, mailbox: &MailboxKey, key_id: Option<u64>);
    /// Discards a device's cached API keys so that they are fetched again. See
    /// [`RelayRequest::RefreshKeys`].
    fn on_keys_changed(&self, mailbox: &MailboxKey);
}

/// The term and start time of this node's leadership of a shard.
#[derive(Clone, Copy)]
pub(crate) struct LeaderTerm {
    term: u64,
    pub(crate) since: Instant,
}

/// Dependencies of [`ShardService`].
pub(crate) struct ShardServiceDeps {
    pub(crate) local: NodeId,
    pub(crate) shards: Arc<LocalShards>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) topology: watch::Receiver<Option<Arc<Topology>>>,
    pub(crate) peers: PeerClient,
    pub(crate) env: Env,
}

/// Queue of revoked API keys whose lease holders have not yet been notified.
#[derive(Default)]
pub(crate) struct RevokedKeyQueue {
    pending: Mutex<BTreeSet<(MailboxKey, u64)>>,
    notify: Notify,
}

impl RevokedKeyQueue {
    pub(crate) fn push(&self, mailbox: MailboxKey, key_ids: &[u64]) {
        self.pending.lock().extend(key_ids.iter().map(|key_id| (mailbox, *key_id)));
        self.notify.notify_one();
    }

    pub(crate) async fn next_batch(&self) -> BTreeSet<(MailboxKey, u64)> {
        self.notify.notified().await;
        std::mem::take(&mut *self.pending.lock())
    }
}

/// Serves relay requests for the shards that this node leads.
pub(crate) struct ShardService {
    pub(crate) deps: ShardServiceDeps,
    pub(crate) mailboxes: MailboxRegistry,
    pub(crate) leases: Mutex<GrantedLeases>,
    pub(crate) leader_terms: Mutex<BTreeMap<ShardId, LeaderTerm>>,
    pub(crate) local_sink: OnceLock<Weak<dyn NoticeSink>>,
    pub(crate) entities: EntityLeaderState,
    pub(crate) recipients: RecipientCache,
    /// Revoked API keys whose lease holders are notified in the background.
    pub(crate) revoked_keys: RevokedKeyQueue,
    pub(crate) push_triggers: PushTriggers,
    pub(crate) sender_quotas: SenderQuotas,
    weak_self: Weak<Self>,
}

impl ShardService {
    pub(crate) fn new(deps: ShardServiceDeps) -> Arc<Self> {
        let service = Arc::new_cyclic(|weak_self| Self {
            deps,
            mailboxes: MailboxRegistry::default(),
            leases: Mutex::default(),
            leader_terms: Mutex::default(),
            local_sink: OnceLock::new(),
            entities: EntityLeaderState::default(),
            recipients: RecipientCache::default(),
            revoked_keys: RevokedKeyQueue::default(),
            push_triggers: PushTriggers::default(),
            sender_quotas: SenderQuotas::default(),
            weak_self: Weak::clone(weak_self),
        });
        let watcher: Weak<Self> = Arc::downgrade(&service);
        service.mailboxes.start(watcher);
        service
    }

    /// Sets the receiver of notices for this node. Must be called once, before any request is
    /// served.
    pub(crate) fn set_local_sink(&self, sink: Weak<dyn NoticeSink>) {
        let _ = self.local_sink.set(sink);
    }

    /// Removes expired leases and entity watchers periodically until the future is dropped.
    pub(crate) async fn run_lease_sweeper(self: Arc<Self>) {
        loop {
            tokio::time::sleep(LEASE_SWEEP_INTERVAL).await;
            let expired = self.leases.lock().remove_expired(Instant::now());
            for leased in expired {
                self.unsubscribe(&leased);
            }
            self.entities.watch_registry.remove_expired(Instant::now());
        }
    }

    /// Stops all mailbox actors.
    pub(crate) fn stop(&self) {
        self.mailboxes.stop();
    }

    /// Handles a request from node `from`, which may be this node.
    #[expect(clippy::too_many_lines, reason = "one match arm for each request type")]
    pub(crate) async fn handle(
        self: &Arc<Self>,
        from: NodeId,
        request: RelayRequest,
        deadline: Instant,
    ) -> RelayResponse {
        // Box the less common handlers so that they do not enlarge the future of `Enqueue`, the
        // most common request.
        let result = match request {
            RelayRequest::Enqueue(enqueue) => match self.check_admission(&enqueue) {
                Some(rejection) => Ok(RelayResponse::Done(rejection)),
                None => {
                    self.propose(enqueue.mailbox.slot(), self.enqueue_command(enqueue), deadline)
                        .await
                }
            },
            RelayRequest::Register(register) => {
                self.propose(register.mailbox.slot(), Command::Register(register), deadline).await
            }
            RelayRequest::Acknowledge { mailbox, items } => {
                Box::pin(self.acknowledge(mailbox, items, deadline)).await
            }
            RelayRequest::Retain { mailbox, items } => {
                Box::pin(self.propose(
                    mailbox.slot(),
                    self.retain_command(mailbox, items),
                    deadline,
                ))
                .await
            }
            RelayRequest::Receive { mailbox, limit, wait_ms, after } => {
                Box::pin(self.receive(mailbox, limit, wait_ms, after, deadline)).await
            }
            RelayRequest::Authenticate { boot_id, slot, key_id } => {
                Box::pin(self.authenticate(from, boot_id, (slot, key_id), deadline)).await
            }
            RelayRequest::Revoke { mailbox, key_id } => {
                let command = Command::RevokeKey { mailbox, key_id };
                Box::pin(self.revoke(mailbox, key_id, command, deadline)).await
            }
            RelayRequest::Ban(ban) => Box::pin(self.ban(ban, deadline)).await,
            RelayRequest::Rotate(rotate) => {
                self.propose(rotate.mailbox.slot(), Command::RotateKey(rotate), deadline).await
            }
            RelayRequest::PurgeSender { shard, sender, from } => {
                Box::pin(self.purge_sender(shard, (&sender, from), deadline)).await
            }
            RelayRequest::Devices { from, is_single } => self.devices(from, is_single),
            RelayRequest::Locate { mailbox } => self.locate(mailbox),
            RelayRequest::Subscribe { boot_id, shard, entries } => {
                self.subscribe(from, boot_id, shard, entries)
            }
            RelayRequest::Update { shard, entries, closed } => {
                Box::pin(self.update(from, shard, entries, closed, deadline)).await
            }
            RelayRequest::Renew { lease, shards, received } => {
                Ok(self.renew(from, lease, &shards, &received))
            }
            RelayRequest::DropKeys { mailbox, key_id } => {
                Ok(self.notify_local_sessions(&mailbox, KeyEvent::Revoked(key_id)))
            }
            RelayRequest::ReadEntity { entity, ranges, lock_for } => {
                Box::pin(self.read_entity(&entity, &ranges, lock_for, deadline)).await
            }
            RelayRequest::Entities { shard, command } => {
                Box::pin(self.change_entities(shard, command, deadline)).await
            }
            RelayRequest::Watch { shard, request } => {
                Box::pin(self.watch_entities(from, shard, &request)).await
            }
            RelayRequest::Release(release) => {
                self.propose(release.mailbox.slot(), Command::ReleaseDevice(release), deadline)
                    .await
            }
            RelayRequest::Contacts(contacts) => {
                Box::pin(self.change_contacts(contacts, deadline)).await
            }
            RelayRequest::RefreshKeys { mailbox } => {
                Ok(self.notify_local_sessions(&mailbox, KeyEvent::Changed))
            }
            RelayRequest::LocateFor { mailbox, sender } => self.locate_for(&mailbox, sender),
            RelayRequest::MessageStatus(request) => {
                Box::pin(self.message_status(*request, deadline)).await
            }
            RelayRequest::Recovery(command) => {
                Box::pin(self.handle_recovery(command, deadline)).await
            }
            RelayRequest::Link(command) => {
                Box::pin(self.propose_link_command(command, deadline)).await
            }
            RelayRequest::Links { mailbox } => self.read_links(&mailbox),
            RelayRequest::Contact { mailbox, contact } => self.contact(&mailbox, contact),
            RelayRequest::SenderUsage { shard, senders } => self.sender_usage(shard, &senders),
            RelayRequest::CheckQuota(check) => self.check_quota(&check),
        };
        result.unwrap_or_else(RelayResponse::Failed)
    }

    /// Removes the subscription of a session that no longer exists on node `from`.
    pub(crate) fn on_orphaned(&self, from: NodeId, session_id: u64) {
        let leased = self
            .leases
            .lock()
            .remove_subscription(SubscriptionId { node: from.0, number: session_id });
        if let Some(leased) = leased {
            self.unsubscribe(&leased);
        }
    }

    /// Returns the slot's shard and its fence, or an error if this node holds no valid leader lease
    /// for the shard.
    pub(crate) fn require_slot_leader(
        &self,
        slot: Slot,
    ) -> Result<(ShardHandle, Fence), LeaderError> {
        self.require_leader(self.shard_of(slot)?)
    }

    pub(crate) fn require_leader(
        &self,
        shard: ShardId,
    ) -> Result<(ShardHandle, Fence), LeaderError> {
        let Some(handle) = self.deps.shards.get(shard) else {
            return Err(LeaderError::NotLeader { leader: self.deps.leaders.leader(shard) });
        };
        if let Some(fence) = handle.fence() {
            return Ok((handle, fence));
        }
        Err(not_leader(&handle))
    }

    pub(crate) fn shard_of(&self, slot: Slot) -> Result<ShardId, LeaderError> {
        let topology = self.deps.topology.borrow();
        topology.as_ref().map(|topology| topology.shard_of(slot)).ok_or(LeaderError::NotReady)
    }

    /// Returns the time at which this node began leading under `fence`. The first call in a term
    /// revokes the shard's grants from earlier terms.
    pub(crate) fn enter_term(&self, fence: Fence) -> Instant {
        let mut leader_terms = self.leader_terms.lock();
        if let Some(current) = leader_terms.get(&fence.shard)
            && current.term == fence.term
        {
            return current.since;
        }
        let since = Instant::now();
        leader_terms.insert(fence.shard, LeaderTerm { term: fence.term, since });
        let revoked = self.revoke_grants(fence.shard);
        drop(leader_terms);
        self.notify_unsubscribed(revoked);
        since
    }

    pub(crate) fn revoke_grants(&self, shard: ShardId) -> Vec<LeasedSubscription> {
        let topology = self.deps.topology.borrow().clone();
        let Some(topology) = topology else { return Vec::new() };
        self.leases.lock().remove_shard(shard, |slot| topology.shard_of(slot) == shard)
    }

    pub(crate) fn local_sink(&self) -> Option<Arc<dyn NoticeSink>> {
        self.local_sink.get().and_then(Weak::upgrade)
    }

    pub(crate) async fn propose(
        &self,
        slot: Slot,
        command: Command,
        deadline: Instant,
    ) -> Result<RelayResponse, LeaderError> {
        let shard = self.shard_of(slot)?;
        let Some(handle) = self.deps.shards.get(shard) else {
            return Err(LeaderError::NotLeader { leader: self.deps.leaders.leader(shard) });
        };
        let outcome = self.propose_to(&handle, command, deadline).await?;
        Ok(RelayResponse::Done(outcome))
    }

    pub(crate) async fn propose_to(
        &self,
        handle: &ShardHandle,
        command: Command,
        deadline: Instant,
    ) -> Result<Outcome, LeaderError> {
        handle.propose(command, deadline).await.map_err(|error| match error {
            ProposeError::NotLeader { .. } => not_leader(handle),
            ProposeError::Overloaded => LeaderError::Overloaded,
            ProposeError::Storage => LeaderError::Storage,
            ProposeError::Unknown => LeaderError::Unknown,
        })
    }

    fn locate(&self, mailbox: MailboxKey) -> Result<RelayResponse, LeaderError> {
        self.require_slot_leader(mailbox.slot())?;
        let nodes = self.leases.lock().subscribed_nodes(&mailbox);
        Ok(RelayResponse::Nodes(nodes.into_iter().collect()))
    }

    fn renew(
        &self,
        from: NodeId,
        lease: u64,
        shards: &[(ShardId, u64)],
        received: &[(u64, u64)],
    ) -> RelayResponse {
        let lagging = self.leases.lock().renew(from, lease, received, Instant::now());
        let Some(lagging) = lagging else { return RelayResponse::UnknownLease };
        let is_lost = |shard: ShardId, term: u64| match self.deps.shards.get(shard) {
            Some(handle) => {
                let leadership = *handle.leadership().borrow();
                leadership.term != term || leadership.role != Role::Leader
            }
            None => true,
        };
        let lost = shards.iter().filter(|(shard, term)| is_lost(*shard, *term));
        RelayResponse::Renewed { lost_shards: lost.map(|(shard, _)| *shard).collect(), lagging }
    }

    /// Sends an event to the actor of a mailbox that this node leads.
    pub(crate) fn send_to_mailbox(
        &self,
        mailbox: MailboxKey,
        event: MailboxEvent,
    ) -> Result<(), LeaderError> {
        let (shard, fence) = self.require_slot_leader(mailbox.slot())?;
        let host: Arc<dyn MailboxHost> = self.weak_self.upgrade().ok_or(LeaderError::NotReady)?;
        self.mailboxes.send(mailbox, &shard, fence, &host, event).map_err(|rejection| {
            match rejection {
                TrySendError::Full => LeaderError::Overloaded,
                TrySendError::Closed => LeaderError::NotReady,
            }
        })
    }

    /// Notifies the mailbox's actor that a subscription has ended.
    pub(crate) fn unsubscribe(&self, leased: &LeasedSubscription) {
        if let Some(handle) = self.mailboxes.get(&leased.mailbox)
            && let Err((TrySendError::Full, _)) =
                handle.try_send(MailboxEvent::Unsubscribe(leased.id))
        {
            self.stop_mailbox(&handle);
        }
        self.trigger_push_if_pending(&leased.mailbox);
    }

    /// Stops a mailbox actor that failed or is overloaded, and makes its connections resubscribe.
    pub(crate) fn stop_mailbox(&self, handle: &Arc<MailboxHandle>) {
        self.mailboxes.remove(handle);
        handle.close();
        let leased = self.leases.lock().on_mailbox_stopped(&handle.mailbox);
        self.notify_unsubscribed(leased);
    }

    pub(crate) fn notify_unsubscribed(&self, leased: Vec<LeasedSubscription>) {
        let mut nodes: BTreeMap<(u16, ShardId), Vec<(u64, u32)>> = BTreeMap::new();
        for leased in leased {
            let subscriptions = nodes.entry((leased.id.node, leased.shard)).or_default();
            subscriptions.push((leased.id.number, leased.generation));
        }
        for ((node, shard), subscriptions) in nodes {
            for subscriptions in subscriptions.chunks(MAX_SUBSCRIPTIONS_PER_NOTICE) {
                let notice = RelayNotice::Unsubscribed { subscriptions: subscriptions.to_vec() };
                self.notify(NodeId(node), shard, notice, 0);
            }
        }
    }

    /// Sends a notice to a node. The receiver detects a lost notice from a gap in delivery numbers
    /// or at its next lease renewal.
    pub(crate) fn notify(
        &self,
        to: NodeId,
        shard: ShardId,
        notice: RelayNotice,
        content_bytes: usize,
    ) {
        if to == self.deps.local {
            if let Some(sink) = self.local_sink() {
                sink.on_notice(to, notice);
            }
            return;
        }
        let payload: Bytes = wire::encode_outgoing(&notice, content_bytes);
        if let Err(error) = self.deps.peers.notify(to, shard, payload) {
            tracing::debug!(peer = %to, %error, "failed to send relay notice");
        }
    }
}

fn not_leader(handle: &ShardHandle) -> LeaderError {
    let leadership = *handle.leadership().borrow();
    if leadership.role == Role::Follower {
        let leader = leadership.leader.map(|leader| (leader, leadership.term));
        return LeaderError::NotLeader { leader };
    }
    LeaderError::NotReady
}

pub(crate) fn storage_error(error: heliograph_storage::Error) -> LeaderError {
    tracing::error!(%error, "failed to read shard rows");
    LeaderError::Storage
}

impl KeyRecord {
    /// Reads an API key's record from the shard.
    pub(crate) fn read(
        shard: &ShardHandle,
        slot: Slot,
        key_id: u64,
    ) -> Result<Option<Self>, LeaderError> {
        let row = shard.read(|rows| queries::api_key(rows, slot, key_id)).map_err(storage_error)?;
        Ok(row.map(|row| Self {
            device: row.device,
            mailbox: row.mailbox,
            hash: row.hash,
            sender: None,
        }))
    }

    /// Returns `true` if using this API key revokes other keys. This applies to the first key that
    /// a device uses and to a key that replaces another.
    pub(crate) fn use_revokes_other_keys(
        shard: &ShardHandle,
        mailbox: &MailboxKey,
        key_id: u64,
    ) -> Result<bool, LeaderError> {
        let result: Result<_, heliograph_storage::Error> = shard.read(|rows| {
            let key = queries::api_key(rows, mailbox.slot(), key_id)?;
            Ok((queries::device(rows, mailbox)?, key.and_then(|key| key.replaces)))
        });
        let (device, replaces) = result.map_err(storage_error)?;
        Ok(replaces.is_some() || device.is_some_and(|device| device.ownership.is_unused()))
    }
}

#[cfg(test)]
mod tests;
