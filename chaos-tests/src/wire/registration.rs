//! Registers many devices at once.

use std::{ops::Range, time::Duration};

use anyhow::{Context as _, Result};
use futures_util::{StreamExt as _, TryStreamExt as _, stream};
use tokio::time::{Instant, sleep};

use super::{ClientEndpoint, Device, WireError, register_with_secret};

/// Maximum time for one request, and for retrying the registration of one device.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The number of registrations in flight.
const CONCURRENCY: usize = 64;
/// The delay before a failed registration is retried.
const RETRY_DELAY: Duration = Duration::from_millis(5);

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
        .map(|number| async move {
            let endpoint = &endpoints[number as usize % endpoints.len()];
            register_with_retry(endpoint, &format!("{name}-{number}")).await
        })
        .buffered(CONCURRENCY)
        .try_collect()
        .await
}

async fn register_with_retry(endpoint: &ClientEndpoint, id: &str) -> Result<Device> {
    let deadline = Instant::now() + TIMEOUT;
    // Reuse the secret on retries, because a failed request may have registered the device.
    let secret = rand::random();
    loop {
        match register_with_secret(&mut endpoint.rest_client(None), id, &secret, TIMEOUT).await {
            Ok(device) => return Ok(device),
            Err(WireError::UnexpectedResponse { status: 503 | 429, .. })
                if Instant::now() < deadline =>
            {
                sleep(RETRY_DELAY).await;
            }
            Err(error) => return Err(error).context("cannot register a device"),
        }
    }
}
