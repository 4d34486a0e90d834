//! Reads request bodies within limits on size, time and shared client memory.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{
    Problem, Throttle, TrafficDirection, codes, connection::write_timeout::is_memory_exhausted,
};

/// Minimum upload rate for a request body, in bytes per second. The timeout for reading the body
/// grows by 1 second each time this many bytes arrive. Even a GSM link with 9.6 kbit/s is fast
/// enough.
const MIN_BYTES_PER_SECOND: usize = 1024;

pub(crate) fn too_large(max_bytes: usize) -> Problem {
    Problem::from(codes::BODY_TOO_LARGE)
        .detail(format!("The request body must not exceed {max_bytes} bytes."))
}

/// Rejects a `Content-Length` above `max_bytes` before the body is read.
pub(crate) fn check_content_length(headers: &HeaderMap, max_bytes: usize) -> Result<(), Problem> {
    let Some(length) = headers.get(header::CONTENT_LENGTH) else { return Ok(()) };
    let length = length.to_str().ok().and_then(|text| text.parse::<u64>().ok());
    match length {
        Some(bytes) if bytes <= max_bytes as u64 => Ok(()),
        Some(_) => Err(too_large(max_bytes)),
        // The `Content-Length` is not a number. hyper normally rejects such a request before it
        // reaches this function.
        None => Err(codes::BAD_REQUEST.into()),
    }
}

/// Returns `true` if the headers indicate a request body.
pub(crate) fn is_present(headers: &HeaderMap) -> bool {
    headers.contains_key(header::CONTENT_LENGTH) || headers.contains_key(header::TRANSFER_ENCODING)
}

/// Reads the whole body. The `timeout` is extended as data arrives, and by any time spent waiting
/// for `throttle`.
pub(crate) async fn read(
    mut body: Incoming,
    max_bytes: usize,
    timeout: Duration,
    throttle: Option<&dyn Throttle>,
) -> Result<Bytes, Problem> {
    let mut start = Instant::now();
    let mut first: Option<Bytes> = None;
    // The buffer grows with the received data, because `Content-Length` cannot be trusted.
    let mut buffer = BytesMut::new();
    let mut bytes = 0;
    loop {
        let extra_time = Duration::from_secs((bytes / MIN_BYTES_PER_SECOND) as u64);
        let frame = match timeout_at(start + timeout + extra_time, body.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Err(read_error(&error)),
            Err(_elapsed) => return Err(codes::REQUEST_TIMEOUT.into()),
        };
        let Ok(data) = frame.into_data() else { continue };
        bytes += data.len();
        if bytes > max_bytes {
            return Err(too_large(max_bytes));
        }
        if let Some(throttle) = throttle {
            start += wait_for_bandwidth(throttle, data.len()).await;
        }
        if bytes == data.len() {
            first = Some(data);
            continue;
        }
        if let Some(first) = first.take() {
            buffer.extend_from_slice(&first);
        }
        buffer.extend_from_slice(&data);
    }
    Ok(first.unwrap_or_else(|| buffer.freeze()))
}

/// Charges `bytes` to the throttle and waits until more data may be read. Returns the time spent
/// waiting.
async fn wait_for_bandwidth(throttle: &dyn Throttle, bytes: usize) -> Duration {
    let start = Instant::now();
    throttle.consume(TrafficDirection::Inbound, bytes);
    while let Err(until) = throttle.available(TrafficDirection::Inbound) {
        sleep_until(until).await;
    }
    start.elapsed()
}

fn read_error(error: &hyper::Error) -> Problem {
    if is_memory_exhausted(error) {
        // Close the connection, because the rest of the body is not read.
        let close = HeaderValue::from_static("close");
        return Problem::from(codes::OVERLOADED).header(header::CONNECTION, close);
    }
    Problem::from(codes::BAD_REQUEST).detail("The request body is incomplete.")
}
