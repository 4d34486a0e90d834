//! Registers many devices at once.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::{ClientEndpoint, Device, WireError, register_with_secret};

/// Maximum time to register one device, including retries.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one request. It leaves time for retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of registrations in flight.
const CONCURRENCY: usize = 64;
/// The delay before a failed registration is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Registers `count` devices concurrently.
///
/// # Errors
/// Returns an error if a device cannot be registered.
pub(crate) async fn register_devices(
    endpoints: &[ClientEndpoint],
    role: &str,
    count: u32,
) -> Result<Vec<Device>> {
    register_named_devices(endpoints, &format!("{role}-{:08x}", rand::random::<u32>()), 0..count)
        .await
}

/// Registers a device called `{name}-{number}` for each of `numbers`.
pub(crate) async fn register_named_devices(
    endpoints: &[ClientEndpoint],
    name: &str,
    numbers: Range<u32>,
) -> Result<Vec<Device>> {
    stream::iter(numbers)
        .map(|number| register_with_retry(endpoints, number as usize, format!("{name}-{number}")))
        .buffered(CONCURRENCY)
        .try_collect()
        .await
}

async fn register_with_retry(
    endpoints: &[ClientEndpoint],
    mut index: usize,
    id: String,
) -> Result<Device> {
    let deadline = Instant::now() + TIMEOUT;
    // Reuse the secret on retries, because a failed request may have registered the device.
    let secret = rand::random();
    loop {
        let mut rest = endpoints[index % endpoints.len()].rest_client(None);
        let result = register_with_secret(&mut rest, &id, &secret, REQUEST_TIMEOUT).await;
        let has_time = Instant::now() < deadline;
        match result {
            Err(WireError::UnexpectedResponse { status: 503 | 429, .. } | WireError::Timeout)
                if has_time => {}
            // This node is down, so try the next node.
            Err(WireError::NotConnected(_)) if has_time => index += 1,
            result => return result.context("cannot register a device"),
        }
        sleep(RETRY_DELAY).await;
    }
}
