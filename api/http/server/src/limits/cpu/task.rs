//! Measures the tasks of clients, and tracks which client the current thread works for.

use std::{
    cell::RefCell,
    future::poll_fn,
    hash::Hash,
    panic::resume_unwind,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, Waker},
};

use bytes::Bytes;
use heliograph_cache::KeyHash;
use heliograph_cluster_api::work;
use heliograph_tasks::{PollWrapper, Supervisor};
use tokio::{runtime::Handle, time::Instant};

use super::{
    account::{Account, Resource, Usage},
    blocking::BlockingPool,
    cluster_queue::ClusterQueue,
    ledger::{Class, Ledger},
    scheduler::{Scheduler, TIME_SLICE, Ticket},
};
use crate::limits::connections::ClientAddr;

/// Number of reads for a proxied request's head that need no turn. A proxy sends the head at once,
/// and TLS reads 4 KiB at a time.
const PROXIED_HEAD_READS: u8 = 4;

/// Largest input that is parsed on a worker thread. The worst JSON of this size takes about 500 µs.
const MAX_INLINE_PARSE_BYTES: usize = 16 * 1024;

thread_local! {
    static CURRENT: RefCell<Option<CurrentPoll>> = const { RefCell::new(None) };
}

/// The CPU budget of one server.
pub(crate) struct CpuBudget {
    ledger: Ledger,
    scheduler: Arc<Scheduler>,
    blocking: Arc<BlockingPool>,
}

/// A future whose polls are charged to a client. It must be the root of its task, because a turn
/// that is granted stays reserved until the next poll.
pub(crate) struct Metered<F> {
    /// `None` during a poll, and for a task that has no client.
    task: Option<Box<ClientTask>>,
    future: F,
}

struct ClientTask {
    budget: Arc<CpuBudget>,
    client: ClientAddr,
    account: Arc<Account>,
    /// The credential of the current HTTP request, if the ledger does not know it yet.
    new_credential: Option<KeyHash>,
    ticket: Option<Arc<Ticket>>,
    /// Whether `account` has a turn for the current poll.
    is_granted: bool,
    free_reads: u8,
}

struct CurrentPoll {
    task: Box<ClientTask>,
    started_at: Instant,
    turns: u64,
}

/// Ends the current poll when dropped, so that a poll that panics is charged too.
struct PollGuard<'a> {
    home: &'a mut Option<Box<ClientTask>>,
    waker: &'a Waker,
}

impl CpuBudget {
    /// Creates a budget for the current runtime, and starts its scheduler.
    pub(crate) fn start(tasks: &Supervisor) -> Arc<Self> {
        let runtime = Handle::current().metrics();
        let blocking = Arc::new(BlockingPool::new(runtime.num_workers()));
        let scheduler = Arc::new(Scheduler::new(runtime));
        tasks.spawn_permanent("cpu-scheduler", Arc::clone(&scheduler).run());
        let cluster = Arc::new(ClusterQueue::new());
        tasks.spawn_permanent("cluster-queue", Arc::clone(&cluster).run());
        Arc::new(Self { ledger: Ledger::new(&cluster), scheduler, blocking })
    }

    /// Wraps the task of a new connection.
    pub(crate) fn meter<F>(
        self: &Arc<Self>,
        class: Class,
        client: ClientAddr,
        future: F,
    ) -> Metered<F> {
        let account = self.ledger.unidentified(class, client);
        Metered { task: Some(ClientTask::new(self, client, account)), future }
    }

    pub(crate) fn usage(&self, class: Class, client: ClientAddr) -> Usage {
        self.ledger.usage(class, client)
    }
}

impl<F: Future + Unpin> Future for Metered<F> {
    type Output = F::Output;

    fn poll(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<F::Output> {
        let Self { task, future } = self.get_mut();
        let _guard = PollGuard::enter(task, cx.waker());
        Pin::new(future).poll(cx)
    }
}

impl ClientTask {
    fn new(budget: &Arc<CpuBudget>, client: ClientAddr, account: Arc<Account>) -> Box<Self> {
        let budget = Arc::clone(budget);
        Box::new(Self {
            budget,
            client,
            account,
            new_credential: None,
            ticket: None,
            is_granted: false,
            free_reads: 0,
        })
    }

    /// Returns the state for another task of the current client.
    fn fork_current() -> Option<Box<Self>> {
        with_task(|task| Self::new(&task.budget, task.client, Arc::clone(&task.account)))
    }

