//! Decides when a device needs a push notification.
//!
//! A device without a connection is notified as soon as a message arrives. An open connection does
//! not prove that the app is running, because phones suspend apps without closing their sockets. A
//! connected device is therefore notified if it confirms nothing for [`CONFIRM_TIMEOUT`].
//!
//! The leader of the device's shard queues the device. A frontend on that node takes it from the
//! queue and sends the notification.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use heliograph_cluster_api::{WakeReason, WakeUp};
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::{granted_leases::GrantedLeases, led_shards::LedShards};
use crate::{
    RaftRole, ShardHandle,
    machine::queries,
    mailbox::event::MessagePosition,
    model::{MailboxKey, MailboxMap, SLOT_COUNT, ShardId, Slot},
};

/// Time for which a connected device may leave a message unconfirmed before it is notified. A round
/// trip on a mobile network takes up to 2 s if the phone's radio was idle.
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum time between two push notifications to a device. A new message can trigger a
/// notification sooner, but only if the device has read its mailbox since the last notification.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// On average, each device gets at most one push notification per this interval. Bursts of up to
/// [`RATE_LIMIT_BURST`] notifications are allowed.
///
/// The limit prevents abuse: a device chooses the URL that receives its notifications, and can
/// trigger notifications by sending messages to itself. Messages and calls are limited separately,
/// so that a flood of messages from a stranger cannot silence a contact's call.
const RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(60);

const RATE_LIMIT_BURST: u32 = 10;

/// Maximum number of queued requests for a push notification. Further requests are dropped. The
/// next message for an affected device requests a notification again.
const MAX_PENDING_TRIGGERS: usize = 65_536;

/// Time that a new leader waits before it searches its shard for devices that need a push
/// notification. Devices that are online resubscribe within this time, so they are not notified.
const SCAN_DELAY: Duration = Duration::from_secs(30);

/// Interval at which a leader repeats its search. Push services keep a notification for 1 day, so a
/// phone that is switched off for longer needs a new notification.
const SCAN_INTERVAL: Duration = Duration::from_secs(24 * 60 * 60);

/// Rate-limited queue of the devices that need a push notification.
#[derive(Default)]
pub(crate) struct TriggerQueue {
    state: Mutex<State>,
    notify: Notify,
}

#[derive(Default)]
struct State {
    history: MailboxMap<TriggerHistory>,
    ready: VecDeque<MailboxKey>,
    /// Push notifications that were postponed, ordered by the time at which they are due.
    deferred: BTreeSet<(Instant, MailboxKey)>,
    /// Shards that must be searched for devices that need a push notification, each with the time
    /// at which the search is due.
    scans: BTreeSet<(Instant, ShardId)>,
    /// The connected devices that were given messages and may not have confirmed them yet.
    unconfirmed: MailboxMap<Unconfirmed>,
    /// The time of the next check for each entry of `unconfirmed`.
    checks: BTreeSet<(Instant, MailboxKey)>,
    /// The devices that must be woken for a call, each with the time at which the offer expires.
    calls: VecDeque<(MailboxKey, Instant)>,
    /// The time at which each device's rate limit for calls is fully reset.
    call_rate_limits: MailboxMap<Instant>,
}

impl State {
    fn defer(&mut self, until: Instant, mailbox: MailboxKey) {
        if self.deferred.len() < MAX_PENDING_TRIGGERS {
            self.deferred.insert((until, mailbox));
        }
    }

    /// Removes and returns a connected device that has been silent for [`CONFIRM_TIMEOUT`].
    fn pop_silent(&mut self, now: Instant) -> Option<(MailboxKey, Unconfirmed)> {
        while self.checks.first().is_some_and(|(due, _)| *due <= now) {
            let (_, mailbox) = self.checks.pop_first()?;
            let Some(&entry) = self.unconfirmed.get(&mailbox) else { continue };
            let due = entry.silent_since + CONFIRM_TIMEOUT;
            if due <= now {
                self.unconfirmed.remove(&mailbox);
                return Some((mailbox, entry));
            }
            self.checks.insert((due, mailbox));
        }
        None
    }
}

