//! The runtime openraft runs on: tokio, with randomness that a simulation can seed, and watched
//! values that wake in order.

use std::{cell::Cell, convert::Infallible, future::Future, sync::LazyLock, time::Duration};

use openraft::{AsyncRuntime, Instant as _, OptionalSend};
use openraft_rt_tokio::{TokioInstant, TokioMpsc, TokioMutex, TokioOneshot, TokioRuntime};
use rand::RngCore;

use super::runtime_watch::OrderedWatch;

thread_local! {
    /// The state of this thread's seeded generator; none outside simulations.
    static SEED: Cell<Option<u64>> = const { Cell::new(None) };
}

/// Makes all randomness that Raft draws on this thread follow from `seed`.
pub(crate) fn seed_this_thread(seed: u64) {
    SEED.set(Some(seed));
}

/// Randomness for election timeouts: the thread's generator, or the seeded one of a simulation.
#[derive(Debug)]
pub(crate) struct RaftRng;

impl RaftRng {
    fn next(&self) -> u64 {
        let Some(state) = SEED.get() else { return rand::rng().next_u64() };
        // SplitMix64 (Steele, Lea, Flood 2014): any seed gives a full-period sequence.
        let state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
        SEED.set(Some(state));
        let mixed = (state ^ (state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
        let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
        mixed ^ (mixed >> 31)
    }
}

impl rand_core::TryRng for RaftRng {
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

/// Where sleeps end together. openraft looks at each group's clock ten times a second, at another
/// moment in each, and a node with 16 groups would wake 160 times a second for nothing. 250 ms: half a
/// [heartbeat interval](HEARTBEAT_MIN), so that the heartbeats of all groups share two moments, their
/// packets and system calls.
const GRID: Duration = Duration::from_millis(250);

/// Heartbeats cannot be closer to each other.
pub(crate) const HEARTBEAT_MIN: Duration = GRID.saturating_mul(2);

/// Heartbeats are due so long before the point of the grid at which they are sent: one that is due
/// right then could wait for the next.
pub(crate) const HEARTBEAT_EARLY: Duration = Duration::from_millis(60);

/// What is shorter is no sleep. openraft gives news of the log a microsecond to gather, of which
/// tokio's timers would make one to two milliseconds.
const MOMENT: Duration = Duration::from_micros(100);

/// Where the grid begins.
static ORIGIN: LazyLock<TokioInstant> = LazyLock::new(TokioInstant::now);

/// The first point of the grid at or after `deadline`; long ago where that is a [`MOMENT`] away; the
/// deadline itself in simulations, whose clocks begin anew.
fn on_grid(deadline: TokioInstant) -> TokioInstant {
    if SEED.get().is_some() || deadline < *ORIGIN {
        return deadline;
    }
    if deadline.saturating_duration_since(TokioInstant::now()) < MOMENT {
        return *ORIGIN;
    }
    let points = deadline.saturating_duration_since(*ORIGIN).as_nanos().div_ceil(GRID.as_nanos());
    *ORIGIN + GRID * u32::try_from(points).unwrap_or(u32::MAX)
}

/// tokio, but for [`RaftRng`], [`OrderedWatch`], and sleeps that end together.
#[derive(Debug)]
pub(crate) struct Runtime(TokioRuntime);

impl AsyncRuntime for Runtime {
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
        TokioRuntime::sleep_until(on_grid(deadline))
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
        TokioRuntime::timeout_at(deadline, future)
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

#[cfg(test)]
mod tests {
    use futures_util::FutureExt as _;
    use rand_core::TryRng;

    use super::*;

    #[test]
    fn one_seed_gives_one_sequence() {
        let draw = |seed| {
            seed_this_thread(seed);
            [RaftRng.try_next_u64().unwrap(), RaftRng.try_next_u64().unwrap()]
        };
        assert_eq!(draw(7), draw(7));
        assert_ne!(draw(7), draw(8));
    }

    #[test]
    fn sleeps_end_together_and_never_early() {
        let now = TokioInstant::now();
        for millis in [1, 101, 250, 1_234] {
            let deadline = now + Duration::from_millis(millis);
            let end = on_grid(deadline);
            assert!(end >= deadline && end - deadline < GRID);
            assert_eq!(end.saturating_duration_since(*ORIGIN).as_nanos() % GRID.as_nanos(), 0);
        }
    }

    #[tokio::test]
    async fn sleep_of_a_moment_is_none() {
        // The grid must start in the past, also when no other test has used it yet.
        LazyLock::force(&ORIGIN);
        Runtime::sleep(Duration::from_millis(2)).await;
        let sleep = Runtime::sleep_until(TokioInstant::now() + Duration::from_micros(1));
        assert!(sleep.now_or_never().is_some());
    }

    #[test]
    fn openraft_accepts_the_runtime() {
        openraft_rt::testing::Suite::<Runtime>::test_all();
    }
}
