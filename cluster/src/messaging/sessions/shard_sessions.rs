//! Tracks this node's client sessions for one shard: the sessions whose mailboxes that shard
//! stores.
//!
//! A session may need to subscribe at the shard's leader, or to report delivered and acknowledged
//! messages. [`super::shard_subscriber`] sends those requests to the leader.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    panic::{AssertUnwindSafe, catch_unwind},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU32, Ordering},
    },
    time::Duration,
};

use heliograph_cluster_api::{CloseReason, DeliveryWindow, Push, PushSink, work::WorkAccount};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use super::{
    ack_tracker::SessionState,
    subscriptions::{SubscribeEntry, UpdateEntry},
};
use crate::{
    messaging::{
        leader::granted_leases::Grant,
        mailbox::event::{MessagePosition, UpdateResult},
    },
    model::{DeviceId, MailboxKey, ShardId},
    telemetry::metrics,
};

/// Maximum number of sessions in one subscribe request.
const MAX_SUBSCRIBE_BATCH: usize = 256;
/// Maximum number of tracked messages in one subscribe request. At about 12 bytes each, they take
/// 400 KiB.
const MAX_MESSAGES_PER_SUBSCRIBE: usize = 32_768;
/// Maximum number of sessions whose written and acknowledged messages are reported to the leader in
/// one request.
const MAX_UPDATE_BATCH: usize = 1024;
/// Number of sessions from which a report is sent early. A larger report would save little, and its
/// messages would stay in the shard's memory for longer.
const FULL_UPDATE_BATCH: usize = 64;
/// Maximum number of concurrent requests per shard that report written and acknowledged messages.
/// Each request with acknowledgements waits for a Raft commit, so several requests must overlap.
const MAX_UPDATES_IN_FLIGHT: usize = 8;
/// Maximum number of closed sessions that wait to be reported to the shard's leader. The limit is
/// large enough for all of a node's sessions to close at once.
const MAX_CLOSED_SESSIONS: usize = 65_536;
/// Delay before a failed subscribe request is retried.
pub(super) const RESUBSCRIBE_BACKOFF: Duration = Duration::from_millis(50);
/// Delay before a message acknowledgement is sent to the leader again, if the leader could not
/// confirm that it was committed.
const ACK_RETRY_BACKOFF: Duration = Duration::from_millis(100);
/// Maximum number of concurrent blob fetches for one shard's sessions.
const MAX_CONCURRENT_FETCHES: usize = 4;

/// The shared state of one client connection.
pub(crate) struct SessionEntry {
    pub(crate) id: u64,
    pub(crate) mailbox: MailboxKey,
    pub(crate) key_id: u64,
    /// The version of the cluster secret that verified the API key.
    pub(crate) secret_version: u32,
    pub(crate) window: DeliveryWindow,
    pub(crate) connected_ms: u64,
    /// The connection's device id. Set only if message tracing is enabled.
    pub(crate) device: Option<Box<DeviceId>>,
    pub(crate) sink: Arc<dyn PushSink>,
    /// The client that pays for fetching the content of large messages.
    pub(crate) account: Option<Arc<dyn WorkAccount>>,
    /// The sessions of the shard that stores the mailbox. A split can change that shard. Lock this
    /// before the state of a `ShardSessions`.
    pub(crate) shard_sessions: Mutex<Arc<ShardSessions>>,
    pub(crate) state: Mutex<SessionState>,
    /// Pushes that must wait until the content of a large message has been fetched. `None` if no
    /// fetch is in progress.
    pub(crate) push_queue: Mutex<Option<VecDeque<Push>>>,
    /// Whether the connection is closing or closed. Nothing more is pushed to a closed connection.
    pub(crate) is_closed: AtomicBool,
    /// Whether the connection's API key was revoked. Its sends and acknowledgements are then
    /// rejected.
    pub(crate) is_revoked: AtomicBool,
    /// Whether the recipients of this device's messages are recorded as contacts. Updated on each
    /// subscription.
    pub(crate) auto_approves_contacts: AtomicBool,
}

impl SessionEntry {
    /// Runs `f` on the session's state.
    ///
    /// If `f` panics, only this connection is closed. The calling task, which may serve many
    /// connections, keeps running.
    pub(crate) fn with_state<R: Default>(&self, f: impl FnOnce(&mut SessionState) -> R) -> R {
        let mut state = self.state.lock();
        let result = catch_unwind(AssertUnwindSafe(|| f(&mut state)));
        result.unwrap_or_else(|_panic| {
            tracing::error!("session handler panicked, closing the connection (this is a bug)");
            ::metrics::counter!(metrics::SESSION_PANICS_TOTAL).increment(1);
            *state = SessionState::default();
            drop(state);
            let close = || self.sink.push(Push::Close(CloseReason::TryAgainLater));
            // Ignore a second panic while closing the connection, because the connection's
            // `PushSink` may have caused the first panic. The connection is then closed by its own
            // timeouts.
            let _ = catch_unwind(AssertUnwindSafe(close));
            R::default()
        })
    }

