//! Grants turns in rounds, and lets all other ready tasks run between two rounds.
//!
//! Tokio runs ready tasks in FIFO order, so the backlog of client work must wait outside its run
//! queue. No timer is involved: a round starts as soon as the other tasks have run.

use std::{
    collections::VecDeque,
    iter::from_fn,
    sync::{
        Arc, Weak,
        atomic::{AtomicBool, AtomicU64, Ordering::Relaxed},
    },
    task::Waker,
    time::Duration,
};

use metrics::counter;
use parking_lot::Mutex;
use tokio::{runtime::RuntimeMetrics, sync::Notify, task::yield_now, time::Instant};

use super::{
    account::{Account, Resource},
    fair_queue::FairQueue,
};
use crate::metrics::THROTTLED;

/// Client work per worker thread and round, and the length of a turn. A message needs about five
/// task wakeups, and each can wait for one round. Shorter rounds would make batches too small.
///
/// A development build is about 10 times slower, so it needs longer rounds for the same batches.
/// Unit tests simulate their CPU time, and use the value of the release build.
pub(super) const TIME_SLICE: Duration =
    Duration::from_micros(if cfg!(all(debug_assertions, not(test))) { 2_500 } else { 250 });
/// Maximum turns per worker thread and round. This many small frames fill a time slice.
const MAX_TURNS_PER_WORKER: u64 = 16;
/// Shortest wait that the metric counts. Shorter waits also occur on a lightly loaded node.
const MIN_COUNTED_WAIT: Duration = Duration::from_millis(1);

/// A task's place in the queue. Dropping the ticket gives up the place.
pub(super) struct Ticket {
    queued_at: Instant,
    state: Mutex<TicketState>,
}

enum TicketState {
    /// Holds one waker for each part of the task that needs the turn.
    Waiting(Vec<Waker>),
    Granted {
        /// Whether the turn is valid even if earlier turns overrun the round. The lightest clients
        /// get such turns, so every round makes progress.
        is_guaranteed: bool,
        _unused_turn: Arc<()>,
    },
}

/// The queue of tasks that wait for a turn on the async worker threads.
pub(super) struct Scheduler {
    runtime: RuntimeMetrics,
    workers: u64,
    /// Nanoseconds of client work in the current round.
    spent_ns: AtomicU64,
    has_waiters: AtomicBool,
    /// `None` after shutdown, when connections finish their work without turns.
    queue: Mutex<Option<FairQueue<Weak<Ticket>>>>,
    /// The tasks in `queue` whose networks are light. Each round has extra turns for them, because
    /// their class can wait long while it pays for the unfinished work of a heavy network.
    light: Mutex<VecDeque<(Arc<Account>, Weak<Ticket>)>>,
    first_waiter: Notify,
    /// Has one more reference for each task that got a turn and has not run yet.
    unused_turns: Arc<()>,
}

/// Releases all waiting tasks when dropped.
struct StopGuard(Arc<Scheduler>);

impl Ticket {
    /// Wakes `waker` when the turn is granted.
    pub(super) fn register(&self, waker: &Waker) {
        match &mut *self.state.lock() {
            TicketState::Waiting(wakers) if wakers.iter().any(|known| known.will_wake(waker)) => {}
            TicketState::Waiting(wakers) => wakers.push(waker.clone()),
            TicketState::Granted { .. } => waker.wake_by_ref(),
        }
    }
}

impl Scheduler {
    pub(super) fn new(runtime: RuntimeMetrics) -> Self {
        Self {
            workers: runtime.num_workers() as u64,
            runtime,
            spent_ns: AtomicU64::new(0),
            has_waiters: AtomicBool::new(false),
            queue: Mutex::new(Some(FairQueue::new(Resource::Async))),
            light: Mutex::default(),
            first_waiter: Notify::new(),
            unused_turns: Arc::default(),
        }
    }

    pub(super) fn record(&self, time: Duration) {
        self.spent_ns.fetch_add(time.as_nanos() as u64, Relaxed);
    }

    /// Returns `true` if no task waits and the current round has time left.
    pub(super) fn is_uncontended(&self) -> bool {
        !self.has_waiters.load(Relaxed) && self.spent_ns.load(Relaxed) < self.round_ns()
    }

