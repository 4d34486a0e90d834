//! The settings of a node's Tokio runtime.

use std::time::Duration;

use tokio::runtime::Builder;

/// The time after which an idle thread of the blocking pool exits.
///
/// Tokio wakes the thread that has been idle the longest, so every task within this time keeps
/// another thread alive. With Tokio's default of 10 s, only 10 tasks per second keep 100 threads.
const THREAD_KEEP_ALIVE: Duration = Duration::from_secs(1);

/// Returns a builder for the runtime, which by default has one worker thread per CPU core.
pub(super) fn builder(worker_threads: Option<usize>) -> Builder {
    let mut builder = Builder::new_multi_thread();
    if let Some(count) = worker_threads {
        builder.worker_threads(count);
    }
    builder.enable_all().thread_name("heliograph").thread_keep_alive(THREAD_KEEP_ALIVE);
    builder
}

#[cfg(test)]
mod tests {
    use std::sync::{
        Arc, Barrier,
        atomic::{AtomicUsize, Ordering},
    };

    use super::*;

    #[test]
    fn light_work_does_not_keep_the_threads_of_a_burst() {
        const BURST: usize = 64;
        static STOPPED: AtomicUsize = AtomicUsize::new(0);
        let count_stop = || {
            STOPPED.fetch_add(1, Ordering::Relaxed);
        };
        let runtime = builder(Some(1)).on_thread_stop(count_stop).build().unwrap();
        let barrier = Arc::new(Barrier::new(BURST + 1));
        for _ in 0..BURST {
            let barrier = Arc::clone(&barrier);
            runtime.spawn_blocking(move || barrier.wait());
        }
        barrier.wait();

        runtime.block_on(async {
            for _ in 0..300 {
                if STOPPED.load(Ordering::Relaxed) >= BURST / 2 {
                    return;
                }
                runtime.spawn_blocking(|| ());
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
            panic!("only {STOPPED:?} of {BURST} threads have exited");
        });
    }
}
