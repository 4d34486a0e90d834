//! Per-frontend CPU limit.
//!
//! All frontends share the worker threads with Raft and with each other. A [`CpuBudget`] measures
//! how long the tasks of one frontend occupy those threads, and delays the tasks once the frontend
//! has used its share. One client address may use half of that share, so that a single hostile
//! client does not slow down the frontend's other clients.
//!
//! The cost of a task is the time that its polls take. A poll cannot be interrupted, so a frontend
//! must still yield regularly.

use std::{
    collections::HashMap, future::poll_fn, pin::pin, sync::Arc, task::ready, time::Duration,
};

use futures_util::future::BoxFuture;
use metrics::{Counter, counter};
use parking_lot::Mutex;
use tokio::{
    runtime::Handle,
    sync::{Mutex as AsyncMutex, MutexGuard},
    time::{Instant, sleep},
};

use crate::{ClientAddr, metrics::THROTTLED};

/// Sets the size of the largest burst of CPU usage. A frontend or client can save up its unused CPU
/// allowance for at most this duration, so that short bursts of work run without delay.
const BURST_WINDOW: Duration = Duration::from_secs(1);
/// Maximum CPU time charged for polling a future once. If a poll takes longer, the process was
/// suspended, and the client should not be charged for that time.
const MAX_POLL_COST: Duration = Duration::from_millis(200);
/// Minimum size of the table of per-address CPU usage before idle addresses are removed from it. A
/// table of this size uses about 150 KiB.
const MIN_SWEEP_SIZE: usize = 1024;

/// The CPU budget of one frontend. Clones share the budget. The default has no limit.
#[derive(Clone, Default)]
pub struct CpuBudget(Option<Arc<FrontendBudget>>);

struct FrontendBudget {
    bucket: Bucket,
    clients: Mutex<ClientBuckets>,
    throttled: Counter,
}

/// The recent CPU usage of each client address that has a running task or recently had one. The
/// connection limits keep the number of these addresses bounded.
#[derive(Default)]
struct ClientBuckets {
    buckets: HashMap<ClientAddr, Arc<Bucket>>,
    /// When `buckets` reaches this number of entries, the entries of idle addresses are removed.
    sweep_at: usize,
}

/// Limits CPU usage with the leaky bucket algorithm. Used CPU time fills the bucket, and it drains
/// at the allowed rate.
struct Bucket {
    /// The allowed average CPU usage, as a number of fully busy threads. For example, 0.5 is half
    /// of one thread.
    threads: f64,
    /// The time at which all CPU time charged so far will have drained from this leaky bucket.
    empty_at: Mutex<Instant>,
    /// FIFO queue of delayed tasks. Only the task at its head sleeps on a timer.
    queue: AsyncMutex<()>,
}

/// The two CPU limits that apply to a task: the limit of its frontend and the limit of its client
/// address.
struct Account {
    frontend: Arc<FrontendBudget>,
    client: Arc<Bucket>,
}

impl CpuBudget {
    /// Creates a budget of `percent` of the current runtime's worker threads. 100 means no limit.
    pub(crate) fn new(frontend: &'static str, percent: u8) -> Self {
        let throttled = counter!(THROTTLED, "frontend" => frontend);
        throttled.increment(0);
        if percent >= 100 {
            return Self(None);
        }
        let workers = Handle::current().metrics().num_workers() as f64;
        let bucket = Bucket::new(workers * f64::from(percent.max(1)) / 100.0);
        Self(Some(Arc::new(FrontendBudget { bucket, clients: Mutex::default(), throttled })))
    }

