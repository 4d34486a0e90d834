//! The async runtime for openraft: Tokio with seedable randomness, coalesced timers, and watch
//! channels that wake receivers in a fixed order.

use std::{cell::RefCell, convert::Infallible, future::Future, sync::LazyLock, time::Duration};

use openraft::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt::{
    OptionalSync,
    watch::{RecvError, SendError, Watch, WatchReceiver, WatchSender},
};
use openraft_rt_tokio::{TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime};
use rand::{Rng as _, SeedableRng as _};
use rand_xoshiro::SplitMix64;

use crate::{
    config::raft_timers::TIMER_GRANULARITY,
    runtime::watch::{Receiver, Ref, Sender},
};

thread_local! {
    /// This thread's seeded random number generator. `None` outside simulations.
    static SEEDED_RNG: RefCell<Option<SplitMix64>> = const { RefCell::new(None) };
}

/// Seeds the random number generator that Raft uses on this thread, for deterministic simulations.
pub(crate) fn seed_thread_rng(seed: u64) {
    SEEDED_RNG.set(Some(SplitMix64::seed_from_u64(seed)));
}

/// The random number generator for election timeouts. Uses the seeded generator in simulations, and
/// the thread's default generator otherwise.
#[derive(Debug)]
pub(crate) struct RaftRng;

impl RaftRng {
    fn next(&self) -> u64 {
        let seeded = SEEDED_RNG.with_borrow_mut(|rng| rng.as_mut().map(SplitMix64::next_u64));
        seeded.unwrap_or_else(|| rand::rng().next_u64())
    }
}

impl rand::TryRng for RaftRng {
    type Error = Infallible;

    fn try_next_u32(&mut self) -> Result<u32, Infallible> {
        Ok((self.next() >> 32) as u32)
    }

    fn try_next_u64(&mut self) -> Result<u64, Infallible> {
        Ok(self.next())
    }

    fn try_fill_bytes(&mut self, dst: &mut [u8]) -> Result<(), Infallible> {
        for chunk in dst.chunks_mut(8) {
            chunk.copy_from_slice(&self.next().to_le_bytes()[..chunk.len()]);
        }
        Ok(())
    }
}

/// Sleeps shorter than this complete immediately. openraft sleeps for 1 µs to batch log
/// notifications, which Tokio's timers would extend to 1 to 2 ms.
const MIN_SLEEP: Duration = Duration::from_micros(100);

/// The fixed instant from which openraft's timer deadlines are rounded up to multiples of
/// `TIMER_GRANULARITY`.
static TIMER_ORIGIN: LazyLock<TokioInstant> = LazyLock::new(TokioInstant::now);

/// Rounds `deadline` up to a multiple of `TIMER_GRANULARITY`, so that the timers of all Raft groups
/// fire together.
///
/// Returns an instant in the past if `deadline` is less than [`MIN_SLEEP`] away. Returns `deadline`
/// unchanged in simulations, because each simulation has its own clock.
fn coalesce_deadline(deadline: TokioInstant) -> TokioInstant {
    if SEEDED_RNG.with_borrow(Option::is_some) || deadline < *TIMER_ORIGIN {
        return deadline;
    }
    if deadline.saturating_duration_since(TokioInstant::now()) < MIN_SLEEP {
        return *TIMER_ORIGIN;
    }
    let ticks = deadline
        .saturating_duration_since(*TIMER_ORIGIN)
        .as_nanos()
        .div_ceil(TIMER_GRANULARITY.as_nanos());
    *TIMER_ORIGIN + TIMER_GRANULARITY * u32::try_from(ticks).unwrap_or(u32::MAX)
}

/// The Tokio runtime for openraft, modified to use [`RaftRng`], [`OrderedWatch`] and coalesced
/// timers.
#[derive(Debug)]
pub(crate) struct RaftRuntime(TokioRuntime);

impl AsyncRuntime for RaftRuntime {
    type JoinError = tokio::task::JoinError;
    type JoinHandle<T: OptionalSend + 'static> = tokio::task::JoinHandle<T>;
    type Sleep = tokio::time::Sleep;
    type Instant = TokioInstant;
    type TimeoutError = tokio::time::error::Elapsed;
    type Timeout<R, T: Future<Output = R> + OptionalSend> = tokio::time::Timeout<T>;
    type ThreadLocalRng = RaftRng;
    type Mpsc = TokioMpsc;
    type Watch = OrderedWatch;
    type Oneshot = TokioOneshot;
    type Mutex<T: OptionalSend + 'static> = TokioMutex<T>;

