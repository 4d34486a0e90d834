//! Detects that the machine does not give this program the CPU time that it needs. The nodes run on
//! the same machine, so slow responses then say nothing about them.

use std::{fs, time::Duration};

use tokio::time::{Instant, sleep};

use crate::{
    history::{NEMESIS_PROCESS, Operation, Phase},
    recorder::Recorder,
};

/// The time between two measurements.
const INTERVAL: Duration = Duration::from_secs(2);
/// The longest delay of a timer on a machine that is only busy.
const MAX_TIMER_DELAY: Duration = Duration::from_secs(2);
/// The program is starved if its threads wait this many times as long as they run. On a machine
/// that only the test keeps busy, they wait up to about 4 times as long.
const MAX_WAIT_RATIO: u32 = 8;

/// Records each interval in which the program was starved. Runs until the future is dropped.
pub(super) async fn watch(recorder: Recorder) {
    loop {
        let (started, (ran_before, waited_before)) = (Instant::now(), scheduler_times());
        sleep(INTERVAL).await;
        let (ran, waited) = scheduler_times();
        let (ran, waited) = (ran.saturating_sub(ran_before), waited.saturating_sub(waited_before));
        if started.elapsed() > INTERVAL + MAX_TIMER_DELAY
            || waited > (ran * MAX_WAIT_RATIO).max(INTERVAL / 2)
        {
            recorder.record(NEMESIS_PROCESS, Phase::Ok, Operation::Starved);
        }
    }
}

/// Returns how long this process's threads have run, and how long they have waited for a CPU. Both
/// are zero if the kernel does not report them (see `sched-stats.rst` in its documentation).
fn scheduler_times() -> (Duration, Duration) {
    let threads = fs::read_dir("/proc/self/task").into_iter().flatten().flatten();
    let times = threads.filter_map(|thread| {
        let text = fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let mut times = text.split(' ').map(|ns| ns.parse().ok().map(Duration::from_nanos));
        times.next()?.zip(times.next()?)
    });
    times.fold(Default::default(), |total, (ran, waited)| (total.0 + ran, total.1 + waited))
}