/// A connected device whose confirmation is awaited.
#[derive(Clone, Copy)]
struct Unconfirmed {
    /// The newest message, or `None` if any pending message is a reason to notify the device.
    newest: Option<MessagePosition>,
    /// Whether the device has not been notified of one of the messages before.
    is_new: bool,
    /// The later of two times: the device's last response, and the first message after it.
    silent_since: Instant,
    /// Whether the device has responded since the newest message arrived.
    has_responded: bool,
}

/// A device's push notification history, used for rate limiting.
#[derive(Clone, Copy)]
struct TriggerHistory {
    triggered_at: Instant,
    /// Whether the device has read its mailbox since its last push notification.
    has_fetched: bool,
    /// The time at which the device's rate limit for push notifications is fully reset. Each
    /// notification moves this time later by [`RATE_LIMIT_INTERVAL`].
    rate_limit_at: Instant,
}

impl TriggerQueue {
    /// Requests a push notification for a message. `is_new` is `false` if the device may already
    /// have been notified of its pending messages.
    fn trigger(&self, mailbox: MailboxKey, is_new: bool) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let previous = state.history.get(&mailbox).copied();
        let is_recent = previous.is_some_and(|entry| {
            now < entry.triggered_at + REPEAT_INTERVAL && !(is_new && entry.has_fetched)
        });
        let rate_limit_at =
            previous.map_or(now, |entry| entry.rate_limit_at.max(now)) + RATE_LIMIT_INTERVAL;
        if let Some(entry) = previous.filter(|_| is_recent) {
            if !entry.has_fetched && !is_new {
                return;
            }
            // Either the device connected after its last push notification and still has pending
            // messages, or that notification may have been lost. Schedule another one for later.
            state.defer(entry.triggered_at + REPEAT_INTERVAL, mailbox);
        } else if state.ready.len() >= MAX_PENDING_TRIGGERS {
            return;
        } else if rate_limit_at > now + RATE_LIMIT_INTERVAL * RATE_LIMIT_BURST {
            state.defer(rate_limit_at - RATE_LIMIT_INTERVAL * RATE_LIMIT_BURST, mailbox);
        } else {
            if state.history.len() >= MAX_PENDING_TRIGGERS {
                state.history.retain(|_, entry| now < entry.triggered_at + REPEAT_INTERVAL);
            }
            state.history.insert(
                mailbox,
                TriggerHistory { triggered_at: now, has_fetched: false, rate_limit_at },
            );
            state.ready.push_back(mailbox);
        }
        drop(state);
        self.notify.notify_one();
    }

    /// Requests a push notification for a call whose offer expires at `expires_at`.
    pub(super) fn trigger_call(&self, mailbox: MailboxKey, expires_at: Instant) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let previous = state.call_rate_limits.get(&mailbox).copied();
        let rate_limit_at = previous.map_or(now, |at| at.max(now)) + RATE_LIMIT_INTERVAL;
        if rate_limit_at > now + RATE_LIMIT_INTERVAL * RATE_LIMIT_BURST
            || state.calls.len() >= MAX_PENDING_TRIGGERS
        {
            return;
        }
        if state.call_rate_limits.len() >= MAX_PENDING_TRIGGERS {
            state.call_rate_limits.retain(|_, at| now < *at);
        }
        state.call_rate_limits.insert(mailbox, rate_limit_at);
        state.calls.push_back((mailbox, expires_at));
        drop(state);
        self.notify.notify_one();
    }

    /// Requests a push notification unless the connected device confirms its messages in time.
    ///
    /// This function runs for every message to a device with push notifications. While the device
    /// is already awaited, it only updates one table entry.
    fn await_confirmation(
        &self,
        mailbox: MailboxKey,
        newest: Option<MessagePosition>,
        is_new: bool,
    ) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        if let Some(entry) = state.unconfirmed.get_mut(&mailbox) {
            if std::mem::take(&mut entry.has_responded) {
                entry.silent_since = now;
            }
            entry.newest = newest.or(entry.newest);
            entry.is_new |= is_new;
        } else if state.unconfirmed.len() < MAX_PENDING_TRIGGERS {
            let entry = Unconfirmed { newest, is_new, silent_since: now, has_responded: false };
            state.unconfirmed.insert(mailbox, entry);
            state.checks.insert((now + CONFIRM_TIMEOUT, mailbox));
            // All other checks are due earlier, so only the first check changes the time to wait.
            if state.checks.len() == 1 {
                self.notify.notify_one();
            }
        }
    }

    /// Records that a device has read its mailbox or confirmed a message. The device is awake, and
    /// a new message may trigger another push notification.
    pub(crate) fn on_mailbox_read(&self, mailbox: &MailboxKey) {
        let mut state = self.state.lock();
        if let Some(entry) = state.history.get_mut(mailbox) {
            entry.has_fetched = true;
        }
        if let Some(entry) = state.unconfirmed.get_mut(mailbox) {
            (entry.silent_since, entry.has_responded) = (Instant::now(), true);
        }
    }

    /// Schedules a search of a shard for devices that need a push notification.
    fn schedule_scan(&self, shard: ShardId, delay: Duration) {
        let mut state = self.state.lock();
        state.scans.retain(|(_, queued)| *queued != shard);
        state.scans.insert((Instant::now() + delay, shard));
        drop(state);
        self.notify.notify_one();
    }

    fn next(&self) -> NextAction {
        let mut state = self.state.lock();
        if let Some((mailbox, expires_at)) = state.calls.pop_front() {
            return NextAction::Call(mailbox, expires_at);
        }
        if let Some(mailbox) = state.ready.pop_front() {
            return NextAction::Mailbox(mailbox);
        }
        let now = Instant::now();
        if let Some((mailbox, unconfirmed)) = state.pop_silent(now) {
            return NextAction::Silent(mailbox, unconfirmed);
        }
        if state.deferred.first().is_some_and(|(due, _)| *due <= now)
            && let Some((_, mailbox)) = state.deferred.pop_first()
        {
            return NextAction::Deferred(mailbox);
        }
        if state.scans.first().is_some_and(|(due, _)| *due <= now)
            && let Some((_, shard)) = state.scans.pop_first()
        {
            return NextAction::Scan(shard);
        }
        let due = [
            state.checks.first().map(|(due, _)| *due),
            state.deferred.first().map(|(due, _)| *due),
            state.scans.first().map(|(due, _)| *due),
        ];
        NextAction::Wait(due.into_iter().flatten().min())
    }
}

