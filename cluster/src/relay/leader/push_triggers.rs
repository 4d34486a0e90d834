//! Decides when an offline device with pending messages needs a push notification.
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
    machine::queries,
    model::{MailboxKey, MailboxMap, SLOT_COUNT, ShardId, Slot},
};

/// Minimum time between two push notifications to a device. A new message can trigger a
/// notification sooner, but only if the device has read its mailbox since the last notification.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10 * 60);

/// On average, each device gets at most one push notification per this interval. Bursts of up to
/// [`RATE_LIMIT_BURST`] notifications are allowed.
///
/// The limit prevents abuse: a device chooses the URL that receives its notifications, and can
/// trigger notifications by sending messages to itself.
const RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(60);

const RATE_LIMIT_BURST: u32 = 10;

/// Maximum number of queued requests for a push notification. Further requests are dropped. The
/// next message for an affected device requests a notification again.
const MAX_PENDING_TRIGGERS: usize = 65_536;

/// Time that a new leader waits before it searches its shard for devices that need a push
/// notification. Devices that are online resubscribe within this time, so they are not notified.
const SCAN_DELAY: Duration = Duration::from_secs(30);

/// Rate-limited queue of the devices that need a push notification.
#[derive(Default)]
pub(super) struct TriggerQueue {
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
    scans: VecDeque<(Instant, ShardId)>,
}

impl State {
    fn defer(&mut self, until: Instant, mailbox: MailboxKey) {
        if self.deferred.len() < MAX_PENDING_TRIGGERS {
            self.deferred.insert((until, mailbox));
        }
    }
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
    /// Requests a push notification for an offline device. `is_new` is `false` if the device may
    /// already have been notified of its pending messages.
    fn trigger(&self, mailbox: MailboxKey, is_new: bool) {
        let (now, mut state) = (Instant::now(), self.state.lock());
        let previous = state.history.get(&mailbox).copied();
        let is_recent = previous.is_some_and(|entry| {
            now < entry.triggered_at + REPEAT_INTERVAL && !(is_new && entry.has_fetched)
        });
        let rate_limit_at =
            previous.map_or(now, |entry| entry.rate_limit_at.max(now)) + RATE_LIMIT_INTERVAL;
        if let Some(entry) = previous.filter(|_| is_recent) {
            if !entry.has_fetched {
                return;
            }
            // The device connected after its last push notification, but still has pending
            // messages. Schedule another push notification for later.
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

    /// Records that a device has read its mailbox, so that a new message may trigger another push
    /// notification.
    pub(super) fn on_mailbox_read(&self, mailbox: &MailboxKey) {
        let mut state = self.state.lock();
        if !state.history.is_empty()
            && let Some(entry) = state.history.get_mut(mailbox)
        {
            entry.has_fetched = true;
        }
    }

    /// Schedules a search of a shard whose leader this node has just become. The search finds push
    /// notifications that the previous leader did not send.
    pub(super) fn schedule_scan(&self, shard: ShardId) {
        let mut state = self.state.lock();
        state.scans.retain(|(_, queued)| *queued != shard);
        state.scans.push_back((Instant::now() + SCAN_DELAY, shard));
        drop(state);
        self.notify.notify_one();
    }

    fn next(&self) -> NextAction {
        let mut state = self.state.lock();
        if let Some(mailbox) = state.ready.pop_front() {
            return NextAction::Mailbox(mailbox);
        }
        let now = Instant::now();
        if state.deferred.first().is_some_and(|(due, _)| *due <= now)
            && let Some((_, mailbox)) = state.deferred.pop_first()
        {
            return NextAction::Deferred(mailbox);
        }
        if state.scans.front().is_some_and(|(due, _)| *due <= now)
            && let Some((_, shard)) = state.scans.pop_front()
        {
            return NextAction::Scan(shard);
        }
        let deferred = state.deferred.first().map(|(due, _)| *due);
        NextAction::Wait(state.scans.front().map(|(due, _)| *due).into_iter().chain(deferred).min())
    }
}

enum NextAction {
    Mailbox(MailboxKey),
    /// A postponed push notification for this mailbox is now due.
    Deferred(MailboxKey),
    Scan(ShardId),
    Wait(Option<Instant>),
}

/// Finds the offline devices that need a push notification.
pub(crate) struct PushTriggers {
    shards: Arc<LedShards>,
    leases: Arc<Mutex<GrantedLeases>>,
    pub(super) queue: TriggerQueue,
}

impl PushTriggers {
    pub(super) fn new(shards: &Arc<LedShards>, leases: &Arc<Mutex<GrantedLeases>>) -> Self {
        Self {
            shards: Arc::clone(shards),
            leases: Arc::clone(leases),
            queue: TriggerQueue::default(),
        }
    }

    /// Requests a push notification for the mailbox's device if that device is offline. `is_new` is
    /// `true` if the reason is a newly accepted message.
    pub(super) fn trigger_if_offline(&self, mailbox: MailboxKey, is_new: bool) {
        if self.leases.lock().subscribed_nodes(&mailbox).is_empty() {
            self.queue.trigger(mailbox, is_new);
        }
    }

    /// Requests a push notification if a device that disconnected still has pending messages.
    pub(super) fn trigger_if_pending(&self, mailbox: &MailboxKey) {
        if self.needs_push(mailbox) {
            self.trigger_if_offline(*mailbox, false);
        }
    }

    pub(crate) fn needs_push(&self, mailbox: &MailboxKey) -> bool {
        let Ok((shard, _)) = self.shards.require_slot_leader(mailbox.slot()) else { return false };
        // Ignore read errors here, because storage failures are reported elsewhere.
        shard.read(|rows| queries::needs_push(rows, mailbox)).unwrap_or(false)
    }

    /// Waits for the next device that needs a push notification and returns its id.
    pub(crate) async fn next_device_to_wake(&self) -> WakeUp {
        loop {
            match self.queue.next() {
                NextAction::Mailbox(mailbox) => {
                    let Ok((shard, _)) = self.shards.require_slot_leader(mailbox.slot()) else {
                        continue;
                    };
                    if let Ok(Some(row)) = shard.read(|rows| queries::device(rows, &mailbox)) {
                        return WakeUp { device: row.device, reason: WakeReason::Message };
                    }
                }
                NextAction::Deferred(mailbox) => {
                    if self.needs_push(&mailbox) {
                        self.trigger_if_offline(mailbox, true);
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
        for slot in (0..SLOT_COUNT).map(Slot) {
            if self.shards.shard_of(slot) != Ok(shard) {
                continue;
            }
            let Ok((handle, _)) = self.shards.require_leader(shard) else { return };
            let mailboxes = handle.read(|rows| queries::mailboxes_needing_push(rows, slot));
            mailboxes
                .unwrap_or_default()
                .into_iter()
                .for_each(|mailbox| self.trigger_if_offline(mailbox, false));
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
}