    /// Wraps `task` so that its CPU time counts toward this budget and toward the CPU limit of
    /// `client`. The task is paused while either limit is exceeded.
    ///
    /// The returned future must be polled whenever it is woken, for example by spawning it. Do not
    /// await the future inside another CPU-limited task. Paused tasks wait in a queue, so a future
    /// that is not polled would block all tasks behind it.
    pub fn limit(
        &self,
        client: ClientAddr,
        mut task: BoxFuture<'static, ()>,
    ) -> BoxFuture<'static, ()> {
        let Some(account) = self.account(client) else { return task };
        Box::pin(async move {
            let mut waiting = None;
            poll_fn(|cx| {
                if waiting.is_none() && !account.delay().is_zero() {
                    waiting = Some(Box::pin(account.wait_in_queue()));
                }
                let _queue_guard = match &mut waiting {
                    Some(waiting) => Some(ready!(waiting.as_mut().poll(cx))),
                    None => None,
                };
                waiting = None;
                account.measure(|| task.as_mut().poll(cx))
            })
            .await;
        })
    }

    /// Delays an HTTP request until the frontend and the client are within their CPU limits. Then
    /// runs `handler` and counts its CPU time toward both limits.
    ///
    /// Unlike other CPU-limited tasks, an HTTP request sleeps instead of waiting in a queue. This
    /// is because the HTTP server may stop polling a handler, and that handler would then block the
    /// whole queue.
    pub(crate) async fn limit_request<T>(
        &self,
        client: Option<ClientAddr>,
        handler: impl Future<Output = T>,
    ) -> T {
        let mut handler = pin!(handler);
        let Some(account) = client.and_then(|client| self.account(client)) else {
            return handler.await;
        };
        let delay = account.delay();
        if !delay.is_zero() {
            account.frontend.throttled.increment(1);
            sleep(delay).await;
        }
        poll_fn(|cx| account.measure(|| handler.as_mut().poll(cx))).await
    }

    /// Returns `true` if this budget has a limit.
    pub(crate) fn is_limited(&self) -> bool {
        self.0.is_some()
    }

    fn account(&self, client: ClientAddr) -> Option<Account> {
        let frontend = self.0.as_ref()?;
        let mut clients = frontend.clients.lock();
        if clients.buckets.len() >= clients.sweep_at {
            // Remove idle addresses, but keep those with recent CPU usage. Otherwise a client could
            // reset its CPU usage by reconnecting.
            let now = Instant::now();
            clients
                .buckets
                .retain(|_, bucket| Arc::strong_count(bucket) > 1 || *bucket.empty_at.lock() > now);
            clients.sweep_at = MIN_SWEEP_SIZE.max(2 * clients.buckets.len());
        }
        // Limit one client address to half of the frontend's CPU limit. If the operator has marked
        // the address as shared by many users, allow the frontend's whole limit.
        let threads = frontend.bucket.threads * f64::from(client.scale_limit(1).min(2)) / 2.0;
        let bucket = clients.buckets.entry(client).or_insert_with(|| Bucket::new(threads).into());
        Some(Account { frontend: Arc::clone(frontend), client: Arc::clone(bucket) })
    }
}

impl Account {
    fn delay(&self) -> Duration {
        self.client.delay().max(self.frontend.bucket.delay())
    }

    /// Waits until the CPU limits allow the task to be polled once.
    ///
    /// The task waits first in the queue of its client address, then in the queue of the frontend.
    /// Each address therefore has at most one task in the frontend's queue, and an address with
    /// many tasks gets no advantage.
    async fn wait_in_queue(&self) -> [MutexGuard<'_, ()>; 2] {
        self.frontend.throttled.increment(1);
        [self.client.wait().await, self.frontend.bucket.wait().await]
    }

    fn measure<T>(&self, poll: impl FnOnce() -> T) -> T {
        let start = Instant::now();
        let result = poll();
        let cost = start.elapsed().min(MAX_POLL_COST);
        self.client.charge(start, cost);
        self.frontend.bucket.charge(start, cost);
        result
    }
}

impl Bucket {
    fn new(threads: f64) -> Self {
        Self { threads, empty_at: Mutex::new(Instant::now()), queue: AsyncMutex::new(()) }
    }

    fn charge(&self, start: Instant, cost: Duration) {
        let mut empty_at = self.empty_at.lock();
        *empty_at = start.max(*empty_at) + cost.div_f64(self.threads);
    }

    /// Returns how long tasks must wait until the CPU usage is within the limit again.
    fn delay(&self) -> Duration {
        let limit = Instant::now() + BURST_WINDOW;
        self.empty_at.lock().saturating_duration_since(limit)
    }

