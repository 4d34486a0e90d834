//! Runs long background work on a low-priority thread so that it does not slow down client
//! requests.

use std::{panic, sync::mpsc, thread};

/// Amount added to a background thread's Linux nice value, to lower its priority. When the CPU is
/// busy, the thread gets about a third of the CPU time of a normal thread (see `sched(7)`). On an
/// idle CPU, the thread runs at full speed.
const NICENESS_INCREMENT: i32 = 5;
/// The highest nice value that Linux allows.
const MAX_NICENESS: i32 = 19;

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

/// Permanently lowers the current thread's priority, since raising it again requires privileges.
///
/// This does nothing outside Linux, where the priority applies to the whole process.
fn lower_thread_priority() {
    if cfg!(target_os = "linux")
        && let Ok(niceness) = rustix::process::getpriority_process(None)
    {
        // Ignore failures, because the work can also run at normal priority.
        let _ = rustix::process::setpriority_process(
            None,
            (niceness + NICENESS_INCREMENT).min(MAX_NICENESS),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn niceness() -> i32 {
        rustix::process::getpriority_process(None).unwrap()
    }

    #[test]
    fn worker_priority_is_lowered_and_caller_priority_is_unchanged() {
        let before = niceness();
        let (worker_niceness, name) = run_low_priority("background", || {
            (niceness(), thread::current().name().map(str::to_owned))
        });
        assert_eq!(
            (worker_niceness, name.as_deref()),
            ((before + NICENESS_INCREMENT).min(MAX_NICENESS), Some("background"))
        );
        assert_eq!(niceness(), before);
    }

    #[test]
    #[should_panic(expected = "original panic message")]
    fn worker_panic_propagates_to_caller() {
        run_low_priority("background", || panic!("original panic message"));
    }
}