    fn spawn<T>(future: T) -> Self::JoinHandle<T::Output>
    where
        T: Future + OptionalSend + 'static,
        T::Output: OptionalSend + 'static,
    {
        TokioRuntime::spawn(future)
    }

    fn sleep(duration: Duration) -> Self::Sleep {
        TokioRuntime::sleep(duration)
    }

    fn sleep_until(deadline: Self::Instant) -> Self::Sleep {
        TokioRuntime::sleep_until(coalesce_deadline(deadline))
    }

    fn timeout<R, F: Future<Output = R> + OptionalSend>(
        duration: Duration,
        future: F,
    ) -> Self::Timeout<R, F> {
        TokioRuntime::timeout(duration, future)
    }

    fn timeout_at<R, F: Future<Output = R> + OptionalSend>(
        deadline: Self::Instant,
        future: F,
    ) -> Self::Timeout<R, F> {
        // openraft waits for its heartbeat and election deadlines with this function.
        TokioRuntime::timeout_at(coalesce_deadline(deadline), future)
    }

    fn is_panic(join_error: &Self::JoinError) -> bool {
        TokioRuntime::is_panic(join_error)
    }

    fn thread_rng() -> Self::ThreadLocalRng {
        RaftRng
    }

    fn new(threads: usize) -> Self {
        Self(TokioRuntime::new(threads))
    }

    fn block_on<F, T>(&mut self, future: F) -> T
    where
        F: Future<Output = T>,
    {
        self.0.block_on(future)
    }
}

/// The watch channel for openraft. It wakes receivers in a fixed order.
#[derive(Debug)]
pub(crate) struct OrderedWatch;

impl Watch for OrderedWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let sender = Sender::new(init);
        let receiver = sender.subscribe();
        (sender, receiver)
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<OrderedWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if !self.has_receivers() {
            return Err(SendError(value));
        }
        self.send_replace(value);
        Ok(())
    }

    fn send_if_modified<F: FnOnce(&mut T) -> bool>(&self, modify: F) -> bool {
        Sender::send_if_modified(self, modify)
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn subscribe(&self) -> Receiver<T> {
        Sender::subscribe(self)
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<OrderedWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        Receiver::changed(self).await.map_err(|_| RecvError(()))
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        self.borrow()
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        Receiver::borrow_and_update(self)
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rand::TryRng;

    use super::*;

    #[test]
    fn same_seed_gives_same_sequence() {
        let sample = |seed| {
            seed_thread_rng(seed);
            [RaftRng.try_next_u64().unwrap(), RaftRng.try_next_u64().unwrap()]
        };
        assert_eq!(sample(7), sample(7));
        assert_ne!(sample(7), sample(8));
    }

    #[test]
    fn deadlines_are_rounded_up_to_timer_granularity() {
        let now = TokioInstant::now();
        for millis in [1, 101, 250, 1_234] {
            let deadline = now + Duration::from_millis(millis);
            let end = coalesce_deadline(deadline);
            assert!(end >= deadline && end - deadline < TIMER_GRANULARITY);
            assert_eq!(
                end.saturating_duration_since(*TIMER_ORIGIN).as_nanos()
                    % TIMER_GRANULARITY.as_nanos(),
                0
            );
        }
    }

    /// openraft waits for heartbeats and elections with a timeout, and not with a sleep.
    #[tokio::test(start_paused = true)]
    async fn timeout_ends_at_the_rounded_deadline() {
        let tick = coalesce_deadline(TokioInstant::now() + Duration::from_secs(60));
        let deadline = tick + Duration::from_millis(1);
        RaftRuntime::timeout_at(deadline, std::future::pending::<()>()).await.unwrap_err();
        assert!(TokioInstant::now() >= tick + TIMER_GRANULARITY);
    }

    #[tokio::test]
    async fn very_short_sleep_completes_immediately() {
        // This test needs `TIMER_ORIGIN` to be in the past. Initialize it now in case no other test
        // has done so, and then let some time pass.
        LazyLock::force(&TIMER_ORIGIN);
        RaftRuntime::sleep(Duration::from_millis(2)).await;
        let sleep = RaftRuntime::sleep_until(TokioInstant::now() + Duration::from_micros(1));
        assert!(sleep.now_or_never().is_some());
    }

    #[test]
    fn runtime_passes_openraft_suite() {
        openraft_rt::testing::Suite::<RaftRuntime>::test_all();
    }
}
