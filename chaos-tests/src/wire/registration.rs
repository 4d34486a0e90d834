//! Registers many devices at once.

use std::{
    ops::Range,
    sync::atomic::{AtomicU32, AtomicU64, Ordering},
    time::Duration,
};

use anyhow::{Context as _, Result};
use base64::{Engine as _, engine::general_purpose::STANDARD as BASE64};
use futures_util::{StreamExt as _, TryStreamExt as _, future::try_join_all, stream};
use ring::digest::{SHA256, digest};
use serde_json::{Value, json};
use tokio::time::{Instant, sleep};

use super::{ClientEndpoint, Device, RawResponse, WireError, register_with_secret};

/// Maximum time to register one device, including retries.
const TIMEOUT: Duration = Duration::from_secs(30);
/// The timeout of one request. It leaves time for retries.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// The number of registrations in flight.
const CONCURRENCY: usize = 64;
/// The number of keep-alive connections that set up a large population. With this many requests in
/// flight, each Raft entry contains dozens of them.
const BULK_CONNECTIONS: usize = 256;
/// Maximum time for one request on those connections, including retries. Each request waits behind
/// all the others, which takes over 10 s with a debug build on a busy machine. Retrying a slow
/// request would only lengthen the queue.
const BULK_TIMEOUT: Duration = Duration::from_secs(120);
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
        .map(|number| {
            let id = format!("{name}-{number}");
            register_with_retry(endpoints, number as usize, id, rand::random())
        })
        .buffered(CONCURRENCY)
        .try_collect()
        .await
}

/// Registers a device, first at the endpoint `index`. Each retry uses the same `secret`, because a
/// failed request may have registered the device.
pub(crate) async fn register_with_retry(
    endpoints: &[ClientEndpoint],
    mut index: usize,
    id: String,
    secret: [u8; 32],
) -> Result<Device> {
    let deadline = Instant::now() + TIMEOUT;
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

/// Registers a device called `{name}-{number}` for each of `numbers`, and returns the API keys.
/// Adds each registered device to `completed`.
///
/// The requests are unsigned, which saves a round trip and two signature operations per device. The
/// call can be repeated as long as none of the keys has been used.
pub(crate) async fn register_unsigned(
    endpoints: &[ClientEndpoint],
    name: &str,
    numbers: Range<u32>,
    completed: &AtomicU64,
) -> Result<Vec<String>> {
    let request = |number| {
        let id = format!("{name}-{number}");
        // The relay accepts any 32 bytes as a public key.
        let public_key = BASE64.encode(digest(&SHA256, id.as_bytes()));
        (None, json!({"device_id": id, "public_key": public_key}))
    };
    let api_key = |response: RawResponse| {
        let body = response.parse()?.body;
        Ok(body["api_key"].as_str().context("the response has no API key")?.to_owned())
    };
    let path = "/api/v1/auth/register";
    let keys = post_all(endpoints, path, numbers, completed, request, api_key).await;
    keys.context("cannot register a device")
}

/// Authenticates once with the API key of each of the devices `numbers`, and adds each device to
/// `completed`. A key's first use is a Raft write, which a benchmark should not measure.
pub(crate) async fn use_api_keys(
    endpoints: &[ClientEndpoint],
    api_keys: &[String],
    numbers: Range<u32>,
    completed: &AtomicU64,
) -> Result<()> {
    // An empty acknowledgement does nothing but authenticate.
    let request = |number: u32| (Some(&*api_keys[number as usize]), json!({"message_ids": []}));
    let path = "/api/v1/messages/acknowledge";
    let result = post_all(endpoints, path, numbers, completed, request, |_| Ok(())).await;
    result.map(drop).context("cannot use an API key")
}

/// Posts one request for each of `numbers` over keep-alive connections, and returns the parsed
/// responses in order. `request` returns the API key and the body, and must be safe to retry.
async fn post_all<'a, T>(
    endpoints: &[ClientEndpoint],
    path: &str,
    numbers: Range<u32>,
    completed: &AtomicU64,
    request: impl Fn(u32) -> (Option<&'a str>, Value),
    parse: impl Fn(RawResponse) -> Result<T>,
) -> Result<Vec<T>> {
    let (next, end) = (&AtomicU32::new(numbers.start), numbers.end);
    let (request, parse) = (&request, &parse);
    let connection = |mut node: usize| async move {
        let mut rest = endpoints[node % endpoints.len()].rest_client(None);
        let mut results = Vec::new();
        while let Some(number) = Some(next.fetch_add(1, Ordering::Relaxed)).filter(|n| *n < end) {
            let ((api_key, body), deadline) = (request(number), Instant::now() + BULK_TIMEOUT);
            let response = loop {
                if let Some(api_key) = api_key {
                    rest.set_api_key(api_key);
                }
                let result = rest.post_raw(path, body.to_string(), BULK_TIMEOUT).await;
                match result.and_then(RawResponse::success) {
                    Err(error) if is_temporary(&error) && Instant::now() < deadline => node += 1,
                    result => break result?,
                }
                rest = endpoints[node % endpoints.len()].rest_client(None);
                sleep(RETRY_DELAY).await;
            };
            results.push((number, parse(response)?));
            completed.fetch_add(1, Ordering::Relaxed);
        }
        anyhow::Ok(results)
    };
    let results = try_join_all((0..BULK_CONNECTIONS).map(connection)).await?;
    let mut results: Vec<_> = results.into_iter().flatten().collect();
    results.sort_unstable_by_key(|(number, _)| *number);
    Ok(results.into_iter().map(|(_, result)| result).collect())
}

/// Returns `true` if a retry of the failed request may succeed.
pub(crate) fn is_temporary(error: &WireError) -> bool {
    match error {
        WireError::UnexpectedResponse { status, .. } => matches!(status, 429 | 500..),
        _ => true,
    }
}
