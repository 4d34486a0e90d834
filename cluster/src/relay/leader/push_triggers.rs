//! Devices that sleep and want to be woken when something waits for them: told on the node that leads their mailbox,
//! to whoever can reach them by other ways.

use std::{
    collections::{BTreeSet, VecDeque},
    sync::Arc,
    time::Duration,
};

use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};

use super::service::ShardService;
use crate::{
    machine::queries,
    model::{DeviceId, MailboxKey, MailboxMap, SLOT_COUNT, ShardId, Slot},
};

/// A device is woken again for what it was woken for before, or where it has not come, so much later.
const REPEAT_INTERVAL: Duration = Duration::from_secs(10 * 60);
/// A device is woken once in so long, and [`RATE_LIMIT_BURST`] times without a pause: it says itself whom we call for it, and may
/// read its mailbox and write to itself as often as it likes.
const RATE_LIMIT_INTERVAL: Duration = Duration::from_secs(60);
const RATE_LIMIT_BURST: u32 = 10;
/// Devices that wait to be woken; past it they are found by what comes next.
const MAX_PENDING_TRIGGERS: usize = 65_536;
/// So long after a leadership began its mailboxes are looked through: by then those who are awake are connected again.
const SCAN_DELAY: Duration = Duration::from_secs(30);

/// See the module.
#[derive(Default)]
pub(crate) struct PushTriggers {
    state: Mutex<State>,
    notify: Notify,
}

#[derive(Default)]
struct State {
    history: MailboxMap<TriggerHistory>,
    ready: VecDeque<MailboxKey>,
    /// Those that are to be woken later, and when.
    deferred: BTreeSet<(Instant, MailboxKey)>,
    /// Shards whose mailboxes are to be looked through, and when.
    scans: VecDeque<(Instant, ShardId)>,
}

impl State {
    fn defer(&mut self, until: Instant, mailbox: MailboxKey) {
        if self.deferred.len() < MAX_PENDING_TRIGGERS {
            self.deferred.insert((until, mailbox));
        }
    }
}

/// What is known of a device that was woken.
#[derive(Clone, Copy)]
struct TriggerHistory {
    triggered_at: Instant,
    /// Whether it has read its mailbox since.
    has_fetched: bool,
    /// When it will not have been woken more often than once in [`RATE_LIMIT_INTERVAL`].
    rate_limit_at: Instant,
}

impl PushTriggers {
    /// Something waits for a device that is away: something new, or what it may know of.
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
            // Its connection ended before it had what waits.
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

    /// A device reads its mailbox.
    pub(crate) fn on_mailbox_read(&self, mailbox: &MailboxKey) {
        let mut state = self.state.lock();
        if !state.history.is_empty()
            && let Some(entry) = state.history.get_mut(mailbox)
        {
            entry.has_fetched = true;
        }
    }

    /// This node leads a shard from now on: what the former leader did not come to is its business.
    pub(crate) fn schedule_scan(&self, shard: ShardId) {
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
    /// One that was put off.
    Deferred(MailboxKey),
    Scan(ShardId),
    Wait(Option<Instant>),
}

impl ShardService {
    /// A message waits for a device that wants to be woken: a new one, or one that it may know of.
    pub(crate) fn trigger_push_if_offline(&self, mailbox: MailboxKey, is_new: bool) {
        if self.leases.lock().subscribed_nodes(&mailbox).is_empty() {
            self.push_triggers.trigger(mailbox, is_new);
        }
    }

    /// A connection is gone, perhaps without having taken what was pushed to it.
    pub(crate) fn trigger_push_if_pending(&self, mailbox: &MailboxKey) {
        if self.needs_push(mailbox) {
            self.trigger_push_if_offline(*mailbox, false);
        }
    }

    fn needs_push(&self, mailbox: &MailboxKey) -> bool {
        let Ok((shard, _)) = self.require_slot_leader(mailbox.slot()) else { return false };
        // What cannot be read shows elsewhere.
        shard.read(|rows| queries::needs_push(rows, mailbox)).unwrap_or(false)
    }

    /// The next device to be woken.
    pub(crate) async fn next_device_to_wake(self: &Arc<Self>) -> DeviceId {
        loop {
            match self.push_triggers.next() {
                NextAction::Mailbox(mailbox) => {
                    let Ok((shard, _)) = self.require_slot_leader(mailbox.slot()) else { continue };
                    if let Ok(Some(row)) = shard.read(|rows| queries::device(rows, &mailbox)) {
                        return row.device;
                    }
                }
                NextAction::Deferred(mailbox) => {
                    if self.needs_push(&mailbox) {
                        self.trigger_push_if_offline(mailbox, true);
                    }
                }
                NextAction::Scan(shard) => self.scan_shard(shard).await,
                NextAction::Wait(None) => self.push_triggers.notify.notified().await,
                NextAction::Wait(Some(until)) => {
                    // Whichever comes first.
                    let _ =
                        tokio::time::timeout_at(until, self.push_triggers.notify.notified()).await;
                }
            }
        }
    }

    async fn scan_shard(&self, shard: ShardId) {
        for slot in (0..SLOT_COUNT).map(Slot) {
            if self.shard_of(slot) != Ok(shard) {
                continue;
            }
            let Ok((handle, _)) = self.require_leader(shard) else { return };
            let mailboxes = handle.read(|rows| queries::mailboxes_needing_push(rows, slot));
            mailboxes
                .unwrap_or_default()
                .into_iter()
                .for_each(|mailbox| self.trigger_push_if_offline(mailbox, false));
            // A shard has hundreds of slots, and others want its thread.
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
        let (triggers, greedy) = (PushTriggers::default(), MailboxKey([1; 16]));
        let (started, mut pushes) = (Instant::now(), 0);
        while started.elapsed() < HOUR {
            // It writes to itself, and reads that at once.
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
        assert!((60..=60 + RATE_LIMIT_BURST).contains(&pushes), "{pushes} in an hour");
        triggers.trigger(MailboxKey([2; 16]), true);
        assert!(matches!(triggers.next(), NextAction::Mailbox(_)), "others are woken at once");
    }

    #[tokio::test(start_paused = true)]
    async fn device_disconnecting_with_pending_messages_is_triggered_later() {
        let (triggers, phone) = (PushTriggers::default(), MailboxKey([1; 16]));
        triggers.trigger(phone, true);
        assert!(matches!(triggers.next(), NextAction::Mailbox(_)));
        triggers.on_mailbox_read(&phone);
        triggers.trigger(phone, false);
        assert!(
            matches!(triggers.next(), NextAction::Wait(Some(_))),
            "it was woken for that a moment ago"
        );
        tokio::time::sleep(REPEAT_INTERVAL).await;
        assert!(matches!(triggers.next(), NextAction::Deferred(_)));
    }
}
