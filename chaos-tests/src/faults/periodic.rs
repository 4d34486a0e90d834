//! What is done to one node again and again until it is ended.

use std::time::Duration;

use rustix::process::Signal;
use tokio::{task::JoinHandle, time::sleep};
use tokio_util::sync::CancellationToken;

use super::FaultyClock;
use crate::cluster::ProcessHandle;

/// The period of a slow node: so short that no detector calls it dead for one of them.
const THROTTLE_PERIOD: Duration = Duration::from_millis(100);
/// How long a strobing clock stays where it is.
const STROBE_INTERVAL: Duration = Duration::from_secs(1);

/// A task that goes on until it is ended.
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

    /// Ends it, and waits until it has.
    pub(super) async fn stop(self) {
        self.cancel.cancel();
        // It ends by the token; a panic in it is one of ours and was printed.
        let _ = self.task.await;
    }
}

/// Stops a process for so much of each period.
pub(super) fn throttle_process(process: ProcessHandle, stopped_percent: u8) -> PeriodicFault {
    let stopped = THROTTLE_PERIOD * u32::from(stopped_percent.min(100)) / 100;
    PeriodicFault::spawn(async move {
        // A process that has ended takes no signal, and needs none.
        while process.signal(Signal::STOP).is_ok() {
            sleep(stopped).await;
            let _ = process.signal(Signal::CONT);
            sleep(THROTTLE_PERIOD - stopped).await;
        }
    })
}

/// Lets a clock jump there and back.
pub(super) fn strobe_clock(clock: FaultyClock, seconds: i64) -> PeriodicFault {
    PeriodicFault::spawn(async move {
        while clock.set_offset(seconds).is_ok() {
            sleep(STROBE_INTERVAL).await;
            let _ = clock.set_offset(0);
            sleep(STROBE_INTERVAL).await;
        }
    })
}