enum NextAction {
    Mailbox(MailboxKey),
    Call(MailboxKey, Instant),
    /// A connected device has not responded for [`CONFIRM_TIMEOUT`].
    Silent(MailboxKey, Unconfirmed),
    /// A postponed push notification for this mailbox is now due.
    Deferred(MailboxKey),
    Scan(ShardId),
    Wait(Option<Instant>),
}

/// Finds the devices that need a push notification.
pub(crate) struct PushTriggers {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    pub(crate) queue: TriggerQueue,
}

impl PushTriggers {
    pub(super) fn new(shards: &Arc<LedShards>, leases: &Arc<Mutex<GrantedLeases>>) -> Self {
        Self {
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            queue: TriggerQueue::default(),
        }
    }

    /// Handles a new message for a device that has enabled push notifications. `is_in_use` is
    /// `true` if the mailbox has a connection or was read recently, for example by a long poll.
    pub(super) fn on_enqueued(
        &self,
        mailbox: MailboxKey,
        position: MessagePosition,
        is_in_use: bool,
    ) {
        match is_in_use {
            true => self.queue.await_confirmation(mailbox, Some(position), true),
            false => self.queue.trigger(mailbox, true),
        }
    }

    /// Requests a push notification if a device that connected or disconnected has pending
    /// messages, and does not confirm them.
    pub(crate) fn trigger_if_pending(&self, mailbox: &MailboxKey) {
        if self.needs_push(mailbox) {
            self.trigger_unless_confirmed(*mailbox, false);
        }
    }

