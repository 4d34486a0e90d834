//! Manages the sessions of this node's client connections.
//!
//! The manager indexes sessions by id and by mailbox, passes deliveries from leaders to them, and
//! renews the leases that cover their subscriptions.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{
        Arc, Weak,
        atomic::{AtomicU64, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use heliograph_cluster_api::{
    AckItem, CloseReason, DeliveryWindow, Feature, Principal, Push, PushSink, Session,
};
use heliograph_transport::NodeId;
use parking_lot::{Mutex, RwLock};
use tokio::time::Instant;
use tokio_util::{sync::CancellationToken, task::TaskTracker};

use super::{
    entry::SessionEntry,
    handle::SessionHandle,
    held_leases::{Grant, HeldLeases, Renewal},
    shard_subscriber::ShardSubscriber,
    state::{DeliveryOrder, SessionState},
};
use crate::{
    LeaderTable, metrics,
    model::{MailboxKey, Priority, ShardId},
    relay::{
        devices::{api_keys::KeyCache, contacts::ContactCache},
        large_content,
        leader::{
            granted_leases::LEASE_TTL,
            service::{MAX_ACK_ITEMS, NoticeSink},
        },
        router::{RequestClass, ShardRouter},
        wire::{Deliver, RelayNotice, RelayRequest, RelayResponse},
    },
};

/// Interval between lease renewals: about 3 renewals per lease duration.
const LEASE_RENEW_INTERVAL: Duration = Duration::from_millis(300);
/// Maximum time spent committing a closed connection's remaining acknowledgements.
const ACK_FLUSH_TIMEOUT: Duration = Duration::from_secs(10);
/// Maximum number of close notifications that wait for space in their connection's queue.
const MAX_PENDING_CLOSES: usize = 65_536;

#[derive(Default)]
struct SessionIndex {
    by_id: BTreeMap<u64, Arc<SessionEntry>>,
    /// Session ids by mailbox. The set is flat because most mailboxes have only one connection.
    by_mailbox: BTreeSet<(MailboxKey, u64)>,
}

/// Dependencies of [`SessionManager`].
pub(crate) struct SessionManagerDeps {
    pub(crate) router: Arc<ShardRouter>,
    pub(crate) tasks: TaskTracker,
    pub(crate) shutdown: CancellationToken,
    /// Random id of this process, which changes on every restart.
    pub(crate) boot_id: u64,
}

/// Owns this node's sessions, the leases that cover them, and the API key and contact caches.
pub(crate) struct SessionManager {
    deps: SessionManagerDeps,
    index: RwLock<SessionIndex>,
    subscribers: RwLock<BTreeMap<ShardId, Arc<ShardSubscriber>>>,
    leases: Mutex<HeldLeases>,
    renewing: Mutex<BTreeSet<NodeId>>,
    pending_closes: Mutex<Vec<(Arc<SessionEntry>, CloseReason)>>,
    /// Tasks that commit the remaining acknowledgements of closed connections.
    flush_acks: TaskTracker,
    pub(crate) keys: KeyCache,
    pub(crate) contacts: ContactCache,
    next_id: AtomicU64,
    weak_self: Weak<Self>,
}

impl SessionManager {
    pub(crate) fn new(deps: SessionManagerDeps) -> Arc<Self> {
        Arc::new_cyclic(|weak_self| Self {
            // Derive session ids from the boot id, so that a restarted process does not reuse
            // earlier ids.
            next_id: AtomicU64::new(deps.boot_id << 32),
            deps,
            index: RwLock::default(),
            subscribers: RwLock::default(),
            leases: Mutex::default(),
            renewing: Mutex::default(),
            pending_closes: Mutex::default(),
            flush_acks: TaskTracker::new(),
            keys: KeyCache::default(),
            contacts: ContactCache::default(),
            weak_self: Weak::clone(weak_self),
        })
    }

    pub(crate) fn boot_id(&self) -> u64 {
        self.deps.boot_id
    }

    pub(crate) fn router(&self) -> &Arc<ShardRouter> {
        &self.deps.router
    }

    /// Returns whether all nodes support retained messages.
    pub(crate) fn can_retain(&self) -> bool {
        self.deps
            .router
            .topology()
            .is_ok_and(|topology| topology.has_feature(Feature::RetainedMessages))
    }

    /// Spawns a task that is canceled when the node shuts down.
    pub(crate) fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        let shutdown = self.deps.shutdown.clone();
        self.deps.tasks.spawn(async move {
            tokio::select! {
                biased; // Check for shutdown first, so that a stopping node does no more work.
                () = shutdown.cancelled() => {}
                () = task => {}
            }
        });
    }

    /// Creates a session and subscribes it to the device's mailbox. Returns `None` if the cluster
    /// is not yet formed.
    pub(crate) fn connect(
        &self,
        principal: &Principal,
        received: &[(Priority, u64)],
        window: DeliveryWindow,
        sink: Arc<dyn PushSink>,
        connected_ms: u64,
    ) -> Option<Arc<dyn Session>> {
        let topology = self.deps.router.topology().ok()?;
        let manager = self.weak_self.upgrade()?;
        let mailbox = topology.key_hasher().mailbox(&principal.device);
        let subscriber = self.subscriber(topology.shard_of(mailbox.slot()));
        let is_traced = self.deps.router.context().process.config.tracer.is_some();
        let device = is_traced.then(|| Box::new(principal.device.clone()));
        let entry = Arc::new(SessionEntry {
            id: self.next_id.fetch_add(1, Ordering::Relaxed),
            mailbox,
            key_id: principal.key_id,
            window,
            connected_ms,
            device,
            sink,
            subscriber: Arc::clone(&subscriber),
            state: Mutex::new(SessionState::with_received(received)),
            push_queue: Mutex::default(),
            is_closed: false.into(),
            is_revoked: false.into(),
            auto_approves_contacts: principal.auto_approves_contacts.into(),
        });
        let mut index = self.index.write();
        index.by_mailbox.insert((mailbox, entry.id));
        index.by_id.insert(entry.id, Arc::clone(&entry));
        ::metrics::gauge!(metrics::SESSIONS).set(index.by_id.len() as f64);
        drop(index);
        subscriber.add(Arc::clone(&entry));
        Some(Arc::new(SessionHandle::new(entry, manager)))
    }

    /// Closes all sessions with the given reason.
    pub(crate) fn close_all(&self, reason: CloseReason) {
        let entries: Vec<_> = self.index.read().by_id.values().cloned().collect();
        for entry in entries {
            self.close(&entry, reason);
        }
    }

    /// Waits for the acknowledgements of closed connections to be committed. Returns `false` if
    /// `timeout` elapses first.
    pub(crate) async fn flush_acks(&self, timeout: Duration) -> bool {
        self.flush_acks.close();
        tokio::time::timeout(timeout, self.flush_acks.wait()).await.is_ok()
    }

    /// Ends a session and sends a close notification to its connection.
    pub(crate) fn close(&self, entry: &Arc<SessionEntry>, reason: CloseReason) {
        if reason == CloseReason::KeyRevoked {
            entry.is_revoked.store(true, Ordering::Relaxed);
        }
        if entry.is_closed.swap(true, Ordering::Relaxed) {
            return;
        }
        self.unregister(entry);
        entry.subscriber.remove(entry.id);
        if entry.sink.push(Push::Close(reason)).is_err() {
            // The connection's queue is full. Retry the close notification later.
            let mut pending_closes = self.pending_closes.lock();
            if pending_closes.len() < MAX_PENDING_CLOSES {
                pending_closes.push((Arc::clone(entry), reason));
            }
        }
    }

    /// Pushes an ephemeral frame to a device's local connections. Returns `true` if the device has
    /// any.
    pub(crate) fn push_ephemeral(&self, mailbox: &MailboxKey, payload: &Bytes) -> bool {
        let entries = self.sessions_for_mailbox(mailbox);
        for entry in &entries {
            if entry.sink.push(Push::Ephemeral(payload.clone())).is_err() {
                ::metrics::counter!(metrics::EPHEMERAL_DROPPED_TOTAL).increment(1);
            }
        }
        !entries.is_empty()
    }

    /// Records a leader's grant and resubscribes the sessions that it invalidates. Returns `false`
    /// if the grant is stale.
    pub(crate) fn on_granted(&self, shard: ShardId, grant: Grant, sent_at: Instant) -> bool {
        let invalidated = self.leases.lock().on_granted(shard, grant, sent_at);
        let Some(invalidated) = invalidated else { return false };
        for shard in invalidated {
            let subscriber = self.subscribers.read().get(&shard).cloned();
            if let Some(subscriber) = subscriber
                && subscriber.grant() != Some(grant)
            {
                subscriber.detach_all();
            }
        }
        true
    }

    /// Returns `true` if the grant's lease and term are still valid for the shard.
    pub(crate) fn is_grant_valid(&self, shard: ShardId, grant: Grant) -> bool {
        self.leases.lock().is_valid(shard, grant, Instant::now())
    }

    /// Invalidates the grants from a lost peer and resubscribes the affected sessions.
    pub(crate) fn on_peer_lost(&self, node: NodeId) {
        let invalidated = self.leases.lock().on_node_lost(node);
        self.detach(invalidated);
    }

    /// Renews leases and retries pending close notifications until the future is dropped.
    pub(crate) async fn run_lease_renewal(sessions: Weak<Self>) {
        let mut ticks = tokio::time::interval(LEASE_RENEW_INTERVAL);
        ticks.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut can_retain = false;
        loop {
            ticks.tick().await;
            let Some(manager) = sessions.upgrade() else { return };
            manager.retry_closes();
            if !can_retain && manager.can_retain() {
                can_retain = true;
                let subscribers: Vec<_> = manager.subscribers.read().values().cloned().collect();
                subscribers.iter().for_each(|subscriber| subscriber.retry_retaining());
            }
            let due = manager.leases.lock().renewals();
            for Renewal { node, lease, shards } in due {
                if manager.renewing.lock().insert(node) {
                    let task_manager = Arc::clone(&manager);
                    manager.spawn(async move {
                        task_manager.renew_lease(node, lease, shards).await;
                        task_manager.renewing.lock().remove(&node);
                    });
                }
            }
        }
    }

    /// Resubscribes a shard's sessions whenever its leader changes, until the future is dropped.
    pub(crate) async fn watch_leaders(sessions: Weak<Self>, leaders: Arc<LeaderTable>) {
        let mut changes = leaders.changes();
        while changes.changed().await.is_ok() {
            let Some(manager) = sessions.upgrade() else { return };
            let shards: Vec<_> = manager.subscribers.read().keys().copied().collect();
            let mut invalidated = Vec::new();
            for shard in shards {
                if let Some((node, term)) = leaders.leader(shard)
                    && manager.leases.lock().on_leader_changed(shard, node, term)
                {
                    invalidated.push(shard);
                }
            }
            manager.detach(invalidated);
        }
    }

    async fn renew_lease(&self, node: NodeId, lease: u64, shards: Vec<(ShardId, u64)>) {
        let Some((shard, _)) = shards.first().copied() else { return };
        let subscribers: Vec<_> = self
            .subscribers
            .read()
            .values()
            .filter(|subscriber| subscriber.grant().is_some_and(|grant| grant.node == node))
            .cloned()
            .collect();
        let received: Vec<_> =
            subscribers.iter().map(|subscriber| subscriber.take_received()).collect();
        let sent_at = Instant::now();
        let request = RelayRequest::Renew { lease, shards, received: received.concat() };
        let response = self.deps.router.call_node(node, shard, request, sent_at + LEASE_TTL).await;
        match response {
            Ok(RelayResponse::Renewed { lost_shards, lagging }) => {
                self.leases.lock().on_renewed(node, lease, &lost_shards, sent_at);
                self.detach(lost_shards);
                if !lagging.is_empty() {
                    ::metrics::counter!(metrics::DELIVERY_GAPS_TOTAL)
                        .increment(lagging.len() as u64);
                    subscribers.iter().for_each(|subscriber| subscriber.detach_lagging(&lagging));
                }
            }
            Ok(RelayResponse::UnknownLease) => {
                let invalidated = self.leases.lock().on_unknown_lease(node, lease);
                self.detach(invalidated);
            }
            _ => {
                for (subscriber, received) in subscribers.iter().zip(received) {
                    subscriber.restore_received(&received);
                }
            }
        }
    }

    fn detach(&self, shards: Vec<ShardId>) {
        for shard in shards {
            let subscriber = self.subscribers.read().get(&shard).cloned();
            if let Some(subscriber) = subscriber {
                subscriber.detach_all();
            }
        }
    }

    fn retry_closes(&self) {
        let pending_closes = std::mem::take(&mut *self.pending_closes.lock());
        let mut remaining = Vec::new();
        for (entry, reason) in pending_closes {
            // If this is the only reference to the session, its connection has already closed.
            let is_disconnected = Arc::strong_count(&entry) == 1;
            if !is_disconnected && entry.sink.push(Push::Close(reason)).is_err() {
                remaining.push((entry, reason));
            }
        }
        self.pending_closes.lock().append(&mut remaining);
    }

    fn subscriber(&self, shard: ShardId) -> Arc<ShardSubscriber> {
        if let Some(subscriber) = self.subscribers.read().get(&shard) {
            return Arc::clone(subscriber);
        }
        let mut subscribers = self.subscribers.write();
        let subscriber = subscribers.entry(shard).or_insert_with(|| {
            let subscriber = Arc::new(ShardSubscriber::new(shard));
            self.spawn(Arc::clone(&subscriber).run(Weak::clone(&self.weak_self)));
            subscriber
        });
        Arc::clone(subscriber)
    }

    fn sessions_for_mailbox(&self, mailbox: &MailboxKey) -> Vec<Arc<SessionEntry>> {
        let index = self.index.read();
        let ids = index.by_mailbox.range((*mailbox, 0)..=(*mailbox, u64::MAX));
        ids.filter_map(|(_, session_id)| index.by_id.get(session_id).cloned()).collect()
    }

    fn unregister(&self, entry: &SessionEntry) {
        let mut index = self.index.write();
        if index.by_id.remove(&entry.id).is_none() {
            return;
        }
        index.by_mailbox.remove(&(entry.mailbox, entry.id));
        ::metrics::gauge!(metrics::SESSIONS).set(index.by_id.len() as f64);
    }

    fn get(&self, session_id: u64) -> Option<Arc<SessionEntry>> {
        self.index.read().by_id.get(&session_id).cloned()
    }

    fn deliver(&self, entry: &Arc<SessionEntry>, delivery: Deliver) {
        let Some(manager) = self.weak_self.upgrade() else { return };
        // Push while holding the session lock, so that pushes keep the order of deliveries.
        let result = entry.with_state(|state| {
            let (order, push) = state.on_delivery(delivery);
            if let Some(Push::Messages(messages)) = &push {
                metrics::PUSHED_COUNTER.increment(messages.len() as u64);
                if let Some(device) = &entry.device {
                    let context = manager.deps.router.context();
                    context.tracer.trace_delivery(device, messages.iter().map(Arc::as_ref));
                }
            }
            let pushed =
                push.map_or(Ok(()), |push| large_content::push_in_order(&manager, entry, push));
            Some((order, pushed.or_else(|push| entry.on_push_rejected(state, &push))))
        });
        let Some((order, pushed)) = result else { return };
        match order {
            DeliveryOrder::InOrder => entry.subscriber.mark_received(entry.id),
            DeliveryOrder::Stale => {}
            DeliveryOrder::Gap => {
                ::metrics::counter!(metrics::DELIVERY_GAPS_TOTAL).increment(1);
                entry.subscriber.detach(entry.id);
            }
        }
        if pushed.is_err() {
            // The connection rejected a push within the window that it requested, so it is too slow
            // or already closed.
            ::metrics::counter!(metrics::SLOW_READERS_TOTAL).increment(1);
            self.close(entry, CloseReason::SlowReader);
        }
    }

    /// Cleans up after a connection closes.
    ///
    /// Commits the remaining acknowledgements before ending the subscription. Otherwise an older
    /// connection of the device could receive the acknowledged messages again.
    pub(crate) fn on_disconnected(&self, entry: &Arc<SessionEntry>) {
        self.unregister(entry);
        let positions = entry.with_state(|state| state.unconfirmed());
        let retained = if self.can_retain() {
            entry.with_state(|state| state.retaining())
        } else {
            Vec::new()
        };
        if positions.is_empty() && retained.is_empty() {
            entry.subscriber.remove(entry.id);
            return;
        }
        let (router, entry) = (Arc::clone(&self.deps.router), Arc::clone(entry));
        let token = self.flush_acks.token();
        self.spawn(async move {
            let _token = token;
            let (mailbox, deadline) = (entry.mailbox, Instant::now() + ACK_FLUSH_TIMEOUT);
            for positions in positions.chunks(MAX_ACK_ITEMS) {
                let items = positions.iter().map(|(priority, seq)| AckItem::Seq(*priority, *seq));
                let request = RelayRequest::Acknowledge { mailbox, items: items.collect() };
                // If the request fails, the messages are redelivered, as after any lost
                // acknowledgement.
                let _ = router.call(&mailbox, RequestClass::Normal, &request, deadline).await;
            }
            for items in retained.chunks(MAX_ACK_ITEMS) {
                let request = RelayRequest::Retain { mailbox, items: items.to_vec() };
                let _ = router.call(&mailbox, RequestClass::Normal, &request, deadline).await;
            }
            entry.subscriber.remove(entry.id);
        });
    }
}