    fn switch_to(&mut self, account: Arc<Account>) {
        if Arc::ptr_eq(&self.account, &account) {
            return;
        }
        // A heavy device must not work on the turns of its new, still anonymous connections.
        self.is_granted = false;
        if let Some(ticket) = self.ticket.take() {
            // The waiting parts of the task wake up, and queue again under the new account.
            self.budget.scheduler.grant(&ticket, false);
        }
        work::set_account(Some(account.clone()));
        self.account = account;
    }
}

impl CurrentPoll {
    fn poll_turn(&mut self, cx: &Context<'_>) -> Poll<()> {
        let ClientTask { budget, account, ticket, is_granted, .. } = &mut *self.task;
        let scheduler = &budget.scheduler;
        if ticket.is_none() {
            let has_time = self.turns == 0 || self.started_at.elapsed() < TIME_SLICE;
            if !(has_time && (*is_granted || scheduler.is_uncontended())) {
                if !scheduler.has_idle_worker() {
                    *ticket = scheduler.enqueue(account);
                }
                if ticket.is_none() && !has_time {
                    cx.waker().wake_by_ref();
                    return Poll::Pending;
                }
            }
        }
        if let Some(ticket) = ticket {
            ticket.register(cx.waker());
            return Poll::Pending;
        }
        self.turns += 1;
        Poll::Ready(())
    }
}

impl<'a> PollGuard<'a> {
    /// Starts a poll. Does nothing inside another client task, which already pays for the time.
    fn enter(home: &'a mut Option<Box<ClientTask>>, waker: &'a Waker) -> Option<Self> {
        let mut task = home.take_if(|_| CURRENT.with_borrow(Option::is_none))?;
        task.is_granted = task.budget.scheduler.redeem(&mut task.ticket);
        work::set_account(Some(task.account.clone()));
        CURRENT.set(Some(CurrentPoll { task, started_at: Instant::now(), turns: 0 }));
        Some(Self { home, waker })
    }
}

impl Drop for PollGuard<'_> {
    fn drop(&mut self) {
        let Some(CurrentPoll { task, started_at, turns, .. }) = CURRENT.take() else { return };
        work::set_account(None);
        let time = started_at.elapsed();
        task.account.charge(Resource::Async, Usage { time, turns });
        task.budget.scheduler.record(time);
        // The task must run and release its turn even if the future that asked for it is gone.
        if let Some(ticket) = &task.ticket {
            ticket.register(self.waker);
        }
        *self.home = Some(task);
    }
}

/// Waits until the current client may do more work. Do not call this function while you hold a lock
/// or a permit that other clients need.
pub async fn turn() {
    poll_fn(|cx| poll_turn(cx)).await;
}

/// Charges the current connection or proxied request to a verified device, account or gateway.
/// All identities in a network divide that network's share.
pub fn identify(identity: impl Hash) {
    with_task(|task| {
        let device = task.budget.ledger.device(task.client, identity);
        if let Some(credential) = task.new_credential.take() {
            task.budget.ledger.remember_credential(credential, &device);
        }
        task.switch_to(device);
    });
}

/// Wraps a task that is about to be spawned, so that the current client pays for its CPU time and
/// for the memory of its transactions.
pub fn inherit<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let future = Box::pin(work::Memory::current().scope(future));
    Metered { task: ClientTask::fork_current(), future }
}

/// Runs a computation on a blocking thread, and charges it to the current client. `work` must not
/// wait for I/O, because all clients share a few threads.
///
/// # Panics
/// Panics if `work` panics.
pub async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let current = with_task(|task| (Arc::clone(&task.budget.blocking), Arc::clone(&task.account)));
    let (pool, account) = current.unwrap_or_else(|| (BlockingPool::new(1).into(), Arc::default()));
    let result = pool.submit(&account, work).await.expect("the pool runs every awaited job");
    result.unwrap_or_else(|panic| resume_unwind(panic))
}

/// Runs `parser` on a client's input. Large input is parsed with [`run_blocking`].
pub async fn parse<T: Send + 'static>(
    input: Bytes,
    parser: impl FnOnce(&[u8]) -> T + Send + 'static,
) -> T {
    if input.len() <= MAX_INLINE_PARSE_BYTES {
        return parser(&input);
    }
    run_blocking(move || parser(&input)).await
}

/// Like [`inherit`], for the jobs of a [`Supervisor`].
pub(crate) fn inherit_in_job() -> Option<PollWrapper> {
    let mut task = Some(ClientTask::fork_current()?);
    Some(Box::new(move |waker, poll| {
        let _guard = PollGuard::enter(&mut task, waker);
        poll();
    }))
}

pub(crate) fn poll_turn(cx: &Context<'_>) -> Poll<()> {
    CURRENT.with_borrow_mut(|poll| poll.as_mut().map_or(Poll::Ready(()), |poll| poll.poll_turn(cx)))
}

/// Like [`poll_turn`], for a read from the connection's socket.
pub(super) fn poll_read_turn(cx: &Context<'_>) -> Poll<()> {
    let use_free_read =
        |task: &mut ClientTask| task.free_reads.checked_sub(1).map(|left| task.free_reads = left);
    with_task(use_free_read).flatten().map_or_else(|| poll_turn(cx), Poll::Ready)
}

/// Lets a trusted proxy send the next request's head without a turn. The head names the client
/// that has to wait, which may differ from the client of the previous request.
pub(crate) fn expect_proxied_request() {
    with_task(|task| task.free_reads = PROXIED_HEAD_READS);
}

/// Selects the account for an HTTP request. `forwarded` is the client behind a trusted proxy.
pub(crate) fn start_request(
    class: Class,
    forwarded: Option<ClientAddr>,
    credential: Option<&[u8]>,
) {
    with_task(|task| {
        (task.client, task.free_reads) = (forwarded.unwrap_or(task.client), 0);
        let ledger = &task.budget.ledger;
        let credential = credential.map(|bytes| ledger.hash_credential(task.client, bytes));
        let device = credential.and_then(|credential| ledger.device_with_credential(credential));
        task.new_credential = credential.filter(|_| device.is_none());
        if let Some(account) = device.or_else(|| Some(ledger.unidentified(class, forwarded?))) {
            task.switch_to(account);
        }
    });
}

/// Returns the current client's account. Outside a client's task, returns one that is served first.
pub(crate) fn current_account() -> Arc<Account> {
    with_task(|task| Arc::clone(&task.account)).unwrap_or_default()
}

fn with_task<T>(use_task: impl FnOnce(&mut ClientTask) -> T) -> Option<T> {
    CURRENT.with_borrow_mut(|poll| poll.as_mut().map(|poll| use_task(&mut poll.task)))
}
