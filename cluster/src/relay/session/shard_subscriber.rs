//! Keeps this node's sessions on one shard subscribed at the shard's leader.
//!
//! One task per shard subscribes the sessions and reports written and acknowledged messages in
//! batches. The task resubscribes the sessions when the leader's grant becomes invalid.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::{Arc, Weak, atomic::Ordering},
    time::Duration,
};

use heliograph_cluster_api::CloseReason;
use parking_lot::Mutex;
use tokio::{
    sync::{Notify, Semaphore},
    time::Instant,
};

use super::{
    entry::SessionEntry, held_leases::Grant, manager::SessionManager, state::SessionState,
};
use crate::{
    metrics,
    model::ShardId,
    relay::{
        router::{RequestClass, RoutedResponse},
        wire::{
            RelayRequest, RelayResponse, SubscribeEntry, SubscribeResult, UpdateEntry, UpdateResult,
        },
    },
};

/// Time to wait for more writes and acknowledgements before sending an update, so that they are
/// batched.
const UPDATE_LINGER: Duration = Duration::from_millis(5);
/// Maximum number of sessions in one subscribe request.
const MAX_SUBSCRIBE_BATCH: usize = 256;
/// Maximum number of tracked messages in one subscribe request. At about 12 bytes each, they take
/// 400 KiB.
const MAX_MESSAGES_PER_SUBSCRIBE: usize = 32_768;
/// Maximum number of sessions in one update request.
const MAX_UPDATE_BATCH: usize = 1024;
/// Maximum number of concurrent update requests per shard. Each acknowledgement waits for a Raft
/// commit, so several updates must overlap.
const MAX_UPDATES_IN_FLIGHT: usize = 8;
/// Maximum number of closed sessions waiting to be reported to the leader. Sized for all of a
/// node's sessions.
const MAX_CLOSED_SESSIONS: usize = 65_536;
/// Time for which a subscribe request is retried before it is rebuilt from the current session
/// state.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout for an update request. After a timeout, the update's sessions resubscribe.
const UPDATE_TIMEOUT: Duration = Duration::from_secs(3);
/// Delay before a failed subscribe request is retried.
const RESUBSCRIBE_BACKOFF: Duration = Duration::from_millis(50);
/// Delay before an unconfirmed acknowledgement is resent.
const ACK_RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// Maximum number of concurrent blob fetches for one shard's sessions.
const MAX_CONCURRENT_FETCHES: usize = 4;

#[derive(Default)]
struct State {
    sessions: BTreeMap<u64, Arc<SessionEntry>>,
    /// Sessions that must be subscribed or resubscribed.
    detached: BTreeSet<u64>,
    /// Sessions with writes or acknowledgements to report to the leader.
    dirty: BTreeSet<u64>,
    /// Closed sessions that have not yet been reported to the leader.
    closed: BTreeSet<u64>,
    /// Sessions that received a delivery since the last lease renewal.
    received: BTreeSet<u64>,
    grant: Option<Grant>,
    updates_in_flight: usize,
}

/// Subscribes this node's sessions on one shard and sends their updates to the shard's leader.
pub(crate) struct ShardSubscriber {
    pub(crate) shard: ShardId,
    state: Mutex<State>,
    wake: Notify,
    /// Limits concurrent blob fetches. A permit is held from the start of a fetch until the message
    /// is in the connection's queue.
    pub(crate) fetch_permits: Semaphore,
}

impl ShardSubscriber {
    pub(crate) fn new(shard: ShardId) -> Self {
        let fetch_permits = Semaphore::new(MAX_CONCURRENT_FETCHES);
        Self { shard, state: Mutex::default(), wake: Notify::new(), fetch_permits }
    }

    /// Adds a session and schedules its subscription.
    pub(crate) fn add(&self, session: Arc<SessionEntry>) {
        let mut state = self.state.lock();
        state.detached.insert(session.id);
        state.sessions.insert(session.id, session);
        drop(state);
        self.wake.notify_one();
    }