impl NoticeSink for SessionManager {
    fn on_notice(&self, from: NodeId, notice: RelayNotice) {
        match notice {
            RelayNotice::Deliver(deliver) => match self.get(deliver.session_id) {
                Some(entry) => self.deliver(&entry, deliver),
                None => {
                    self.deps.router.report_orphaned(from, deliver.fence.shard, deliver.session_id);
                }
            },
            RelayNotice::Unsubscribed { subscriptions } => {
                for (session_id, generation) in subscriptions {
                    if let Some(entry) = self.get(session_id)
                        && entry.generation() == generation
                    {
                        entry.subscriber.detach(session_id);
                    }
                }
            }
            RelayNotice::Evicted { session_id, generation } => {
                if let Some(entry) = self.get(session_id)
                    && entry.generation() == generation
                {
                    self.close(&entry, CloseReason::TryAgainLater);
                }
            }
            // The remaining notice types are not addressed to sessions.
            _ => {}
        }
    }

    fn on_keys_changed(&self, mailbox: &MailboxKey) {
        self.keys.invalidate(mailbox, None);
        self.contacts.invalidate(mailbox);
    }

    fn on_keys_revoked(&self, mailbox: &MailboxKey, key_id: Option<u64>) {
        self.keys.invalidate(mailbox, key_id);
        for entry in self.sessions_for_mailbox(mailbox) {
            if key_id.is_none_or(|key_id| key_id == entry.key_id) {
                self.close(&entry, CloseReason::KeyRevoked);
            }
        }
    }
}