    /// Prepares for a shard whose leader this node has just become. A search of the shard finds the
    /// push notifications that the previous leader did not send.
    pub(super) fn on_elected(&self, shard: ShardId) {
        for (mailbox, entry) in &mut self.queue.state.lock().history {
            // A device may have read its mailbox while another node was the leader.
            entry.has_fetched |= self.shards.shard_of(mailbox.slot()) == Ok(shard);
        }
        self.queue.schedule_scan(shard, SCAN_DELAY);
    }

    /// Returns `true` if the device has pending messages, and has not read its mailbox since its
    /// last push notification.
    pub(crate) fn is_unfetched(&self, mailbox: &MailboxKey) -> bool {
        let entry = self.queue.state.lock().history.get(mailbox).copied();
        entry.is_none_or(|entry| !entry.has_fetched) && self.needs_push(mailbox)
    }

    fn trigger_unless_confirmed(&self, mailbox: MailboxKey, is_new: bool) {
        let is_offline = self.leases.lock().subscribed_nodes(&mailbox).is_empty();
        match is_offline {
            true => self.queue.trigger(mailbox, is_new),
            false => self.queue.await_confirmation(mailbox, None, is_new),
        }
    }

    /// Returns the shard's replica if this node leads it. The leader lease is not required, because
    /// a short lapse of the lease must not drop a notification, and a needless one is harmless.
    fn led_replica(&self, shard: ShardId) -> Option<ShardHandle> {
        let handle = self.shards.replicas.get(shard)?;
        let role = handle.leadership().borrow().role;
        (role == RaftRole::Leader).then_some(handle)
    }

    fn replica_of(&self, mailbox: &MailboxKey) -> Option<ShardHandle> {
        self.led_replica(self.shards.shard_of(mailbox.slot()).ok()?)
    }

    fn needs_push(&self, mailbox: &MailboxKey) -> bool {
        let Some(shard) = self.replica_of(mailbox) else { return false };
        // Ignore read errors here, because storage failures are reported elsewhere.
        shard.read(|rows| queries::needs_push(rows, mailbox)).unwrap_or(false)
    }

    /// Returns `true` if the message has been neither acknowledged nor confirmed with a Pong.
    fn is_pending(&self, mailbox: &MailboxKey, (priority, seq): MessagePosition) -> bool {
        let Some(shard) = self.replica_of(mailbox) else { return false };
        let found = shard.read(|rows| queries::find_by_position(rows, mailbox, priority, seq));
        matches!(found, Ok(Some(message)) if !message.is_retained)
    }

    fn wake_up(&self, mailbox: &MailboxKey, reason: WakeReason) -> Option<WakeUp> {
        let row = self.replica_of(mailbox)?.read(|rows| queries::device(rows, mailbox)).ok()??;
        Some(WakeUp { device: row.device, reason })
    }

    /// Waits for the next device that needs a push notification.
    pub(crate) async fn next_device_to_wake(&self) -> WakeUp {
        loop {
            match self.queue.next() {
                NextAction::Mailbox(mailbox) => {
                    if let Some(wake_up) = self.wake_up(&mailbox, WakeReason::Message) {
                        return wake_up;
                    }
                }
                NextAction::Call(mailbox, expires_at) => {
                    if let Some(wake_up) = self.wake_up(&mailbox, WakeReason::Call { expires_at }) {
                        return wake_up;
                    }
                }
                NextAction::Silent(mailbox, Unconfirmed { newest, is_new, .. }) => {
                    if self.needs_push(&mailbox)
                        && newest.is_none_or(|position| self.is_pending(&mailbox, position))
                    {
                        self.queue.trigger(mailbox, is_new);
                    }
                    // Thousands of checks can be due at once.
                    tokio::task::coop::consume_budget().await;
                }
                NextAction::Deferred(mailbox) => {
                    if self.needs_push(&mailbox) {
                        self.trigger_unless_confirmed(mailbox, true);
                    }
                }
                NextAction::Scan(shard) => self.scan_shard(shard).await,
                NextAction::Wait(None) => self.queue.notify.notified().await,
                NextAction::Wait(Some(until)) => {
                    // Wait until a push notification is requested or scheduled work is due. The
                    // timeout only means that work is due, so it is not an error.
                    let _ = tokio::time::timeout_at(until, self.queue.notify.notified()).await;
                }
            }
        }
    }

