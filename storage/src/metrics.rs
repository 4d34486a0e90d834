//! The metrics of this crate, all of them.

use std::{sync::LazyLock, time::Duration};

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Counters and what they mean.
pub const COUNTERS: &[(&str, &str)] = &[
    ("heliograph_storage_log_writes_total", "Writes made durable by the log"),
    ("heliograph_storage_log_append_bytes_total", "Bytes written to the log"),
    ("heliograph_storage_log_moved_bytes_total", "Bytes rewritten so that their segment can go"),
    ("heliograph_storage_log_file_reads_total", "Reads that had to go to the files"),
    (
        "heliograph_storage_log_corruptions_total",
        "Places where a scrub found bytes of the log that are not what was written",
    ),
    ("heliograph_storage_checkpoints_total", "Checkpoints"),
    ("heliograph_storage_checkpoint_rows_total", "Rows written by checkpoints"),
    ("heliograph_storage_state_failures_total", "Failed writes or syncs of the state database"),
    (
        "heliograph_storage_state_corruptions_total",
        "State rows or snapshot blocks that did not match their checksum",
    ),
    (
        "heliograph_storage_state_rebuilds_total",
        "State databases moved aside because they could not be read",
    ),
    (
        "heliograph_storage_state_reopens_total",
        "Times the state database was reopened so that a start has less of it to read",
    ),
    ("heliograph_storage_state_pages_moved_total", "Pages written anew so that a file can go"),
    ("heliograph_storage_snapshots_written_total", "Snapshot files written"),
    ("heliograph_storage_snapshot_written_bytes_total", "Bytes of snapshot files written"),
    ("heliograph_storage_snapshots_installed_total", "Snapshots installed"),
    ("heliograph_storage_keys_destroyed_total", "Storage keys destroyed"),
    (
        "heliograph_storage_reencrypted_bytes_total",
        "Bytes of unread messages and other living rows, entries and snapshots sealed with a later key",
    ),
];
/// Gauges and what they mean.
pub const GAUGES: &[(&str, &str)] = &[
    ("heliograph_storage_log_queue_writes", "Writes that wait for the log"),
    ("heliograph_storage_log_queue_bytes", "Bytes that wait for the log"),
    ("heliograph_storage_log_segments", "Files of the log"),
    ("heliograph_storage_log_live_bytes", "Bytes of the log that are still needed"),
    (
        "heliograph_storage_log_fail_safe",
        "1 once the log has failed: restart the node when its disk is sound",
    ),
    (
        "heliograph_storage_state_value_files",
        "Files of pages and large values beside the state database",
    ),
    ("heliograph_storage_state_value_bytes", "What they take on disk"),
    (
        "heliograph_storage_keys",
        "Storage keys there are; one or two in normal running, one more for each start since",
    ),
    (
        "heliograph_storage_oldest_key_age_seconds",
        "How long ago the key epoch of the oldest storage key began: nothing acknowledged longer ago is readable on this disk",
    ),
];
/// Histograms and what they mean.
pub const HISTOGRAMS: &[(&str, &str)] =
    &[("heliograph_storage_log_sync_seconds", "One write and sync of the log")];

/// A checkpoint wrote `rows` changed rows.
pub(crate) fn checkpoint_committed(rows: usize) {
    counter!("heliograph_storage_checkpoints_total").increment(1);
    counter!("heliograph_storage_checkpoint_rows_total").increment(rows as u64);
}

/// A write or sync of the state database failed.
pub(crate) fn state_failed() {
    counter!("heliograph_storage_state_failures_total").increment(1);
}

/// A state row or snapshot block did not match its checksum.
pub(crate) fn state_corruption_found() {
    counter!("heliograph_storage_state_corruptions_total").increment(1);
}

/// The state database could not be read and was moved aside.
pub(crate) fn state_rebuilt() {
    counter!("heliograph_storage_state_rebuilds_total").increment(1);
}

/// The state database was reopened, so that a start has less to read.
pub(crate) fn state_reopened() {
    counter!("heliograph_storage_state_reopens_total").increment(1);
}

