//! Long work beside the serving of clients.

use std::{panic, sync::mpsc, thread};

/// Where processors are busy, such a thread gets a third of what one that serves clients gets
/// (`sched(7)`); where they are not, all it can use.
const NICENESS_INCREMENT: i32 = 5;
/// The most there is.
const MAX_NICENESS: i32 = 19;

/// Does `work` on a thread of its own, which gives way to those that serve clients, and waits for it.
///
/// # Panics
/// When `work` panics.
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
        // Where no thread is to be had, the work is done all the same.
        let Ok(thread) = thread else { return work() };
        drop(work_tx.send(work));
        match thread.join() {
            Ok(output) => output.expect("it was handed over"),
            Err(panic) => panic::resume_unwind(panic),
        }
    })
}

/// Makes this thread nicer, for good: who wants less of that again needs a privilege. On Linux a priority
/// is a thread's; elsewhere it is a process's, and stays as it is.
fn lower_thread_priority() {
    if cfg!(target_os = "linux")
        && let Ok(niceness) = rustix::process::getpriority_process(None)
    {
        // Where it is refused the work is no less due.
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
        let (worker_niceness, name) = run_low_priority("patient", || {
            (niceness(), thread::current().name().map(str::to_owned))
        });
        assert_eq!(
            (worker_niceness, name.as_deref()),
            ((before + NICENESS_INCREMENT).min(MAX_NICENESS), Some("patient"))
        );
        assert_eq!(niceness(), before);
    }

    #[test]
    #[should_panic(expected = "as it was")]
    fn worker_panic_propagates_to_caller() {
        run_low_priority("patient", || panic!("as it was"));
    }
}
