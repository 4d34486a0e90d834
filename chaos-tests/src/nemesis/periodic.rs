//! Faults that act on a node repeatedly until they are stopped. One slows the process down with
//! short pauses. The other makes its wall clock jump back and forth.

use std::time::Duration;

use rustix::process::Signal;
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{cluster::ProcessHandle, faults::FaultyClock};

/// A slowed node is paused and resumed once in each period of this length. The period is short, so
/// that one pause cannot make the peers consider the node dead.
const THROTTLE_PERIOD: Duration = Duration::from_millis(100);
/// The interval at which a faulty clock jumps between the correct time and the wrong time.
const STROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A background task that applies a fault to a node again and again, until the task is stopped.
#[derive(Debug)]
pub(super) struct PeriodicFault {
    cancel: CancellationToken,
    task: JoinHandle<()>,
}

impl PeriodicFault {
    fn spawn(future: impl Future<Output = ()> + Send + 'static) -> Self {
        let cancel = CancellationToken::new();
        let future = cancel.clone().run_until_cancelled_owned(future);
        Self {
            cancel,
            task: tokio::spawn(async move {
                let _stopped: Option<()> = future.await;
            }),
        }
    }

    /// Cancels the task and waits for it to finish.
    pub(super) async fn stop(self) {
        self.cancel.cancel();
        // Ignore the task's result. The task can fail only by panicking, and the panic message has
        // already been printed.
        let _ = self.task.await;
    }
}

/// Pauses a process for `stopped_percent` percent of each throttling cycle.
pub(super) fn throttle_process(process: ProcessHandle, stopped_percent: u8) -> PeriodicFault {
    let stopped = THROTTLE_PERIOD * u32::from(stopped_percent.min(100)) / 100;
    PeriodicFault::spawn(async move {
        // Pause and resume the process repeatedly. The loop ends when the process exits, because
        // sending a signal then fails.
        while process.signal(Signal::STOP).is_ok() {
            sleep(stopped).await;
            let _ = process.signal(Signal::CONT);
            sleep(THROTTLE_PERIOD - stopped).await;
        }
    })
}

/// Starts a task that makes a wall clock jump back and forth between the correct time and an offset
/// of `seconds`.
pub(super) fn strobe_clock(clock: FaultyClock, seconds: i64) -> PeriodicFault {
    PeriodicFault::spawn(async move {
        while clock.set_offset(seconds).is_ok() {
            sleep(STROBE_INTERVAL).await;
            let _ = clock.set_offset(0);
            sleep(STROBE_INTERVAL).await;
        }
    })
}