    /// Returns the sessions of the shard that stores this session's mailbox.
    pub(crate) fn shard_sessions(&self) -> Arc<ShardSessions> {
        Arc::clone(&self.shard_sessions.lock())
    }

    /// Ends the session's mailbox subscription.
    pub(crate) fn leave_shard(&self) {
        self.shard_sessions.lock().remove(self.id);
    }

    /// Subscribes the session at another shard, to which a split has moved its mailbox. The
    /// connection stays open, as it does when a leader changes. Returns `false` if the session has
    /// no subscription to move.
    pub(super) fn move_to(&self, target: &Arc<ShardSessions>) -> bool {
        let mut current = self.shard_sessions.lock();
        let Some(session) = current.state.lock().take(self.id) else { return false };
        self.with_state(SessionState::abandon_subscription);
        target.add(session);
        *current = Arc::clone(target);
        true
    }

    /// Returns `true` if the connection is closing or closed.
    pub(crate) fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Relaxed)
    }

    /// Records that messages were written to the client or skipped, so that they no longer count
    /// against the connection's flow control limit.
    pub(crate) fn on_written(&self, items: &[MessagePosition]) {
        let (is_dirty, is_urgent) =
            self.with_state(|state| (state.written(items), state.is_filling(self.window)));
        if is_dirty {
            let sessions = self.shard_sessions();
            sessions.mark_dirty(self.id);
            if is_urgent {
                sessions.hurry.notify_one();
            }
        }
    }

    /// Handles a push that the connection rejected. If the connection supports backpressure, the
    /// push is redelivered when it resumes. Otherwise returns an error.
    pub(crate) fn on_push_rejected(&self, state: &mut SessionState, push: &Push) -> Result<(), ()> {
        if !self.sink.supports_backpressure() {
            return Err(());
        }
        state.on_push_rejected(push);
        Ok(())
    }

    /// Returns the generation of the session's current subscription.
    pub(crate) fn generation(&self) -> u32 {
        self.with_state(|state| state.generation())
    }

    /// Builds this session's part of a subscribe request. `generation` and the lists of messages
    /// are left empty, because `SessionState::subscribe` fills them in.
    pub(crate) fn subscribe_entry(&self) -> SubscribeEntry {
        SubscribeEntry {
            session_id: self.id,
            generation: 0,
            mailbox: self.mailbox,
            key_id: self.key_id,
            connected_ms: self.connected_ms,
            window: self.window,
            in_flight: Vec::new(),
            delivered: Vec::new(),
            unconfirmed: Vec::new(),
        }
    }
}

#[derive(Default)]
struct State {
    sessions: BTreeMap<u64, Arc<SessionEntry>>,
    /// Ids of the sessions without a valid mailbox subscription. Each must send a subscribe request
    /// to the shard's leader.
    detached: BTreeSet<u64>,
    /// Ids of the sessions that have written or acknowledged messages to report to the shard's
    /// leader.
    dirty: BTreeSet<u64>,
    /// Closed sessions that have not yet been reported to the leader.
    closed: BTreeSet<u64>,
    /// Sessions that received a delivery since the last lease renewal.
    received: BTreeSet<u64>,
    grant: Option<Grant>,
    updates_in_flight: usize,
}

impl State {
    /// Returns `true` if a session must subscribe, or if the next report is full.
    fn is_urgent(&self) -> bool {
        !self.detached.is_empty() || self.dirty.len() >= FULL_UPDATE_BATCH
    }

    fn take(&mut self, session_id: u64) -> Option<Arc<SessionEntry>> {
        self.dirty.remove(&session_id);
        self.received.remove(&session_id);
        self.detached.remove(&session_id);
        self.sessions.remove(&session_id)
    }

    fn detach(&mut self, session_id: u64) {
        let Some(session) = self.sessions.get(&session_id) else { return };
        session.with_state(|session_state| session_state.detach());
        self.dirty.remove(&session_id);
        self.received.remove(&session_id);
        self.detached.insert(session_id);
    }

    fn detach_all(&mut self) {
        Vec::from_iter(self.sessions.keys().copied()).into_iter().for_each(|id| self.detach(id));
    }
}

