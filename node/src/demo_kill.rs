//! The signal with which the demo page kills a node.

use std::{os::unix::process::ExitStatusExt as _, process::ExitStatus};

use rustix::process;

/// A node has no handler for this signal, so it ends the process as abruptly as SIGKILL.
/// `heliograph dev` can still tell the two apart.
const DEMO_KILL: process::Signal = process::Signal::USR2;

/// Ends this process at once, without a shutdown.
pub(crate) fn kill_for_demo() {
    process::kill_process(process::getpid(), DEMO_KILL).expect("a process may signal itself");
}

/// Returns `true` if [`kill_for_demo`] ended the process.
pub(crate) fn is_killed_by_demo(status: ExitStatus) -> bool {
    status.signal() == Some(DEMO_KILL.as_raw())
}
