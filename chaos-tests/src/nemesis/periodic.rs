//! Faults that act on a node repeatedly until they are stopped: process throttling and clock
//! strobing.

use std::time::Duration;

use rustix::process::Signal;
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

use crate::{cluster::ProcessHandle, faults::FaultyClock};

/// The length of one throttling cycle. It is too short for a single pause to trigger the failure
/// detector.
const THROTTLE_PERIOD: Duration = Duration::from_millis(100);
/// The interval between jumps of a strobing clock.
const STROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A background task that applies a fault until it is stopped.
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
        // The task fails only by panicking, and the panic has already been printed.
        let _ = self.task.await;
    }
}

/// Pauses a process for `stopped_percent` percent of each throttling cycle.
pub(super) fn throttle_process(process: ProcessHandle, stopped_percent: u8) -> PeriodicFault {
    let stopped = THROTTLE_PERIOD * u32::from(stopped_percent.min(100)) / 100;
    PeriodicFault::spawn(async move {
        // Signaling fails once the process has exited, which ends the loop.
        while process.signal(Signal::STOP).is_ok() {
            sleep(stopped).await;
            let _ = process.signal(Signal::CONT);
            sleep(THROTTLE_PERIOD - stopped).await;
        }
    })
}

/// Makes a clock alternate between an offset of `seconds` and the correct time.
pub(super) fn strobe_clock(clock: FaultyClock, seconds: i64) -> PeriodicFault {
    PeriodicFault::spawn(async move {
        while clock.set_offset(seconds).is_ok() {
            sleep(STROBE_INTERVAL).await;
            let _ = clock.set_offset(0);
            sleep(STROBE_INTERVAL).await;
        }
    })
}
