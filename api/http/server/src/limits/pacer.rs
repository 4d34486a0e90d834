//! Paces logins, so that a reconnect storm on one node does not flood the other nodes.
//!
//! The CPU budget sees only the work of this node, but a login mostly loads a shard's leader. A
//! [`Pacer`] lets only a few logins wait for leaders at a time, so the pace follows their load.
//! `docs/design/fairness.md#logins` explains the design.

use std::{pin::pin, sync::Arc, time::Duration};

use parking_lot::Mutex;
use tokio::{runtime::Handle, sync::oneshot, task::yield_now, time::timeout};

use super::cpu::{account::Resource, fair_queue::FairQueue, task::current_account};

/// Number of concurrent steps per worker thread. Fewer permits make a reconnect storm last longer,
/// and more permits increase the latency of other clients.
const PERMITS_PER_WORKER: usize = 4;
/// Time for which a step keeps its permit while it waits for another node, so that a busy peer also
/// slows the pace. Distant or unavailable peers can reduce the pace of an idle node to about 800
/// steps per second and worker thread, which is close to what a CPU core can serve.
const MAX_HOLD: Duration = Duration::from_millis(5);
/// Maximum wait for a permit. A longer queue would mostly hold clients that have already given up.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// A queue for one expensive step of connection setup. The clients that have used the least CPU time
/// go first. Clones share the queue.
#[derive(Clone)]
pub struct Pacer(Arc<Mutex<State>>);

struct State {
    free_permits: usize,
    waiters: FairQueue<oneshot::Sender<Permit>>,
}

/// The right to run a step. It passes to the next waiter when dropped.
struct Permit(Option<Pacer>);

impl Drop for Permit {
    fn drop(&mut self) {
        while let Some(pacer) = self.0.take() {
            let mut state = pacer.0.lock();
            let Some(waiter) = state.waiters.pop() else {
                state.free_permits += 1;
                return;
            };
            drop(state);
            self.0 = waiter.send(Self(Some(pacer))).err().and_then(|mut unused| unused.0.take());
        }
    }
}

impl Pacer {
    /// Creates a pacer that is sized for the worker threads of the current runtime.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn for_current_runtime() -> Self {
        let workers = Handle::current().metrics().num_workers();
        let waiters = FairQueue::new(Resource::Async);
        Self(Arc::new(Mutex::new(State { free_permits: workers * PERMITS_PER_WORKER, waiters })))
    }

    async fn acquire(&self) -> Option<Permit> {
        let (sender, permit) = oneshot::channel();
        {
            let mut state = self.0.lock();
            if state.free_permits > 0 {
                state.free_permits -= 1;
                return Some(Permit(Some(self.clone())));
            }
            state.waiters.push(&current_account(), sender);
        }
        timeout(MAX_WAIT, permit).await.ok()?.ok()
    }

    /// Waits for a permit, and then runs `step`. Returns `None` without running `step` if the wait
    /// takes more than 10 s.
    ///
    /// The returned future must be polled whenever it is woken, or else it keeps its permit.
    pub async fn run<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let permit = self.acquire().await?;
        yield_now().await;
        let mut step = pin!(step);
        let result = timeout(MAX_HOLD, &mut step).await;
        drop(permit);
        match result {
            Ok(output) => Some(output),
            Err(_elapsed) => Some(step.await),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::{
        task::JoinSet,
        time::{Instant, sleep},
    };

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn other_task_waits_for_only_a_few_steps_of_a_burst() {
        const STEPS: usize = 1000;
        let (pacer, done) = (Pacer::for_current_runtime(), Arc::new(AtomicUsize::new(0)));
        let (mut tasks, started) = (JoinSet::new(), Instant::now());
        for _ in 0..STEPS {
            let (pacer, done) = (pacer.clone(), Arc::clone(&done));
            tasks.spawn(async move {
                pacer.run(async { done.fetch_add(1, Ordering::Relaxed) }).await.unwrap();
            });
        }
        tasks.spawn(async move {
            let mut seen = 0;
            while seen < STEPS {
                let before = std::mem::replace(&mut seen, done.load(Ordering::Relaxed));
                assert!(
                    seen - before <= 2 * PERMITS_PER_WORKER,
                    "{} steps in a row",
                    seen - before
                );
                yield_now().await;
            }
        });
        tasks.join_all().await;
        assert_eq!(started.elapsed(), Duration::ZERO);
    }

    #[tokio::test(start_paused = true)]
    async fn slow_steps_release_their_permits_and_long_queue_is_shed() {
        let (pacer, started) = (Pacer::for_current_runtime(), Instant::now());
        let capacity = PERMITS_PER_WORKER * MAX_WAIT.div_duration_f64(MAX_HOLD) as usize;
        let mut tasks = JoinSet::new();
        for _ in 0..2 * capacity {
            let pacer = pacer.clone();
            tasks.spawn(async move { pacer.run(sleep(MAX_WAIT)).await });
        }
        let finished = tasks.join_all().await.into_iter().flatten().count();
        assert!(finished.abs_diff(capacity) <= PERMITS_PER_WORKER, "{finished} of {capacity}");
        assert!(started.elapsed() <= 2 * MAX_WAIT + MAX_HOLD, "{:?}", started.elapsed());
    }
}