    async fn scan_shard(&self, shard: ShardId) {
        let Some(handle) = self.led_replica(shard) else { return };
        self.queue.schedule_scan(shard, SCAN_INTERVAL);
        for slot in (0..SLOT_COUNT).map(Slot) {
            if self.shards.shard_of(slot) != Ok(shard) {
                continue;
            }
            let mailboxes = handle.read(|rows| queries::mailboxes_needing_push(rows, slot));
            mailboxes
                .unwrap_or_default()
                .into_iter()
                .for_each(|mailbox| self.trigger_unless_confirmed(mailbox, false));
            // A shard has hundreds of hash slots to search, so yield after each slot to let other
            // tasks run.
            tokio::task::yield_now().await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn pushes_per_device_are_limited_to_one_per_minute() {
        const HOUR: Duration = Duration::from_secs(3600);
        let (triggers, greedy) = (TriggerQueue::default(), MailboxKey([1; 16]));
        let (started, mut pushes) = (Instant::now(), 0);
        while started.elapsed() < HOUR {
            // Simulate a device that triggers push notifications by sending itself a message and
            // reading it immediately.
            triggers.trigger(greedy, true);
            loop {
                match triggers.next() {
                    NextAction::Mailbox(mailbox) => {
                        pushes += 1;
                        triggers.on_mailbox_read(&mailbox);
                    }
                    NextAction::Deferred(mailbox) => triggers.trigger(mailbox, true),
                    _ => break,
                }
            }
            tokio::time::sleep(Duration::from_millis(500)).await;
        }
        assert!(
            (60..=60 + RATE_LIMIT_BURST).contains(&pushes),
            "expected about 60 pushes in an hour, got {pushes}"
        );
        triggers.trigger(MailboxKey([2; 16]), true);
        assert!(
            matches!(triggers.next(), NextAction::Mailbox(_)),
            "other devices should be notified immediately"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn device_disconnecting_with_pending_messages_is_triggered_later() {
        let (triggers, phone) = (TriggerQueue::default(), MailboxKey([1; 16]));
        triggers.trigger(phone, true);
        assert!(matches!(triggers.next(), NextAction::Mailbox(_)));
        triggers.on_mailbox_read(&phone);
        triggers.trigger(phone, false);
        assert!(
            matches!(triggers.next(), NextAction::Wait(Some(_))),
            "a second push notification to the same device should be postponed"
        );
        tokio::time::sleep(REPEAT_INTERVAL).await;
        assert!(matches!(triggers.next(), NextAction::Deferred(_)));
    }

    /// The push service may have lost the first notification.
    #[tokio::test(start_paused = true)]
    async fn new_message_after_unanswered_push_is_triggered_later() {
        let (triggers, phone) = (TriggerQueue::default(), MailboxKey([1; 16]));
        triggers.trigger(phone, true);
        assert!(matches!(triggers.next(), NextAction::Mailbox(_)));
        triggers.trigger(phone, true);
        assert!(matches!(triggers.next(), NextAction::Wait(_)));
        tokio::time::sleep(REPEAT_INTERVAL).await;
        assert!(matches!(triggers.next(), NextAction::Deferred(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn calls_are_rate_limited_separately_from_messages() {
        let (triggers, phone) = (TriggerQueue::default(), MailboxKey([1; 16]));
        for _ in 0..100 {
            triggers.trigger(phone, true);
            triggers.on_mailbox_read(&phone);
        }
        (0..100).for_each(|_| triggers.trigger_call(phone, Instant::now()));
        for _ in 0..RATE_LIMIT_BURST {
            assert!(matches!(triggers.next(), NextAction::Call(..)));
        }
        assert!(matches!(triggers.next(), NextAction::Mailbox(_)));
    }
}
