//! Values that only tests and benchmarks change, to make rare events happen within seconds.
//!
//! The hooks form the section `[test-hooks]`, so a test can also set them with variables such as
//! `HELIOGRAPH_TEST_HOOKS__SNAPSHOT_AGE`. They exist in every build, because `chaos` tests the
//! released binary. They are not part of the schema, and their ranges are not checked.
//!
//! The section also takes the name of any cluster setting, as its value in a new cluster.

use std::{
    sync::{Arc, OnceLock},
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use heliograph_cluster::{CheckpointConfig, ScrubConfig};
use heliograph_cluster_api::{Clock, Env, Size, settings::DEFAULT_DEDUP_WINDOW_MS};
use serde::Deserialize;
use smart_default::SmartDefault;

/// The name of the section.
pub(super) const SECTION: &str = "test-hooks";

/// The `[test-hooks]` section. Its defaults are the values that every production node uses.
#[derive(Debug, Clone, Copy, SmartDefault, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "kebab-case")]
pub(crate) struct TestHooks {
    /// Size of a segment of the Raft log, unless the disk is small. Segments below the default
    /// would start new files too often, and larger ones would free space too late.
    #[default(Size::mib(64))]
    pub(crate) log_segment_size: Size,
    /// Overrides [`CheckpointConfig::max_age`].
    #[default(CheckpointConfig::default().max_age)]
    #[serde(with = "humantime_serde")]
    pub(crate) checkpoint_age: Duration,
    /// Overrides [`CheckpointConfig::max_snapshot_age`].
    #[default(CheckpointConfig::default().max_snapshot_age)]
    #[serde(with = "humantime_serde")]
    pub(crate) snapshot_age: Duration,
    /// Overrides [`CheckpointConfig::snapshot_log_bytes`], unless the disk is small.
    #[default(Size(CheckpointConfig::default().snapshot_log_bytes))]
    pub(crate) snapshot_log_size: Size,
    /// Overrides [`ScrubConfig::interval`].
    #[default(ScrubConfig::default().interval)]
    #[serde(with = "humantime_serde")]
    pub(crate) scrub_interval: Duration,
    /// Overrides [`ScrubConfig::bytes_per_second`].
    #[default(Size(ScrubConfig::default().bytes_per_second))]
    pub(crate) scrub_rate: Size,
    /// Overrides [`DEFAULT_DEDUP_WINDOW_MS`] for a new cluster.
    #[default(Duration::from_millis(DEFAULT_DEDUP_WINDOW_MS))]
    #[serde(with = "humantime_serde")]
    pub(crate) dedup_window: Duration,
    /// Time at which the wall clock of the cluster and the frontends starts in each process, such
    /// as `2027-01-09T03:00:00Z`. The clock then runs at its normal speed.
    #[serde(with = "humantime_serde")]
    pub(crate) clock_start: Option<SystemTime>,
    /// Time that is added to the wall clock of the cluster and the frontends.
    #[serde(with = "humantime_serde")]
    pub(crate) clock_offset: Duration,
    /// Size above which a forward jump of the wall clock ages all data.
    #[serde(with = "humantime_serde")]
    pub(crate) expiring_clock_jump: Option<Duration>,
}

impl TestHooks {
    /// Returns the operating system's environment, with the clock moved by `clock_start` and
    /// `clock_offset`.
    pub(crate) fn env(&self) -> Env {
        /// The system time at the first call. All clocks of a process share it, so that they agree.
        static ORIGIN_MS: OnceLock<u64> = OnceLock::new();

        let system = Env::system();
        if self.clock_start.is_none() && self.clock_offset.is_zero() {
            return system;
        }
        let from_ms = *ORIGIN_MS.get_or_init(|| system.clock.wall_ms());
        let since_epoch = |start: SystemTime| start.duration_since(UNIX_EPOCH).unwrap_or_default();
        let start = self.clock_start.map_or(Duration::from_millis(from_ms), since_epoch);
        let to_ms = start.saturating_add(self.clock_offset).as_millis();
        let to_ms = u64::try_from(to_ms).unwrap_or(u64::MAX);
        Env { clock: Arc::new(MovedClock { source: system.clock, from_ms, to_ms }), ..system }
    }
}

/// A clock that shows `to_ms` when its source shows `from_ms`.
struct MovedClock {
    source: Arc<dyn Clock>,
    from_ms: u64,
    to_ms: u64,
}

impl Clock for MovedClock {
    fn wall_ms(&self) -> u64 {
        self.source.wall_ms().saturating_add(self.to_ms).saturating_sub(self.from_ms)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_starts_at_the_given_time_plus_the_offset() {
        let hooks = "clock-start = '2001-09-09T01:46:40Z'\nclock-offset = '1day'";
        let clock = toml::from_str::<TestHooks>(hooks).unwrap().env().clock;
        let (start_ms, hour_ms) = (1_000_086_400_000, 3_600_000);
        assert!((start_ms..start_ms + hour_ms).contains(&clock.wall_ms()), "{}", clock.wall_ms());
    }
}