    /// Removes a session and schedules a report of its closure to the leader.
    pub(crate) fn remove(&self, session_id: u64) {
        let mut state = self.state.lock();
        state.sessions.remove(&session_id);
        state.dirty.remove(&session_id);
        state.received.remove(&session_id);
        state.detached.remove(&session_id);
        state.closed.insert(session_id);
        if state.closed.len() > MAX_CLOSED_SESSIONS {
            // Dropping a report is safe. The leader detects the closed session on its next delivery
            // or when the lease ends.
            state.closed.pop_first();
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Marks a session as having an update for the leader.
    pub(crate) fn mark_dirty(&self, session_id: u64) {
        self.state.lock().dirty.insert(session_id);
        self.wake.notify_one();
    }

    /// Sends the messages to retain that were held back while the feature was disabled.
    pub(crate) fn retry_retaining(&self) {
        let mut state = self.state.lock();
        let State { sessions, dirty, .. } = &mut *state;
        let pending =
            sessions.values().filter(|session| session.with_state(SessionState::retry_retaining));
        dirty.extend(pending.map(|session| session.id));
        drop(state);
        self.wake.notify_one();
    }

    /// Records that a session received a delivery, for the next lease renewal.
    pub(crate) fn mark_received(&self, session_id: u64) {
        self.state.lock().received.insert(session_id);
    }

    /// Invalidates a session's subscription and schedules a new subscription.
    pub(crate) fn detach(&self, session_id: u64) {
        let mut state = self.state.lock();
        state.detach(session_id);
        drop(state);
        self.wake.notify_one();
    }

    /// Clears the current grant and schedules all sessions for resubscription.
    pub(crate) fn detach_all(&self) {
        let mut state = self.state.lock();
        state.grant = None;
        let session_ids: Vec<_> = state.sessions.keys().copied().collect();
        for session_id in session_ids {
            state.detach(session_id);
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Returns the grant under which the sessions are subscribed.
    pub(crate) fn grant(&self) -> Option<Grant> {
        self.state.lock().grant
    }

    /// Takes the sessions that received deliveries since the last lease renewal, each with its last
    /// delivery number.
    pub(crate) fn take_received(&self) -> Vec<(u64, u64)> {
        let mut state = self.state.lock();
        let session_ids = std::mem::take(&mut state.received);
        let sessions = session_ids.iter().filter_map(|session_id| state.sessions.get(session_id));
        sessions
            .map(|session| {
                (session.id, session.with_state(|session_state| session_state.received()))
            })
            .collect()
    }

    /// Restores the entries of a failed lease renewal, so that the next renewal includes them.
    pub(crate) fn restore_received(&self, received: &[(u64, u64)]) {
        let mut state = self.state.lock();
        for (session_id, _) in received {
            if state.sessions.contains_key(session_id) {
                state.received.insert(*session_id);
            }
        }
    }

    /// Resubscribes the sessions that the leader reported as lagging, unless their missing
    /// deliveries have since arrived.
    pub(crate) fn detach_lagging(&self, lagging: &[(u64, u64)]) {
        let mut state = self.state.lock();
        for (session_id, delivery_no) in lagging {
            let session = state.sessions.get(session_id);
            if session.is_some_and(|session| {
                session.with_state(|session_state| session_state.received()) < *delivery_no
            }) {
                state.detach(*session_id);
            }
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Sends subscribe and update requests until the future or the session manager is dropped.
    pub(crate) async fn run(self: Arc<Self>, sessions: Weak<SessionManager>) {
        loop {
            let Some(manager) = sessions.upgrade() else { return };
            let has_updates = self.has_updates();
            if has_updates {
                tokio::time::sleep(UPDATE_LINGER).await;
                self.spawn_update(&manager);
            }
            let entries = self.next_subscribe_batch();
            if !entries.is_empty() {
                self.subscribe(&manager, entries).await;
            } else if !has_updates {
                drop(manager);
                self.wake.notified().await;
            }
        }
    }

    fn next_subscribe_batch(&self) -> Vec<(Arc<SessionEntry>, SubscribeEntry)> {
        let state = self.state.lock();
        let mut message_count = 0;
        let mut entries = Vec::new();
        for session_id in &state.detached {
            let Some(session) = state.sessions.get(session_id) else { continue };
            message_count += session.with_state(|session_state| session_state.tracked_count());
            if entries.len() >= MAX_SUBSCRIBE_BATCH
                || (message_count > MAX_MESSAGES_PER_SUBSCRIBE && !entries.is_empty())
            {
                break;
            }
            let mut entry = session.subscribe_entry();
            session.with_state(|session_state| session_state.subscribe(&mut entry));
            entries.push((Arc::clone(session), entry));
        }
        entries
    }

    async fn subscribe(
        &self,
        manager: &Arc<SessionManager>,
        entries: Vec<(Arc<SessionEntry>, SubscribeEntry)>,
    ) {
        let (sessions, entries): (Vec<_>, Vec<_>) = entries.into_iter().unzip();
        let generations: Vec<_> = entries.iter().map(|entry| entry.generation).collect();
        ::metrics::counter!(metrics::SUBSCRIPTIONS_TOTAL).increment(sessions.len() as u64);
        let request =
            RelayRequest::Subscribe { boot_id: manager.boot_id(), shard: self.shard, entries };
        let deadline = Instant::now() + SUBSCRIBE_TIMEOUT;
        let routed = manager
            .router()
            .call_shard(self.shard, RequestClass::Internal, &request, deadline)
            .await;
        let Ok(RoutedResponse {
            response: RelayResponse::Subscribed { lease, term, results },
            node,
            sent_at,
        }) = routed
        else {
            // The sessions stay detached, so the next iteration retries them.
            tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
            return;
        };
        let grant = Grant { node, lease, term };
        if !manager.on_granted(self.shard, grant, sent_at) {
            return;
        }
        self.set_grant(grant);
        let mut any_rejected = false;
        for ((session, generation), result) in sessions.iter().zip(generations).zip(results) {
            match result {
                SubscribeResult::Subscribed | SubscribeResult::SubscribedAutoApproving => {
                    let auto_approves = result == SubscribeResult::SubscribedAutoApproving;
                    session.auto_approves_contacts.store(auto_approves, Ordering::Relaxed);
                    self.on_subscribed(session, generation);
                }
                SubscribeResult::Revoked => manager.close(session, CloseReason::KeyRevoked),
                SubscribeResult::Rejected => any_rejected = true,
            }
        }
        if any_rejected {
            tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
        }
    }

    fn on_subscribed(&self, session: &Arc<SessionEntry>, generation: u32) {
        let mut state = self.state.lock();
        if session.generation() != generation {
            return;
        }
        if !state.sessions.contains_key(&session.id) {
            // The session closed while its subscribe request was in flight.
            state.closed.insert(session.id);
            return;
        }
        state.detached.remove(&session.id);
        if session.with_state(|session_state| session_state.on_subscribed(generation)) {
            state.dirty.insert(session.id);
        }
    }

    /// Stores the current grant. If the grant changed, schedules all sessions for resubscription.
    fn set_grant(&self, grant: Grant) {
        let mut state = self.state.lock();
        if state.grant == Some(grant) {
            return;
        }
        let session_ids: Vec<_> = state.sessions.keys().copied().collect();
        for session_id in session_ids {
            state.detach(session_id);
        }
        state.grant = Some(grant);
    }

    fn has_updates(&self) -> bool {
        let state = self.state.lock();
        let has_pending = !state.dirty.is_empty() || !state.closed.is_empty();
        has_pending && state.grant.is_some() && state.updates_in_flight < MAX_UPDATES_IN_FLIGHT
    }

    fn spawn_update(self: &Arc<Self>, manager: &Arc<SessionManager>) {
        let mut state = self.state.lock();
        let Some(grant) = state.grant else { return };
        let mut updates = Vec::new();
        // Read under the lock, so that `retry_retaining` cannot run between this check and its use.
        let can_retain = manager.can_retain();
        while updates.len() < MAX_UPDATE_BATCH
            && let Some(session_id) = state.dirty.pop_first()
        {
            let Some(session) = state.sessions.get(&session_id) else { continue };
            let Some(mut update) =
                session.with_state(|session_state| session_state.take_update(session_id))
            else {
                continue;
            };
            if !can_retain {
                // The messages stay pending: a duplicate is better than a loss.
                update.retained.clear();
            }
            updates.push((Arc::clone(session), update));
        }
        let closed: Vec<_> = std::mem::take(&mut state.closed).into_iter().collect();
        if updates.is_empty() && closed.is_empty() {
            return;
        }
        state.updates_in_flight += 1;
        drop(state);
        let (subscriber, task_manager) = (Arc::clone(self), Arc::clone(manager));
        manager.spawn(async move {
            subscriber.send_updates(&task_manager, grant, updates, closed).await
        });
    }

    async fn send_updates(
        &self,
        manager: &Arc<SessionManager>,
        grant: Grant,
        updates: Vec<(Arc<SessionEntry>, UpdateEntry)>,
        closed: Vec<u64>,
    ) {
        let entries = updates.iter().map(|(_, update)| update.clone()).collect();
        let request = RelayRequest::Update { shard: self.shard, entries, closed: closed.clone() };
        let deadline = Instant::now() + UPDATE_TIMEOUT;
        let response = manager.router().call_node(grant.node, self.shard, request, deadline).await;
        let results = match response {
            Ok(RelayResponse::Updated(results)) if results.len() == updates.len() => results,
            _ => {
                self.on_update_failed(grant, updates, closed).await;
                return;
            }
        };
        let retry = self.apply_results(updates, results);
        if !retry.is_empty() {
            tokio::time::sleep(ACK_RETRY_BACKOFF).await;
        }
        let mut state = self.state.lock();
        state.dirty.extend(retry);
        state.updates_in_flight -= 1;
        drop(state);
        self.wake.notify_one();
    }

    /// Applies the leader's update results. Returns the sessions whose acknowledgements must be
    /// resent after a backoff.
    fn apply_results(
        &self,
        updates: Vec<(Arc<SessionEntry>, UpdateEntry)>,
        results: Vec<UpdateResult>,
    ) -> BTreeSet<u64> {
        let mut retry = BTreeSet::new();
        let mut state = self.state.lock();
        for ((session, update), result) in updates.into_iter().zip(results) {
            let (needs_resubscribe, is_dirty) =
                session.with_state(|session_state| session_state.on_update_result(update, result));
            if needs_resubscribe {
                state.detach(session.id);
            } else if is_dirty && result == UpdateResult::Unconfirmed {
                retry.insert(session.id);
            } else if is_dirty {
                state.dirty.insert(session.id);
            }
        }
        retry
    }

    /// Resubscribes the sessions of an update whose outcome is unknown. A new subscription sends
    /// the session's full state to the leader.
    async fn on_update_failed(
        &self,
        grant: Grant,
        updates: Vec<(Arc<SessionEntry>, UpdateEntry)>,
        closed: Vec<u64>,
    ) {
        tokio::time::sleep(RESUBSCRIBE_BACKOFF).await;
        let mut state = self.state.lock();
        state.updates_in_flight -= 1;
        if state.grant == Some(grant) {
            for (session, update) in updates {
                if session.generation() == update.generation {
                    state.detach(session.id);
                }
            }
        }
        state.closed.extend(closed);
        drop(state);
        self.wake.notify_one();
    }
}

impl State {
    fn detach(&mut self, session_id: u64) {
        let Some(session) = self.sessions.get(&session_id) else { return };
        session.with_state(|session_state| session_state.detach());
        self.dirty.remove(&session_id);
        self.received.remove(&session_id);
        self.detached.insert(session_id);
    }
}
