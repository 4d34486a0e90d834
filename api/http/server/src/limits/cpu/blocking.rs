//! Runs the long computations of clients on a few blocking threads, lightest client first.

use std::{
    panic::{AssertUnwindSafe, catch_unwind},
    sync::Arc,
};

use parking_lot::Mutex;
use tokio::{sync::oneshot, time::Instant};

use super::{
    account::{Account, Resource, Usage},
    fair_queue::FairQueue,
    scheduler::record_wait,
};

/// A queue of computations and the threads that run them.
pub(super) struct BlockingPool(Mutex<State>);

struct State {
    jobs: FairQueue<Box<dyn FnOnce() + Send>>,
    free_threads: usize,
}

impl BlockingPool {
    /// Creates a pool that leaves one core to the async workers, if the node has more than one.
    pub(super) fn new(workers: usize) -> Self {
        let free_threads = (workers - 1).max(1);
        Self(Mutex::new(State { jobs: FairQueue::new(Resource::Blocking), free_threads }))
    }

    /// Queues `work`. It is skipped if the returned receiver is dropped before it starts.
    pub(super) fn submit<T: Send + 'static>(
        self: &Arc<Self>,
        account: &Arc<Account>,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> oneshot::Receiver<std::thread::Result<T>> {
        let ((sender, receiver), payer) = (oneshot::channel(), Arc::clone(account));
        let queued_at = Instant::now();
        let job = Box::new(move || {
            if sender.is_closed() {
                return;
            }
            let started_at = Instant::now();
            record_wait(started_at - queued_at);
            let result = catch_unwind(AssertUnwindSafe(work));
            payer.charge(Resource::Blocking, Usage { time: started_at.elapsed(), turns: 1 });
            drop(sender.send(result));
        });
        self.push(account, job);
        receiver
    }

    fn push(self: &Arc<Self>, account: &Arc<Account>, job: Box<dyn FnOnce() + Send>) {
        let mut state = self.0.lock();
        state.jobs.push(account, job);
        if state.free_threads > 0 {
            state.free_threads -= 1;
            drop(state);
            let this = Arc::clone(self);
            tokio::task::spawn_blocking(move || this.run_until_empty());
        }
    }

    fn run_until_empty(&self) {
        let mut state = self.0.lock();
        while let Some(job) = state.jobs.pop() {
            parking_lot::MutexGuard::unlocked(&mut state, job);
        }
        state.free_threads += 1;
    }
}