/// The files of pages and large values, and what they take on disk.
pub(crate) fn value_files(files: usize, bytes: u64) {
    gauge!("heliograph_storage_state_value_files").set(files as f64);
    gauge!("heliograph_storage_state_value_bytes").set(bytes as f64);
}

/// So many pages of rows were written anew so that a file can go.
pub(crate) fn pages_relocated(pages: usize) {
    counter!("heliograph_storage_state_pages_moved_total").increment(pages as u64);
}

/// A snapshot file of `bytes` was written.
pub(crate) fn snapshot_written(bytes: u64) {
    counter!("heliograph_storage_snapshots_written_total").increment(1);
    counter!("heliograph_storage_snapshot_written_bytes_total").increment(bytes);
}

/// A snapshot was installed.
pub(crate) fn snapshot_installed() {
    counter!("heliograph_storage_snapshots_installed_total").increment(1);
}

/// What changes with each sync of the log. Resolved once, at the recorder installed by then: seven
/// look-ups a sync show in a profile.
struct LogMetrics {
    writes: Counter,
    append_bytes: Counter,
    sync_seconds: Histogram,
    queue_writes: Gauge,
    queue_bytes: Gauge,
    segments: Gauge,
    live_bytes: Gauge,
}

static LOG: LazyLock<LogMetrics> = LazyLock::new(|| LogMetrics {
    writes: counter!("heliograph_storage_log_writes_total"),
    append_bytes: counter!("heliograph_storage_log_append_bytes_total"),
    sync_seconds: histogram!("heliograph_storage_log_sync_seconds"),
    queue_writes: gauge!("heliograph_storage_log_queue_writes"),
    queue_bytes: gauge!("heliograph_storage_log_queue_bytes"),
    segments: gauge!("heliograph_storage_log_segments"),
    live_bytes: gauge!("heliograph_storage_log_live_bytes"),
});

/// One write and sync made `writes` calls durable, with `bytes` bytes.
pub(crate) fn log_synced(writes: usize, bytes: usize, elapsed: Duration) {
    LOG.writes.increment(writes as u64);
    LOG.append_bytes.increment(bytes as u64);
    LOG.sync_seconds.record(elapsed);
}

/// What waits to be written.
pub(crate) fn log_queue(writes: usize, bytes: usize) {
    LOG.queue_writes.set(writes as f64);
    LOG.queue_bytes.set(bytes as f64);
}

/// The files of the log, and how much in them lives.
pub(crate) fn log_segments(segments: usize, live_bytes: u64) {
    LOG.segments.set(segments as f64);
    LOG.live_bytes.set(live_bytes as f64);
}

/// Entries were rewritten so that their segment can go.
pub(crate) fn log_bytes_relocated(bytes: u64) {
    counter!("heliograph_storage_log_moved_bytes_total").increment(bytes);
}

/// A read had to go to the files.
pub(crate) fn log_file_read() {
    counter!("heliograph_storage_log_file_reads_total").increment(1);
}

/// Bytes of the log are not what was written.
pub(crate) fn log_corruption_found() {
    counter!("heliograph_storage_log_corruptions_total").increment(1);
}

/// The log took its last write.
pub(crate) fn log_fail_safe() {
    gauge!("heliograph_storage_log_fail_safe").set(1.0);
}

/// How many storage keys there are.
pub(crate) fn storage_keys(keys: usize) {
    gauge!("heliograph_storage_keys").set(keys as f64);
}

/// How long ago the key epoch of the oldest storage key began.
pub(crate) fn oldest_key_age(age_ms: u64) {
    gauge!("heliograph_storage_oldest_key_age_seconds").set(age_ms as f64 / 1000.0);
}

/// Storage keys were destroyed.
pub(crate) fn keys_destroyed(keys: usize) {
    counter!("heliograph_storage_keys_destroyed_total").increment(keys as u64);
}

/// Bytes that live were sealed with a later key.
pub(crate) fn bytes_reencrypted(bytes: u64) {
    counter!("heliograph_storage_reencrypted_bytes_total").increment(bytes);
}