/// The contents of one request that reports written messages, acknowledged messages and closed
/// sessions to a shard's leader.
pub(super) struct UpdateBatch {
    /// The lease from the shard's leader that keeps the mailbox subscriptions of these sessions
    /// valid.
    pub(super) grant: Grant,
    pub(super) updates: Vec<(Arc<SessionEntry>, UpdateEntry)>,
    /// Ids of the sessions that have closed.
    pub(super) closed: Vec<u64>,
}

/// This node's client sessions on one shard. Tracks which sessions must subscribe at the leader,
/// and which have written or acknowledged messages to report.
pub(crate) struct ShardSessions {
    pub(crate) shard: ShardId,
    state: Mutex<State>,
    wake: Notify,
    /// Signaled when a client would notice the wait for the next periodic report to the leader.
    hurry: Notify,
    /// Limits concurrent blob fetches. A permit is held from the start of a fetch until the message
    /// is in the connection's queue.
    pub(crate) fetch_permits: Semaphore,
    /// The number of consecutive renewal intervals without a valid lease.
    pub(super) lease_misses: AtomicU32,
}

impl ShardSessions {
    pub(crate) fn new(shard: ShardId) -> Self {
        let fetch_permits = Semaphore::new(MAX_CONCURRENT_FETCHES);
        let (wake, hurry) = (Notify::new(), Notify::new());
        Self { shard, state: Mutex::default(), wake, hurry, fetch_permits, lease_misses: 0.into() }
    }

    /// Wakes the subscriber task after a change of `state`.
    fn notify(&self, state: MutexGuard<'_, State>) {
        let is_urgent = state.is_urgent();
        drop(state);
        self.wake.notify_one();
        if is_urgent {
            self.hurry.notify_one();
        }
    }

    /// Adds a client session, and schedules a request that subscribes it to its mailbox.
    pub(crate) fn add(&self, session: Arc<SessionEntry>) {
        let mut state = self.state.lock();
        state.detached.insert(session.id);
        state.sessions.insert(session.id, session);
        self.notify(state);
    }

    /// Removes a session and schedules a report of its closure to the leader.
    fn remove(&self, session_id: u64) {
        let mut state = self.state.lock();
        state.take(session_id);
        state.closed.insert(session_id);
        if state.closed.len() > MAX_CLOSED_SESSIONS {
            // Too many closed sessions are waiting to be reported, so forget one. This is safe: the
            // leader also detects a closed session when it next sends messages to that session, or
            // when this node's lease ends.
            state.closed.pop_first();
        }
        self.notify(state);
    }

    /// Marks a session as having written or acknowledged messages to report to the shard's leader.
    pub(crate) fn mark_dirty(&self, session_id: u64) {
        let mut state = self.state.lock();
        state.dirty.insert(session_id);
        self.notify(state);
    }

    /// Records that a session received a delivery from the leader, so that the next lease renewal
    /// reports it as received.
    pub(crate) fn mark_received(&self, session_id: u64) {
        self.state.lock().received.insert(session_id);
    }

    /// Marks a session's mailbox subscription as invalid, and schedules a request that subscribes
    /// the session again.
    pub(crate) fn detach(&self, session_id: u64) {
        let mut state = self.state.lock();
        state.detach(session_id);
        self.notify(state);
    }

    /// Forgets the lease from the shard's leader, and schedules all sessions to subscribe again.
    pub(crate) fn detach_all(&self) {
        let mut state = self.state.lock();
        state.grant = None;
        state.detach_all();
        self.notify(state);
    }

    /// Returns the lease from the shard's leader that keeps the mailbox subscriptions of these
    /// sessions valid, if there is one.
    pub(crate) fn grant(&self) -> Option<Grant> {
        self.state.lock().grant
    }

    /// Returns and clears the set of sessions that received deliveries since the last lease
    /// renewal. Each result is a session id and the number of its last delivery.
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

    /// Undoes `take_received` after a lease renewal has failed, so that the next renewal reports
    /// these sessions again.
    pub(crate) fn restore_received(&self, received: &[(u64, u64)]) {
        let mut state = self.state.lock();
        for (session_id, _) in received {
            if state.sessions.contains_key(session_id) {
                state.received.insert(*session_id);
            }
        }
    }

