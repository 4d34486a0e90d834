//! Sending until it is done.

use std::time::Duration;

use heliograph_websocket::FastRng;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Client, ClientError, OutgoingMessage, SendReceipt};

/// First and longest pause after every endpoint has failed once. An election takes 2–4 s.
const INITIAL_BACKOFF: Duration = Duration::from_millis(50);
const MAX_BACKOFF: Duration = Duration::from_secs(2);

/// Sends `letter` as [`retry_with_failover`] does. Each attempt carries the same message id, so the letter is accepted once
/// however often it is sent.
///
/// # Errors
/// As there.
///
/// # Panics
/// When `clients` is empty.
pub async fn send_until_accepted(
    clients: &[Client],
    message: &OutgoingMessage,
    deadline: Instant,
) -> Result<SendReceipt, ClientError> {
    retry_with_failover(clients, deadline, |client| client.send(message)).await
}

/// Asks one gateway after the other, until one has answered, one refuses for good, or `deadline` passes.
///
/// # Errors
/// The refusal, or what the last attempt met when the time was up.
///
/// # Panics
/// When `clients` is empty.
pub async fn retry_with_failover<'a, T, F>(
    clients: &'a [Client],
    deadline: Instant,
    request: impl Fn(&'a Client) -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    assert!(!clients.is_empty(), "there is a gateway to send to");
    let mut entropy = FastRng::from_os_rng();
    let mut backoff = INITIAL_BACKOFF;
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
        // Another endpoint is tried at once, unless the trouble is the mailbox's or the device's.
        if retry_after.is_none() && (attempt + 1) % clients.len() != 0 {
            continue;
        }
        let jitter = entropy.next_in_range(50, 100) as u32;
        let retry_at = Instant::now() + retry_after.unwrap_or(backoff * jitter / 100);
        if retry_at >= deadline {
            break;
        }
        sleep_until(retry_at).await;
        backoff = (backoff * 2).min(MAX_BACKOFF);
    }
    Err(last_error)
}
