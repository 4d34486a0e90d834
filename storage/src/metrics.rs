//! Definitions of all storage metrics, and functions that record them.

use std::{sync::LazyLock, time::Duration};

use metrics::{Counter, Gauge, Histogram, counter, gauge, histogram};

/// Names and descriptions of the storage counters.
pub const COUNTERS: &[(&str, &str)] = &[
    ("heliograph_storage_log_writes_total", "Writes synced to the Raft log"),
    ("heliograph_storage_log_append_bytes_total", "Bytes written to the Raft log"),
    (
        "heliograph_storage_log_moved_bytes_total",
        "Bytes of live log entries rewritten so that their segment can be deleted",
    ),
    (
        "heliograph_storage_log_file_reads_total",
        "Log reads that missed the entry cache and read from disk",
    ),
    (
        "heliograph_storage_log_corruptions_total",
        "Corrupt locations found by scrubbing the Raft log",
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
        "State databases quarantined because they were unreadable",
    ),
    (
        "heliograph_storage_state_pages_moved_total",
        "Pages of rows that compaction rewrote, so that the file that held them can be deleted",
    ),
    (
        "heliograph_storage_state_page_reads_total",
        "Pages of rows that were read and decrypted, because they were not in the node's own cache",
    ),
    ("heliograph_storage_state_page_writes_total", "Pages of rows written"),
    ("heliograph_storage_snapshots_written_total", "Snapshot files written"),
    ("heliograph_storage_snapshot_written_bytes_total", "Bytes of snapshot files written"),
    ("heliograph_storage_snapshots_installed_total", "Snapshots installed"),
    ("heliograph_storage_keys_destroyed_total", "Storage keys destroyed"),
    (
        "heliograph_storage_reencrypted_bytes_total",
        "Bytes of live rows, log entries and snapshots re-encrypted with a newer storage key",
    ),
];
/// Names and descriptions of the storage gauges.
pub const GAUGES: &[(&str, &str)] = &[
    ("heliograph_storage_log_queue_writes", "Writes queued for the Raft log"),
    ("heliograph_storage_log_queue_bytes", "Bytes queued for the Raft log"),
    ("heliograph_storage_log_segments", "Number of Raft log segment files"),
    ("heliograph_storage_log_live_bytes", "Bytes of live entries in the Raft log"),
    (
        "heliograph_storage_log_fail_safe",
        "1 if the Raft log rejects writes after an I/O error. Fix the disk, then restart the \
         node",
    ),
    (
        "heliograph_storage_state_value_files",
        "Number of value files, which store the state database's pages and large values",
    ),
    (
        "heliograph_storage_state_value_bytes",
        "Disk space in bytes used by the files that store the state database's pages and large \
         values",
    ),
    ("heliograph_storage_state_pages", "Number of pages of rows in the state database"),
    (
        "heliograph_storage_state_buffered_change_bytes",
        "Memory in bytes used by changes to rows whose pages have not been rewritten yet",
    ),
    (
        "heliograph_storage_keys",
        "Number of storage keys: normally 1 or 2, plus 1 for each restart since the last key \
         rotation",
    ),
    (
        "heliograph_storage_oldest_key_age_seconds",
        "Age in seconds of the oldest storage key, counted from the start of its rotation \
         period. Messages that were acknowledged longer ago than this cannot be recovered from \
         this disk",
    ),
];
/// Names and descriptions of the storage histograms.
pub const HISTOGRAMS: &[(&str, &str)] =
    &[("heliograph_storage_log_sync_seconds", "Time to write and sync one batch to the Raft log")];

/// Records a checkpoint that wrote `rows` changed rows.
pub(crate) fn checkpoint_committed(rows: usize) {
    counter!("heliograph_storage_checkpoints_total").increment(1);
    counter!("heliograph_storage_checkpoint_rows_total").increment(rows as u64);
}

/// Records a failed write or sync of the state database.
pub(crate) fn state_failed() {
    counter!("heliograph_storage_state_failures_total").increment(1);
}

/// Records a checksum mismatch in a state row or snapshot block.
pub(crate) fn state_corruption_found() {
    counter!("heliograph_storage_state_corruptions_total").increment(1);
}