    /// Waits until this task is first in the queue of paused tasks, then sleeps until the CPU usage
    /// is within the limit.
    ///
    /// CPU time that is charged during the sleep does not extend it, but delays the next task. This
    /// ensures that every task eventually runs.
    async fn wait(&self) -> MutexGuard<'_, ()> {
        let head = self.queue.lock().await;
        let delay = self.delay();
        if !delay.is_zero() {
            sleep(delay).await;
        }
        head
    }
}

#[cfg(test)]
mod tests {
    use std::{
        net::IpAddr,
        sync::atomic::{AtomicU32, Ordering::Relaxed},
    };

    use tokio::time::advance;

    use super::*;

    /// Simulated CPU time for one poll of a test task. The task simulates using this time by
    /// advancing Tokio's paused clock.
    const POLL: Duration = Duration::from_millis(5);
    const RUN: Duration = Duration::from_secs(60);

    fn client(number: u16) -> ClientAddr {
        let [high, low] = number.to_be_bytes();
        IpAddr::from([10, 0, high, low]).into()
    }

    /// Spawns the given number of CPU-limited tasks, which are always busy. Returns a function that
    /// reports the total CPU time of these tasks, as a percentage of the test duration `RUN`.
    fn spawn_busy(
        budget: &CpuBudget,
        client: ClientAddr,
        tasks: usize,
    ) -> impl Fn() -> f64 + use<> {
        let polls = Arc::new(AtomicU32::new(0));
        for _ in 0..tasks {
            let polls = Arc::clone(&polls);
            let task = async move {
                loop {
                    polls.fetch_add(1, Relaxed);
                    advance(POLL).await;
                }
            };
            tokio::spawn(budget.limit(client, Box::pin(task)));
        }
        move || 100.0 * (POLL * polls.load(Relaxed)).div_duration_f64(RUN)
    }

    #[tokio::test(start_paused = true)]
    async fn addresses_share_limit_equally_regardless_of_task_count() {
        let budget = CpuBudget::new("test", 24);
        let used = [(1, 1), (2, 1), (3, 10), (4, 640)]
            .map(|(number, tasks)| spawn_busy(&budget, client(number), tasks));
        sleep(RUN).await;
        let used = used.map(|used| used());
        assert!((23.0..25.0).contains(&used.iter().sum::<f64>()), "{used:?}");
        assert!(used.iter().all(|used| (4.0..8.0).contains(used)), "{used:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn hostile_address_gets_half_share_without_delaying_others() {
        let budget = CpuBudget::new("test", 24);
        let used = spawn_busy(&budget, client(1), 640);
        sleep(RUN).await;
        assert!((11.0..13.0).contains(&used()), "{}", used());
        let start = Instant::now();
        budget.limit(client(2), Box::pin(async {})).await;
        assert_eq!(start.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn limit_applies_across_separate_requests() {
        let (budget, start) = (CpuBudget::new("test", 20), Instant::now());
        for _ in 0..200 {
            budget.limit_request(Some(client(1)), advance(POLL)).await;
        }
        // The requests use 1 s of CPU time in total. One client may use half of the frontend's 20%
        // limit, so the requests would take 10 s. The allowed burst saves 1 s, which leaves about 9
        // s.
        assert!((8.5..9.5).contains(&start.elapsed().as_secs_f64()), "{:?}", start.elapsed());
    }

    #[tokio::test(start_paused = true)]
    async fn cost_of_poll_during_process_suspension_is_capped() {
        let budget = CpuBudget::new("test", 20);
        budget.limit_request(Some(client(1)), advance(RUN)).await;
        assert_eq!(budget.account(client(1)).unwrap().delay(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn sweep_removes_idle_addresses_and_keeps_debtors() {
        let budget = CpuBudget::new("test", 20);
        budget.limit_request(Some(client(0)), advance(MAX_POLL_COST)).await;
        (1..10_000).for_each(|number| drop(budget.account(client(number))));
        assert!(budget.0.as_ref().unwrap().clients.lock().buckets.len() <= MIN_SWEEP_SIZE);
        assert!(!budget.account(client(0)).unwrap().delay().is_zero());
    }
}
