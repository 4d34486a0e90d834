//! Reading a request's body: bounded in bytes, time and what all clients may hold together.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, header};
use http_body_util::BodyExt as _;
use hyper::body::Incoming;
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::{Pace, Problem, Way, codes, guarded::is_exhausted};

/// The slowest line that is waited for: a body has its time-out, and a second more for so much of it
/// that came. GSM's 9.6 kbit/s is a little faster.
const SLOWEST_BYTES_PER_SECOND: usize = 1024;

pub(crate) fn too_large(bytes_max: usize) -> Problem {
    Problem::from(codes::BODY_TOO_LARGE).detail(format!("Send at most {bytes_max} bytes."))
}

/// Refuses a declared length over the limit, before anything is read.
pub(crate) fn check_declared(headers: &HeaderMap, bytes_max: usize) -> Result<(), Problem> {
    let Some(declared) = headers.get(header::CONTENT_LENGTH) else { return Ok(()) };
    let declared = declared.to_str().ok().and_then(|text| text.parse::<u64>().ok());
    match declared {
        Some(bytes) if bytes <= bytes_max as u64 => Ok(()),
        Some(_) => Err(too_large(bytes_max)),
        // hyper refuses such a request itself.
        None => Err(codes::BAD_REQUEST.into()),
    }
}

/// Whether the request announces a body.
pub(crate) fn is_announced(headers: &HeaderMap) -> bool {
    headers.contains_key(header::CONTENT_LENGTH) || headers.contains_key(header::TRANSFER_ENCODING)
}

/// Reads the whole body. It has `time_max` and, while it comes, as long as a slow line needs, beside what `pace` has it
/// wait.
pub(crate) async fn read(
    mut body: Incoming,
    bytes_max: usize,
    time_max: Duration,
    pace: Option<&dyn Pace>,
) -> Result<Bytes, Problem> {
    let mut began = Instant::now();
    let mut first: Option<Bytes> = None;
    // Grows with what comes, never by what a header promises.
    let mut all = BytesMut::new();
    let mut bytes = 0;
    loop {
        let slow = Duration::from_secs((bytes / SLOWEST_BYTES_PER_SECOND) as u64);
        let frame = match timeout_at(began + time_max + slow, body.frame()).await {
            Ok(None) => break,
            Ok(Some(Ok(frame))) => frame,
            Ok(Some(Err(error))) => return Err(broken(&error)),
            Err(_elapsed) => return Err(codes::REQUEST_TIMEOUT.into()),
        };
        let Ok(data) = frame.into_data() else { continue };
        bytes += data.len();
        if bytes > bytes_max {
            return Err(too_large(bytes_max));
        }
        if let Some(pace) = pace {
            began += wait(pace, data.len()).await;
        }
        if bytes == data.len() {
            first = Some(data);
            continue;
        }
        if let Some(first) = first.take() {
            all.extend_from_slice(&first);
        }
        all.extend_from_slice(&data);
    }
    Ok(first.unwrap_or_else(|| all.freeze()))
}

/// Waits until more may come after so many bytes; answers for how long.
async fn wait(pace: &dyn Pace, bytes: usize) -> Duration {
    let since = Instant::now();
    pace.went(Way::In, bytes);
    while let Err(until) = pace.may(Way::In) {
        sleep_until(until).await;
    }
    since.elapsed()
}

fn broken(error: &hyper::Error) -> Problem {
    if is_exhausted(error) {
        // What is left of the body is not read.
        let close = HeaderValue::from_static("close");
        return Problem::from(codes::OVERLOADED).header(header::CONNECTION, close);
    }
    Problem::from(codes::BAD_REQUEST).detail("The body ended early.")
}