/// Counts a state database that was unreadable and was moved aside to be rebuilt.
pub(crate) fn state_rebuilt() {
    counter!("heliograph_storage_state_rebuilds_total").increment(1);
}

/// Records the number of value files and their total size on disk.
pub(crate) fn value_files(files: usize, bytes: u64) {
    gauge!("heliograph_storage_state_value_files").set(files as f64);
    gauge!("heliograph_storage_state_value_bytes").set(bytes as f64);
}

/// Records the number of pages of rows, and the size of their buffered changes.
pub(crate) fn state_pages(pages: usize, change_bytes: usize) {
    gauge!("heliograph_storage_state_pages").set(pages as f64);
    gauge!("heliograph_storage_state_buffered_change_bytes").set(change_bytes as f64);
}

/// Counts a page of rows that was read from its file.
pub(crate) fn page_read() {
    static READS: LazyLock<Counter> =
        LazyLock::new(|| counter!("heliograph_storage_state_page_reads_total"));
    READS.increment(1);
}

/// Counts a page of rows that was written.
pub(crate) fn page_written() {
    counter!("heliograph_storage_state_page_writes_total").increment(1);
}

/// Records the number of pages rewritten so that their value file can be deleted.
pub(crate) fn pages_relocated(pages: usize) {
    counter!("heliograph_storage_state_pages_moved_total").increment(pages as u64);
}

/// Records a written snapshot file and its size in bytes.
pub(crate) fn snapshot_written(bytes: u64) {
    counter!("heliograph_storage_snapshots_written_total").increment(1);
    counter!("heliograph_storage_snapshot_written_bytes_total").increment(bytes);
}

/// Records an installed snapshot.
pub(crate) fn snapshot_installed() {
    counter!("heliograph_storage_snapshots_installed_total").increment(1);
}

/// Cached handles for the metrics that change on every sync of the Raft log. Looking up all seven
/// metrics on each sync would use measurable CPU time. The handles use the metrics recorder that is
/// installed when they are first used.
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

/// Records a log sync that made `writes` writes totaling `bytes` bytes durable.
pub(crate) fn log_synced(writes: usize, bytes: usize, elapsed: Duration) {
    LOG.writes.increment(writes as u64);
    LOG.append_bytes.increment(bytes as u64);
    LOG.sync_seconds.record(elapsed);
}

/// Records the length and size of the log's write queue.
pub(crate) fn log_queue(writes: usize, bytes: usize) {
    LOG.queue_writes.set(writes as f64);
    LOG.queue_bytes.set(bytes as f64);
}

/// Records the number of log segments and the bytes of live entries in them.
pub(crate) fn log_segments(segments: usize, live_bytes: u64) {
    LOG.segments.set(segments as f64);
    LOG.live_bytes.set(live_bytes as f64);
}

/// Records the bytes of log entries rewritten so that their segment can be deleted.
pub(crate) fn log_bytes_relocated(bytes: u64) {
    counter!("heliograph_storage_log_moved_bytes_total").increment(bytes);
}

/// Records a log read that missed the entry cache.
pub(crate) fn log_file_read() {
    counter!("heliograph_storage_log_file_reads_total").increment(1);
}

/// Records corruption found in the log.
pub(crate) fn log_corruption_found() {
    counter!("heliograph_storage_log_corruptions_total").increment(1);
}

/// Records that the log has failed and rejects all further writes.
pub(crate) fn log_fail_safe() {
    gauge!("heliograph_storage_log_fail_safe").set(1.0);
}

/// Records the current number of storage keys.
pub(crate) fn storage_keys(keys: usize) {
    gauge!("heliograph_storage_keys").set(keys as f64);
}

/// Records the age of the oldest storage key, measured from the start of the key rotation period in
/// which it was generated.
pub(crate) fn oldest_key_age(age_ms: u64) {
    gauge!("heliograph_storage_oldest_key_age_seconds").set(age_ms as f64 / 1000.0);
}

/// Records the number of storage keys that were just destroyed.
pub(crate) fn keys_destroyed(keys: usize) {
    counter!("heliograph_storage_keys_destroyed_total").increment(keys as u64);
}

/// Records the bytes of live data re-encrypted with a newer key.
pub(crate) fn bytes_reencrypted(bytes: u64) {
    counter!("heliograph_storage_reencrypted_bytes_total").increment(bytes);
}
