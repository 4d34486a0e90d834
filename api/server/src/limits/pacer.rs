//! Paces the setup of new connections, so that a reconnect storm does not stall existing ones.
//!
//! Tokio runs ready tasks in FIFO order. If 10,000 clients connect at once, every step of Raft and
//! of an existing connection waits behind all of their work. A [`Pacer`] moves that backlog out of
//! Tokio's run queue: only a few new connections hold a permit, and each of them first lets the
//! other ready tasks run. The pace therefore follows the node's load.
//! `docs/adr/0032-client-workloads.md` has the measurements.

use std::{pin::pin, sync::Arc, time::Duration};

use tokio::{runtime::Handle, sync::Semaphore, task::yield_now, time::timeout};

/// Number of concurrent steps per worker thread. Fewer permits make a reconnect storm last longer,
/// and more permits increase the latency of other clients.
const PERMITS_PER_WORKER: usize = 4;
/// Time for which a step keeps its permit while it waits for another node, so that a busy peer also
/// slows the pace. Distant or unavailable peers can reduce the pace of an idle node to about 800
/// steps per second and worker thread, which is close to what a CPU core can serve.
const MAX_HOLD: Duration = Duration::from_millis(5);
/// Maximum wait for a permit. A longer queue would mostly hold clients that have already given up.
const MAX_WAIT: Duration = Duration::from_secs(10);

/// A FIFO queue for one expensive step of connection setup. Clones share the queue.
#[derive(Clone, Debug)]
pub struct Pacer {
    permits: Arc<Semaphore>,
}

impl Pacer {
    /// Creates a pacer that is sized for the worker threads of the current runtime.
    ///
    /// # Panics
    /// Panics if called outside a Tokio runtime.
    pub fn for_current_runtime() -> Self {
        let workers = Handle::current().metrics().num_workers();
        Self { permits: Arc::new(Semaphore::new(workers * PERMITS_PER_WORKER)) }
    }

    /// Waits for a permit, and then runs `step`. Returns `None` without running `step` if the wait
    /// takes more than 10 s.
    ///
    /// The returned future must be polled whenever it is woken, or else it keeps its permit. Do not
    /// await it in a task that a [`CpuBudget`](crate::CpuBudget) can pause.
    pub async fn run<T>(&self, step: impl Future<Output = T>) -> Option<T> {
        let permit = timeout(MAX_WAIT, self.permits.acquire()).await.ok()?.ok()?;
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
