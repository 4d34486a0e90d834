//! Waits for blocking work and log writes in a way that keeps simulations deterministic.

use std::{any::Any, time::Duration};

use heliograph_storage::{Error, LogStore, WriteCallback};
use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::oneshot,
    time::Instant,
};

/// Runs `work` on Tokio's blocking thread pool.
///
/// On a single-threaded runtime, `work` runs inline. Simulations use that runtime with in-memory
/// disks, and must be reproducible from their seed.
///
/// # Panics
/// Resumes the panic if `work` panics.
pub(crate) async fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let value = spawn_boxed(Box::new(move || Box::new(work()))).await;
    *value.downcast().expect("`work` returns a `T`")
}

/// Hides the types of the closure and its result, because Tokio's task code is compiled for each.
async fn spawn_boxed(work: Box<dyn FnOnce() -> Box<dyn Any + Send> + Send>) -> Box<dyn Any + Send> {
    if Handle::current().runtime_flavor() == RuntimeFlavor::CurrentThread {
        return work();
    }
    match tokio::task::spawn_blocking(work).await {
        Ok(value) => value,
        Err(error) => std::panic::resume_unwind(error.into_panic()),
    }
}

/// Runs `work` like [`spawn_blocking`], and also returns the time that it took.
///
/// Background tasks pause for a multiple of this time. It excludes the waits for a thread before
/// and after `work`, because on a busy node those waits are much longer than a small step of work.
///
/// # Panics
/// Resumes the panic if `work` panics.
pub(crate) async fn spawn_blocking_timed<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> (T, Duration) {
    spawn_blocking(|| {
        let started = Instant::now();
        (work(), started.elapsed())
    })
    .await
}

/// Runs a write on the log store and waits until the write is durable.
pub(crate) async fn write_durably(
    store: &dyn LogStore,
    write: impl FnOnce(&dyn LogStore, WriteCallback),
) -> Result<(), Error> {
    let (result_tx, result_rx) = oneshot::channel();
    // Ignore a failure to send the result. The receiver is dropped only when the node is shutting
    // down.
    write(store, Box::new(move |result| drop(result_tx.send(result))));
    result_rx.await.unwrap_or(Err(Error::Closed))
}

#[cfg(test)]
mod tests {
    use std::thread::sleep;

    use tokio::runtime::Builder;

    use super::*;

    #[test]
    #[expect(clippy::disallowed_methods, reason = "the test occupies a blocking thread")]
    fn work_time_excludes_the_wait_for_a_thread() {
        const WAIT: Duration = Duration::from_millis(100);
        const WORK: Duration = Duration::from_millis(10);
        let runtime = Builder::new_multi_thread().max_blocking_threads(1).build().unwrap();
        let started = Instant::now();
        runtime.spawn_blocking(|| sleep(WAIT));
        let ((), work_time) = runtime.block_on(spawn_blocking_timed(|| sleep(WORK)));
        assert!((WORK..=started.elapsed() - WAIT).contains(&work_time), "{work_time:?}");
    }
}