    /// Returns `true` if another worker thread has nothing to do.
    pub(super) fn has_idle_worker(&self) -> bool {
        let is_parked = |worker| self.runtime.worker_park_unpark_count(worker) % 2 == 1;
        self.workers > 1 && (0..self.workers as usize).any(is_parked)
    }

    /// Queues a task. Returns `None` after shutdown.
    pub(super) fn enqueue(&self, account: &Arc<Account>) -> Option<Arc<Ticket>> {
        let state = Mutex::new(TicketState::Waiting(Vec::new()));
        let ticket = Arc::new(Ticket { queued_at: Instant::now(), state });
        let mut queue = self.queue.lock();
        queue.as_mut()?.push(account, Arc::downgrade(&ticket));
        if account.is_in_light_network() {
            self.light.lock().push_back((Arc::clone(account), Arc::downgrade(&ticket)));
        }
        if !self.has_waiters.swap(true, Relaxed) {
            self.first_waiter.notify_one();
        }
        Some(ticket)
    }

    /// Clears `ticket` if its wait is over. Returns `true` if the task has a turn now.
    pub(super) fn redeem(&self, ticket: &mut Option<Arc<Ticket>>) -> bool {
        let Some(queued) = ticket else { return false };
        let TicketState::Granted { is_guaranteed, .. } = *queued.state.lock() else { return false };
        record_wait(queued.queued_at.elapsed());
        *ticket = None;
        is_guaranteed || self.spent_ns.load(Relaxed) < 2 * self.round_ns()
    }

    /// Ends the wait of `ticket`, and wakes its task.
    pub(super) fn grant(&self, ticket: &Ticket, is_guaranteed: bool) {
        let granted =
            TicketState::Granted { is_guaranteed, _unused_turn: Arc::clone(&self.unused_turns) };
        let previous = std::mem::replace(&mut *ticket.state.lock(), granted);
        if let TicketState::Waiting(wakers) = previous {
            wakers.into_iter().for_each(Waker::wake);
        }
    }

    /// Runs rounds until the returned future is dropped.
    pub(super) fn run(self: Arc<Self>) -> impl Future<Output = ()> {
        let guard = StopGuard(self);
        async move {
            let this = &guard.0;
            let mut turns = this.workers;
            loop {
                if !this.has_waiters.load(Relaxed) {
                    this.first_waiter.notified().await;
                }
                // Tokio first runs the other ready tasks, and polls the sockets and timers.
                yield_now().await;
                // The cost of a turn is not known in advance, so estimate it from the last round.
                let fitting = turns * this.round_ns() / this.spent_ns.swap(0, Relaxed).max(1);
                turns =
                    fitting.clamp(this.workers, MAX_TURNS_PER_WORKER * this.workers).min(2 * turns);
                this.start_round(turns as usize);
            }
        }
    }

    fn start_round(&self, turns: usize) {
        let turns = turns.saturating_sub(Arc::strong_count(&self.unused_turns) - 1);
        let mut tickets = Vec::new();
        if let Some(queue) = &mut *self.queue.lock() {
            tickets.extend(pop_tickets(queue).take(turns));
            self.has_waiters.store(!queue.is_empty(), Relaxed);
        }
        for (rank, ticket) in (0..).zip(tickets) {
            self.grant(&ticket, rank < self.workers);
        }
        from_fn(|| self.light.lock().pop_front())
            .filter_map(|(account, ticket)| {
                ticket.upgrade().filter(|_| account.is_in_light_network())
            })
            .filter(|ticket| matches!(*ticket.state.lock(), TicketState::Waiting(_)))
            .take(self.workers as usize)
            .for_each(|ticket| self.grant(&ticket, true));
    }

    fn round_ns(&self) -> u64 {
        self.workers * TIME_SLICE.as_nanos() as u64
    }
}

impl Drop for StopGuard {
    fn drop(&mut self) {
        let Some(mut queue) = self.0.queue.lock().take() else { return };
        pop_tickets(&mut queue).for_each(|ticket| self.0.grant(&ticket, true));
    }
}

/// Counts a client's wait for CPU time, if it was long enough to indicate saturation.
pub(super) fn record_wait(wait: Duration) {
    if wait >= MIN_COUNTED_WAIT {
        counter!(THROTTLED).increment(1);
    }
}

fn pop_tickets(queue: &mut FairQueue<Weak<Ticket>>) -> impl Iterator<Item = Arc<Ticket>> {
    from_fn(|| queue.pop()).filter_map(|ticket| ticket.upgrade())
}
