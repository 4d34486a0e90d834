//! Wall-clock time, used for `X-MOSA-Timestamp` and plan expiry times. Histories use monotonic
//! time.

use std::time::SystemTime;

/// Returns the number of seconds since the Unix epoch.
#[expect(clippy::disallowed_methods, reason = "the test harness needs the real wall clock")]
pub fn unix_seconds() -> u64 {
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).map_or(0, |elapsed| elapsed.as_secs())
}
