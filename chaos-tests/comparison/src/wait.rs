//! Waiting for something that tells nobody of itself.

use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use tokio::time::{Instant, sleep, timeout};

/// How long anything may take: a cluster of RabbitMQ on a busy machine needs most of a minute.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long one question may take. RabbitMQ takes connections while it starts that it never answers.
const ATTEMPT_TIMEOUT: Duration = Duration::from_secs(10);
/// Between two looks.
const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Waits for an answer that a dead node may never give.
///
/// # Errors
/// When there is none for two minutes, or it is a failure.
pub async fn with_timeout<T>(description: &str, future: impl Future<Output = Result<T>>) -> Result<T> {
    timeout(WAIT_TIMEOUT, future).await.with_context(|| format!("waited in vain for: {description}"))?
}

/// Asks until the answer is yes. A question that fails, or is not answered, is asked again: who starts
/// is not there yet.
///
/// # Errors
/// When the answer is not yes for two minutes, or there is none; with the last failure.
pub async fn wait_until(description: &str, mut condition: impl AsyncFnMut() -> Result<bool>) -> Result<()> {
    let start = Instant::now();
    loop {
        let remaining = WAIT_TIMEOUT.saturating_sub(start.elapsed()).min(ATTEMPT_TIMEOUT);
        let result = timeout(remaining, condition()).await.context("no answer").flatten();
        if let Ok(true) = result {
            return Ok(());
        }
        if start.elapsed() >= WAIT_TIMEOUT {
            let _ = result.with_context(|| format!("waited in vain for: {description}"))?;
            bail!("waited in vain for: {description}");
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
            [Ok(true), Ok(false), Err(anyhow::anyhow!("not there"))].into_iter().rev();
        wait_until("yes", async || results.next().unwrap()).await.unwrap();
        assert!(results.next().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn hanging_condition_times_out() {
        let start = Instant::now();
        let error = wait_until("yes", async || std::future::pending().await).await.unwrap_err();
        assert!(
            format!("{error:#}").starts_with("waited in vain for: yes: no answer"),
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
        assert_eq!(format!("{error:#}"), "waited in vain for: yes: deaf");
        assert!(wait_until("yes", async || Ok(false)).await.is_err());
    }
}
