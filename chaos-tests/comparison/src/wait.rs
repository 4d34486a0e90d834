//! Timeout and polling helpers.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::time::{Instant, sleep, timeout};

/// Maximum time for any wait. A RabbitMQ cluster on a busy machine needs almost a minute to start.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// Maximum time for one polling attempt. While NATS and RabbitMQ start, they accept connections
/// but may never respond on them.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(2);
/// Delay between polling attempts.
pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Awaits `future` with a timeout, because a dead node may never respond.
///
/// # Errors
/// Returns an error if the future fails or does not complete within 2 minutes.
pub async fn with_timeout<T>(
    description: &str,
    future: impl Future<Output = Result<T>>,
) -> Result<T> {
    timeout(WAIT_TIMEOUT, future)
        .await
        .with_context(|| format!("timed out waiting for {description}"))?
}

/// Polls `condition` until it returns `true`. Errors and timeouts are retried, because the server
/// may still be starting.
///
/// # Errors
/// Returns an error if the condition does not hold within 2 minutes. The error includes the last
/// failure.
pub async fn wait_until(
    description: &str,
    mut condition: impl AsyncFnMut() -> Result<bool>,
) -> Result<()> {
    let start = Instant::now();
    loop {
        let remaining = WAIT_TIMEOUT.saturating_sub(start.elapsed()).min(ATTEMPT_TIMEOUT);
        let result = timeout(remaining, condition()).await.context("no response").flatten();
        if let Ok(true) = result {
            return Ok(());
        }
        if start.elapsed() >= WAIT_TIMEOUT {
            let _ = result.with_context(|| format!("timed out waiting for {description}"))?;
            bail!("timed out waiting for {description}");
        }
        sleep(POLL_INTERVAL).await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn polls_until_condition_holds() {
        let mut results =
            [Ok(true), Ok(false), Err(anyhow::anyhow!("server not ready"))].into_iter().rev();
        wait_until("yes", async || results.next().unwrap()).await.unwrap();
        assert!(results.next().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_condition_times_out() {
        let start = Instant::now();
        let error = wait_until("yes", async || std::future::pending().await).await.unwrap_err();
        assert!(
            format!("{error:#}").starts_with("timed out waiting for yes: no response"),
            "{error:#}"
        );
        assert!(start.elapsed() <= WAIT_TIMEOUT + POLL_INTERVAL);
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_attempt_is_retried() {
        let mut attempts = 0;
        let condition = async || {
            attempts += 1;
            if attempts == 1 { std::future::pending().await } else { Ok(true) }
        };
        wait_until("yes", condition).await.unwrap();
        assert_eq!(attempts, 2);
    }

    #[tokio::test(start_paused = true)]
    async fn timeout_reports_last_error() {
        let error = wait_until("yes", async || bail!("deaf")).await.unwrap_err();
        assert_eq!(format!("{error:#}"), "timed out waiting for yes: deaf");
        assert!(wait_until("yes", async || Ok(false)).await.is_err());
    }
}