    /// Resubscribes each session that the leader reports as having missed a delivery (batch of
    /// messages). Skips a session if the delivery has arrived since the report.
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
        self.notify(state);
    }

    pub(super) fn next_subscribe_batch(&self) -> Vec<(Arc<SessionEntry>, SubscribeEntry)> {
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

    pub(super) fn on_subscribed(&self, session: &Arc<SessionEntry>, generation: u32) {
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

    /// Stores the lease that the shard's leader has granted. If it differs from the previous lease,
    /// schedules all sessions to subscribe again.
    pub(super) fn set_grant(&self, grant: Grant) {
        let mut state = self.state.lock();
        if state.grant == Some(grant) {
            return;
        }
        state.detach_all();
        state.grant = Some(grant);
    }

    pub(super) fn has_updates(&self) -> bool {
        let state = self.state.lock();
        let has_pending = !state.dirty.is_empty() || !state.closed.is_empty();
        has_pending && state.grant.is_some() && state.updates_in_flight < MAX_UPDATES_IN_FLIGHT
    }

    /// Applies the leader's response to each session's report of written and acknowledged messages.
    /// Returns the sessions whose acknowledgements must be sent again after a backoff.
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

    /// Called when a report of written and acknowledged messages got no usable response from the
    /// leader. Subscribes the affected sessions again, which sends their full state to the leader.
    pub(super) async fn on_update_failed(
        &self,
        UpdateBatch { grant, updates, closed }: UpdateBatch,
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
        self.notify(state);
    }

    /// Waits until a session may need to subscribe, or may have something to report to the shard's
    /// leader.
    pub(super) async fn changed(&self) {
        self.wake.notified().await;
    }

    /// Waits until the next report should no longer be delayed: a session must subscribe, the report
    /// is full, or a session's flow control window is filling up.
    pub(super) async fn hurried(&self) {
        let can_wait = !self.state.lock().is_urgent();
        if can_wait {
            self.hurry.notified().await;
        }
    }

    /// Collects the sessions' unreported writes, acknowledgements and closures into one request for
    /// the leader, and counts that request as in flight. Returns `None` if there is nothing to
    /// report.
    pub(super) fn take_updates(&self) -> Option<UpdateBatch> {
        let mut state = self.state.lock();
        let grant = state.grant?;
        let mut updates = Vec::new();
        while updates.len() < MAX_UPDATE_BATCH
            && let Some(session_id) = state.dirty.pop_first()
        {
            let Some(session) = state.sessions.get(&session_id) else { continue };
            let Some(update) =
                session.with_state(|session_state| session_state.take_update(session_id))
            else {
                continue;
            };
            updates.push((Arc::clone(session), update));
        }
        let closed: Vec<_> = std::mem::take(&mut state.closed).into_iter().collect();
        if updates.is_empty() && closed.is_empty() {
            return None;
        }
        state.updates_in_flight += 1;
        Some(UpdateBatch { grant, updates, closed })
    }

    /// Handles the leader's response to a report of written and acknowledged messages.
    pub(super) async fn on_updated(
        &self,
        updates: Vec<(Arc<SessionEntry>, UpdateEntry)>,
        results: Vec<UpdateResult>,
    ) {
        let retry = self.apply_results(updates, results);
        if !retry.is_empty() {
            tokio::time::sleep(ACK_RETRY_BACKOFF).await;
        }
        let mut state = self.state.lock();
        state.dirty.extend(retry);
        state.updates_in_flight -= 1;
        self.notify(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::ShardId;

    /// A sink that records a close and panics on any other push.
    #[derive(Default)]
    struct PanickingSink(Mutex<Option<CloseReason>>);

    impl PushSink for PanickingSink {
        fn push(&self, push: Push) -> Result<(), Push> {
            let Push::Close(reason) = push else { panic!("simulated bug in one connection") };
            *self.0.lock() = Some(reason);
            Ok(())
        }
    }

    #[test]
    fn panic_in_one_session_closes_only_that_session() {
        let sink = Arc::new(PanickingSink::default());
        let entry = SessionEntry {
            account: None,
            id: 1,
            mailbox: MailboxKey([0; 16]),
            key_id: 1,
            secret_version: 1,
            window: DeliveryWindow { messages: 1, bytes: 1 },
            connected_ms: 0,
            device: None,
            sink: Arc::clone(&sink) as _,
            shard_sessions: Mutex::new(Arc::new(ShardSessions::new(ShardId(1)))),
            state: Mutex::default(),
            push_queue: Mutex::default(),
            is_closed: false.into(),
            is_revoked: false.into(),
            auto_approves_contacts: false.into(),
        };
        assert_eq!(entry.with_state(|state| state.received()), 0);
        let pushed = entry.with_state(|_| Some(entry.sink.push(Push::Messages(Vec::new()))));
        assert!(pushed.is_none());
        assert_eq!(*sink.0.lock(), Some(CloseReason::TryAgainLater));
        assert_eq!(entry.generation(), 0, "the session state should remain usable after a panic");
    }
}
