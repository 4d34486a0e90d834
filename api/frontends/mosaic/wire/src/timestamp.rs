//! Mosaic timestamps, which count nanoseconds since 1970 including leap seconds.

use std::time::Duration;

/// Number of leap seconds between 1970 and 2017, as the Mosaic specification counts them. The same
/// offset is applied to all times, so times before 2017 are wrong by the leap seconds that were
/// added later.
const LEAP_SECONDS: Duration = Duration::from_secs(28);

/// Nanoseconds since the Unix epoch, including leap seconds. The top bit is always 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The latest representable timestamp.
    pub const MAX: Self = Self(i64::MAX as u64);

    /// Converts Unix time to a timestamp by adding leap seconds.
    pub fn from_unix(since_epoch: Duration) -> Self {
        let nanos = u64::try_from((since_epoch + LEAP_SECONDS).as_nanos()).unwrap_or(u64::MAX);
        Self(nanos.min(Self::MAX.0))
    }

    /// Converts the timestamp to Unix time by removing leap seconds.
    pub fn to_unix(self) -> Duration {
        Duration::from_nanos(self.0).saturating_sub(LEAP_SECONDS)
    }

    /// Returns the big-endian wire encoding.
    pub fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}
