//! Retries failed requests with backoff, sending each attempt to the next server URL.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Client, ClientError, OutgoingMessage, SendReceipt};

/// Delays before retrying a request that has failed on every server URL. Jitter adds up to 100%.
/// For comparison, a Raft leader election takes 2 to 4 s.
const BACKOFF: ExponentialBuilder = ExponentialBuilder::new()
    .with_min_delay(Duration::from_millis(25))
    .with_max_delay(Duration::from_secs(1))
    .with_jitter()
    .without_max_times();

/// Sends `message` using [`retry_with_failover`]. Every attempt uses the same message id, so the
/// message is accepted only once.
///
/// # Errors
/// Returns the first non-retryable error, or the last error if the deadline passes.
///
/// # Panics
/// Panics if `clients` is empty.
pub async fn send_until_accepted(
    clients: &[Client],
    message: &OutgoingMessage,
    deadline: Instant,
) -> Result<SendReceipt, ClientError> {
    retry_with_failover(clients, deadline, |client| client.send(message)).await
}

/// Tries `request` on each client in turn until it succeeds, fails permanently, or `deadline`
/// passes.
///
/// # Errors
/// Returns the first non-retryable error, or the last error if the deadline passes.
///
/// # Panics
/// Panics if `clients` is empty.
pub async fn retry_with_failover<'a, T, F>(
    clients: &'a [Client],
    deadline: Instant,
    request: impl Fn(&'a Client) -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    assert!(!clients.is_empty(), "at least one client is required");
    let mut backoff = BACKOFF.build();
    let mut last_error = ClientError::Timeout;
    for attempt in 0usize.. {
        let client = &clients[attempt % clients.len()];
        match timeout_at(deadline, request(client)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) if !error.is_retryable() => return Err(error),
            Ok(Err(error)) => last_error = error,
            Err(_) => break,
        }
        let retry_after = last_error.retry_after();
        // Retry on the next server URL immediately. Wait first in only two cases: the server asked
        // for a delay, or the request has just failed on every URL.
        if retry_after.is_none() && (attempt + 1) % clients.len() != 0 {
            continue;
        }
        let Some(delay) = retry_after.or_else(|| backoff.next()) else { break };
        let retry_at = Instant::now() + delay;
        if retry_at >= deadline {
            break;
        }
        sleep_until(retry_at).await;
    }
    Err(last_error)
}
