//! Retries failed requests with backoff, on the node that [`Nodes`] chooses.

use std::time::Duration;

use backon::{BackoffBuilder as _, ExponentialBuilder};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Client, ClientError, Nodes, OutgoingMessage, SendReceipt};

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
/// Returns the first non-retryable error. If the deadline passes, returns the error that
/// [`ClientError::or_earlier`] selects.
pub async fn send_until_accepted(
    nodes: &Nodes,
    message: &OutgoingMessage,
    deadline: Instant,
) -> Result<SendReceipt, ClientError> {
    retry_with_failover(nodes, deadline, |client| client.send(message)).await
}

/// Tries `request` until it succeeds, fails permanently, or `deadline` passes. Moves to another
/// node after each failure of a node, but not after a status 4xx such as a rate limit. Fails at
/// once when a whole round of attempts, one for each node, has ended with certificate errors.
///
/// # Errors
/// Returns the first non-retryable error. If the deadline passes, returns the error that
/// [`ClientError::or_earlier`] selects.
pub async fn retry_with_failover<'a, T, F>(
    nodes: &'a Nodes,
    deadline: Instant,
    request: impl Fn(&'a Client) -> F,
) -> Result<T, ClientError>
where
    F: Future<Output = Result<T, ClientError>>,
{
    let mut backoff = BACKOFF.build();
    let (mut certificate_errors, mut failure) = (0, None);
    for attempt in 0usize.. {
        let error = match timeout_at(deadline, nodes.attempt(&request)).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(error)) if !error.is_retryable() => return Err(error),
            Ok(Err(error)) => error,
            Err(_) => {
                // The node may have received the interrupted attempt. Keep the earlier error only
                // if that error also leaves the outcome unknown.
                let timeout = Some(ClientError::Timeout);
                failure = failure.map(|error: ClientError| error.or_earlier(timeout));
                break;
            }
        };
        let is_untrusted = matches!(error, ClientError::Certificate(_));
        certificate_errors = if is_untrusted { certificate_errors + 1 } else { 0 };
        if certificate_errors == nodes.clients().len() {
            return Err(error);
        }
        let (retry_after, is_node_failure) = (error.retry_after(), error.is_node_failure());
        failure = Some(error.or_earlier(failure));
        // Retry on the next server URL immediately. Wait first if the server asked for a delay, if
        // the retry goes to the same node, or if the request has just failed on every URL.
        let is_round_over = (attempt + 1) % nodes.clients().len() == 0;
        if retry_after.is_none() && is_node_failure && !is_round_over {
            continue;
        }
        let Some(delay) = retry_after.or_else(|| backoff.next()) else { break };
        let retry_at = Instant::now() + delay;
        if retry_at >= deadline {
            break;
        }
        sleep_until(retry_at).await;
    }
    // Callers stop after a certificate error, but the other nodes may only have been slow.
    let failure = failure.filter(|error| !matches!(error, ClientError::Certificate(_)));
    Err(failure.unwrap_or(ClientError::Timeout))
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;
    use crate::ClientConfig;

    #[tokio::test]
    async fn huge_retry_after_ends_the_retries() {
        let client = Client::new("http://127.0.0.1:1", &ClientConfig::default()).unwrap();
        let error = || ClientError::Rejected(crate::ApiError::parse(503, b"", Some(u64::MAX)));
        let deadline = Instant::now() + Duration::from_secs(60);
        let request = |_| async { Err::<(), _>(error()) };
        retry_with_failover(&Nodes::new(vec![client]), deadline, request).await.unwrap_err();
    }

    #[tokio::test]
    async fn certificate_error_is_tried_once_on_each_node() {
        let client = |url| Client::new(url, &ClientConfig::default()).unwrap();
        let nodes = Nodes::new(vec![client("http://127.0.0.1:1"), client("http://127.0.0.1:2")]);
        let attempts = Cell::new(0);
        let deadline = Instant::now() + Duration::from_secs(60);
        let result = retry_with_failover(&nodes, deadline, |_| async {
            attempts.set(attempts.get() + 1);
            let cause = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
            let error = heliograph_egress::CertificateError::find(&cause).unwrap();
            Err::<(), _>(ClientError::Certificate(error))
        })
        .await;
        assert_eq!(result.unwrap_err().code(), "certificate_invalid");
        assert_eq!(attempts.get(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn certificate_error_of_one_node_does_not_hide_an_unreachable_node() {
        let client = |url| Client::new(url, &ClientConfig::default()).unwrap();
        let nodes = Nodes::new(vec![client("http://127.0.0.1:1"), client("http://127.0.0.1:2")]);
        let attempts = Cell::new(0);
        let request = |_| async {
            attempts.set(attempts.get() + 1);
            let cause = rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer);
            let error = heliograph_egress::CertificateError::find(&cause).unwrap();
            let is_first_node = attempts.get() % 2 == 1;
            Err::<(), _>(if is_first_node {
                ClientError::ConnectionLost
            } else {
                ClientError::Certificate(error)
            })
        };
        assert_eq!(nodes.try_each(request).await.unwrap_err().code(), "unreachable");
        let result = retry_with_failover(&nodes, Instant::now() + Duration::from_secs(1), request);
        assert_eq!(result.await.unwrap_err().code(), "unreachable");
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_node_does_not_hide_an_attempt_that_the_deadline_interrupts() {
        let client = |url| Client::new(url, &ClientConfig::default()).unwrap();
        let nodes = Nodes::new(vec![client("http://127.0.0.1:1"), client("http://127.0.0.1:2")]);
        let is_first = Cell::new(true);
        let request = |_| async {
            if is_first.replace(false) {
                return Err::<(), _>(ClientError::Connect("connection refused".into()));
            }
            std::future::pending().await
        };
        let deadline = Instant::now() + Duration::from_millis(100);
        let result = retry_with_failover(&nodes, deadline, request).await;
        assert!(matches!(result, Err(ClientError::Timeout)), "{result:?}");
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_node_does_not_hide_an_attempt_with_unknown_outcome() {
        let client = |url| Client::new(url, &ClientConfig::default()).unwrap();
        let nodes = Nodes::new(vec![client("http://127.0.0.1:1"), client("http://127.0.0.1:2")]);
        let is_first = Cell::new(true);
        let request = |_| async {
            Err::<(), _>(if is_first.replace(false) {
                ClientError::ConnectionLost
            } else {
                ClientError::Connect("connection refused".into())
            })
        };
        let result = nodes.try_each(request).await;
        assert!(matches!(result, Err(ClientError::ConnectionLost)), "{result:?}");
        is_first.set(true);
        let deadline = Instant::now() + Duration::from_secs(1);
        let result = retry_with_failover(&nodes, deadline, request).await;
        assert!(matches!(result, Err(ClientError::ConnectionLost)), "{result:?}");
    }
}
