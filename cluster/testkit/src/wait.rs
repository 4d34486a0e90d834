//! Waits for a condition that a test can observe only by polling.
//!
//! If there is an event to wait for, such as a channel message, use [`tokio::time::timeout`]
//! instead.

use std::{fmt::Debug, panic::Location, thread, time::Duration};

use tokio::time::{Instant, sleep};

/// Interval between cheap attempts. It is short enough to observe the states that a cluster passes
/// through between two heartbeats.
const MIN_INTERVAL: Duration = Duration::from_millis(5);

/// Interval between expensive attempts, such as requests to another process. Faster polling would
/// take CPU time from the code under test.
const MAX_INTERVAL: Duration = Duration::from_millis(100);

/// The result of one attempt: a `bool`, or a `Result` whose error shows what the attempt observed.
pub trait Attempt {
    /// The value that a successful attempt returns to the test.
    type Value;

    /// Converts the attempt to a `Result`.
    ///
    /// # Errors
    /// Returns what the attempt observed if the condition does not hold yet.
    fn into_result(self) -> Result<Self::Value, String>;
}

impl Attempt for bool {
    type Value = ();

    fn into_result(self) -> Result<(), String> {
        if self { Ok(()) } else { Err("false".to_owned()) }
    }
}

impl<T, E: Debug> Attempt for Result<T, E> {
    type Value = T;

    fn into_result(self) -> Result<T, String> {
        self.map_err(|observed| format!("{observed:?}"))
    }
}

/// Abbreviates [`Duration::from_secs`].
pub const fn secs(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// Repeats `attempt` until it succeeds, and returns its value.
///
/// The function sleeps on tokio's clock between attempts, so paused time advances.
///
/// # Panics
/// Panics after `timeout`, even if an attempt is still running. The message contains the caller's
/// location, `condition` and the result of the last attempt.
#[track_caller]
pub fn eventually<A: Attempt>(
    condition: &str,
    timeout: Duration,
    mut attempt: impl AsyncFnMut() -> A,
) -> impl Future<Output = A::Value> {
    // `#[track_caller]` has no effect inside a future, so read the location first.
    let caller = Location::caller();
    async move {
        let mut last = "did not finish".to_owned();
        let poll = async {
            loop {
                let started = Instant::now();
                match attempt().await.into_result() {
                    Ok(value) => return value,
                    Err(observed) => last = observed,
                }
                // Spend about 10% of the time on attempts.
                sleep((started.elapsed() * 10).clamp(MIN_INTERVAL, MAX_INTERVAL)).await;
            }
        };
        tokio::time::timeout(timeout, poll).await.unwrap_or_else(|_| {
            panic!("{caller}: waited {timeout:?} until {condition}. Last attempt: {last}")
        })
    }
}

/// Repeats `attempt` on the current thread until it succeeds, and returns its value.
///
/// # Panics
/// Panics with the error of the first failed attempt that started after `timeout`. A single slow
/// attempt therefore cannot fail the test.
#[track_caller]
#[expect(clippy::disallowed_methods, reason = "polls another thread or process, with a deadline")]
pub fn eventually_blocking<T, E: Debug>(
    timeout: Duration,
    mut attempt: impl FnMut() -> Result<T, E>,
) -> T {
    let started = std::time::Instant::now();
    loop {
        let is_last = started.elapsed() >= timeout;
        match attempt() {
            Ok(value) => return value,
            Err(observed) => assert!(!is_last, "waited {timeout:?}. Last attempt: {observed:?}"),
        }
        thread::sleep(MAX_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use std::panic::AssertUnwindSafe;

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn paused_time_advances_until_condition_holds() {
        let started = Instant::now();
        eventually("a minute has passed", secs(61), async || started.elapsed() >= secs(60)).await;
        assert!(started.elapsed() <= secs(60) + MIN_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_reports_caller_condition_and_last_attempt() {
        let line = line!() + 1;
        let wait = eventually("it rains", secs(1), async || Err::<(), _>("sunny"));
        let panic = AssertUnwindSafe(wait).catch_unwind().await.unwrap_err();
        let message = panic.downcast_ref::<String>().unwrap();
        assert!(message.starts_with(&format!("{}:{line}:", file!())), "{message}");
        assert!(message.ends_with("waited 1s until it rains. Last attempt: \"sunny\""));
    }

    #[tokio::test(start_paused = true)]
    #[should_panic(expected = "Last attempt: did not finish")]
    async fn hanging_attempt_times_out() {
        eventually("it returns", secs(1), std::future::pending::<bool>).await;
    }

    #[test]
    fn blocking_wait_returns_first_success() {
        let mut results = [Err("starting"), Ok(1), Ok(2)].into_iter();
        assert_eq!(eventually_blocking(secs(60), || results.next().unwrap()), 1);
    }

    #[test]
    #[should_panic(expected = "Last attempt: \"sunny\"")]
    fn blocking_wait_times_out_with_last_error() {
        eventually_blocking(MIN_INTERVAL, || Err::<(), _>("sunny"));
    }
}
