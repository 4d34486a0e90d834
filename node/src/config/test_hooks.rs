//! Values that only tests and benchmarks change, to make rare events happen within seconds.
//!
//! The hooks form the section `[test-hooks]`, so a test can also set them with variables such as
//! `HELIOGRAPH_TEST_HOOKS__SNAPSHOT_AGE`. They exist in every build, because `chaos` tests the
//! released binary. They are not part of the schema, and their ranges are not checked.
//!
//! The section also takes the name of any cluster setting, as its value in a new cluster.

use std::{sync::Arc, time::Duration};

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
    /// Time that is added to the wall clock of the cluster and the frontends.
    #[serde(with = "humantime_serde")]
    pub(crate) clock_offset: Duration,
    /// Size above which a forward jump of the wall clock ages all data.
    #[serde(with = "humantime_serde")]
    pub(crate) expiring_clock_jump: Option<Duration>,
}

impl TestHooks {
    /// Returns the operating system's environment, with the clock moved by `clock_offset`.
    pub(crate) fn env(&self) -> Env {
        let system = Env::system();
        if self.clock_offset.is_zero() {
            return system;
        }
        Env { clock: Arc::new(OffsetClock(system.clock, self.clock_offset)), ..system }
    }
}

/// A clock that is ahead of another clock by a fixed time.
struct OffsetClock(Arc<dyn Clock>, Duration);

impl Clock for OffsetClock {
    fn wall_ms(&self) -> u64 {
        self.0.wall_ms().saturating_add(u64::try_from(self.1.as_millis()).unwrap_or(u64::MAX))
    }
}
