//! When something was: nanoseconds that really went by since 1970, leap seconds counted.

use std::time::Duration;

/// Leap seconds since 1970, as the specification counts them: 28 since 2017. What was before is off by those that came
/// since.
const LEAP_SECONDS: Duration = Duration::from_secs(28);

/// Nanoseconds since the Unix epoch, with leap seconds. The first bit is 0.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Timestamp(pub u64);

impl Timestamp {
    /// The latest that there is.
    pub const MAX: Self = Self(i64::MAX as u64);

    /// The moment that is so long after the Unix epoch.
    pub fn from_unix(since_epoch: Duration) -> Self {
        let nanos = u64::try_from((since_epoch + LEAP_SECONDS).as_nanos()).unwrap_or(u64::MAX);
        Self(nanos.min(Self::MAX.0))
    }

    /// How long after the Unix epoch that is.
    pub fn to_unix(self) -> Duration {
        Duration::from_nanos(self.0).saturating_sub(LEAP_SECONDS)
    }

    /// As it is written.
    pub fn to_bytes(self) -> [u8; 8] {
        self.0.to_be_bytes()
    }
}
