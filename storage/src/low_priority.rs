//! Runs long background work on a low-priority thread so that it does not slow down client
//! requests.

use std::{panic, sync::mpsc, thread};

use heliograph_platform::lower_thread_priority;

/// Runs `work` on a new low-priority thread and waits for its result.
///
/// # Panics
/// Panics if `work` panics.
pub(crate) fn run_low_priority<T, F>(name: &str, work: F) -> T
where
    T: Send,
    F: FnOnce() -> T + Send,
{
    let (work_tx, work_rx) = mpsc::sync_channel::<F>(1);
    thread::scope(|scope| {
        let thread = thread::Builder::new().name(name.to_owned()).spawn_scoped(scope, move || {
            lower_thread_priority();
            work_rx.recv().ok().map(|work| work())
        });
        // If the thread cannot be spawned, run the work on the current thread.
        let Ok(thread) = thread else { return work() };
        drop(work_tx.send(work));
        match thread.join() {
            Ok(output) => output.expect("the work was sent to the thread"),
            Err(panic) => panic::resume_unwind(panic),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn work_runs_on_a_thread_with_the_given_name() {
        let name = run_low_priority("background", || thread::current().name().map(str::to_owned));
        assert_eq!(name.as_deref(), Some("background"));
    }

    #[test]
    #[should_panic(expected = "original panic message")]
    fn worker_panic_propagates_to_caller() {
        run_low_priority("background", || panic!("original panic message"));
    }
}
