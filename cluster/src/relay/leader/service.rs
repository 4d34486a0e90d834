//! The leader's side: answers what nodes (this one too) ask about the mailboxes led here.
//!
//! It acts only under a licence of the shard ([`crate::ShardHandle::fence`]) and forgets whatever
//! it granted when a leadership ends: the nodes notice by term, renewal or notice, and present
//! themselves to the next leader.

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

/// The longest a leader lets a read wait: the asking node asks again, perhaps another leader.
pub(crate) const MAX_RECEIVE_WAIT: Duration = Duration::from_secs(10);
/// Names in one acknowledgement.
pub(crate) const MAX_ACK_ITEMS: usize = 1000;
/// Subscriptions to end are looked for this often: a quarter of a lease.
const LEASE_SWEEP_INTERVAL: Duration = Duration::from_millis(250);
/// Subscriptions named in one notice that they are gone: 64 KiB.
const MAX_SUBSCRIPTIONS_PER_NOTICE: usize = 4096;

/// Takes the notices that are for this node itself.
pub(crate) trait NoticeSink: Send + Sync + 'static {
    /// Takes a notice of `from`.
    fn on_notice(&self, from: NodeId, on_notice: RelayNotice);
    /// Honours a key no more: see [`RelayRequest::DropKeys`].
    fn on_keys_revoked(&self, mailbox: &MailboxKey, key_id: Option<u64>);
    /// Asks for a device's keys anew: see [`RelayRequest::RefreshKeys`].
    fn on_keys_changed(&self, mailbox: &MailboxKey);
}

/// A shard that this node leads.
#[derive(Clone, Copy)]
pub(crate) struct LeaderTerm {
    term: u64,
    pub(crate) since: Instant,
}

/// What the service works with.
pub(crate) struct ShardServiceDeps {
    pub(crate) local: NodeId,
    pub(crate) shards: Arc<LocalShards>,
    pub(crate) leaders: Arc<LeaderTable>,
    pub(crate) topology: watch::Receiver<Option<Arc<Topology>>>,
    pub(crate) peers: PeerClient,
    pub(crate) env: Env,
}

/// See [`ShardService::revoked_keys`].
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

/// See the module.
pub(crate) struct ShardService {
    pub(crate) deps: ShardServiceDeps,
    pub(crate) mailboxes: MailboxRegistry,
    pub(crate) leases: Mutex<GrantedLeases>,
    pub(crate) leader_terms: Mutex<BTreeMap<ShardId, LeaderTerm>>,
    pub(crate) local_sink: OnceLock<Weak<dyn NoticeSink>>,
    pub(crate) entities: EntityLeaderState,
    pub(crate) recipients: RecipientCache,
    /// API keys that ended, for whom nobody waits: nodes that hold them are yet to be told.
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

    /// Where notices for this node go. Set once, before anything is served.
    pub(crate) fn set_local_sink(&self, sink: Weak<dyn NoticeSink>) {
        let _ = self.local_sink.set(sink);
    }

    /// Ends lapsed leases until dropped.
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

    /// Ends all actors.
    pub(crate) fn stop(&self) {
        self.mailboxes.stop();
    }

    /// Answers `request` of `from`, which may be this node.
    #[expect(clippy::too_many_lines, reason = "one match arm for each request type")]
    pub(crate) async fn handle(
        self: &Arc<Self>,
        from: NodeId,
        request: RelayRequest,
        deadline: Instant,
    ) -> RelayResponse {
        // Boxed: what most requests are, a message to be stored, shall not carry their size.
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

    /// Takes a notice that is for a leader.
    pub(crate) fn on_orphaned(&self, from: NodeId, session_id: u64) {
        let leased = self
            .leases
            .lock()
            .remove_subscription(SubscriptionId { node: from.0, number: session_id });
        if let Some(leased) = leased {
            self.unsubscribe(&leased);
        }
    }

    /// The shard of `slot`, with the licence to act for it.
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

    /// Since when this node acts under `fence`. The first to ask voids what was granted under an
    /// earlier one.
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

    /// Puts an event into the actor of a mailbox that this node leads.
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

    /// Tells the mailbox's actor that a connection is gone.
    pub(crate) fn unsubscribe(&self, leased: &LeasedSubscription) {
        if let Some(handle) = self.mailboxes.get(&leased.mailbox)
            && let Err((TrySendError::Full, _)) =
                handle.try_send(MailboxEvent::Unsubscribe(leased.id))
        {
            self.stop_mailbox(&handle);
        }
        self.trigger_push_if_pending(&leased.mailbox);
    }

    /// Ends an actor that failed or cannot keep up; its connections subscribe again.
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

    /// Tells a node. A notice that is lost shows by a gap, or at the next renewal.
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
            tracing::debug!(peer = %to, %error, "a notice was not sent");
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
    tracing::error!(%error, "rows of a shard cannot be read");
    LeaderError::Storage
}

impl KeyRecord {
    /// What the rows tell of a key.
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

    /// Whether it ends other keys that this one is used: the first of a device, or one that takes another's place.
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
