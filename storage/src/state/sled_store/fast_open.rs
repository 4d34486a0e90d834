//! Decides whether the sled store can skip verifying all rows at startup. Also keeps the manifest
//! up to date, which is the file that records sled's layout for this decision.

use std::{fs::File, path::Path};

use super::{
    SledStore,
    commit::CommitState,
    log_scan::{LogScan, replay_start},
    manifest::{ManifestFile, SegmentManifest},
    open::DATABASE_FILE,
};
use crate::{Error, error::io_error, metrics, state::verify};

/// Default limit in bytes on the part of sled's internal log that must be replayed at startup.
/// Reading this much takes about 0.2 s from the page cache or 0.5 s from disk.
const DEFAULT_MAX_REPLAY_BYTES: u64 = 256 * 1024 * 1024;
/// Raises the limit on sled's log replay for large databases. The store reopens sled when the log
/// to replay exceeds the database file size divided by this value.
///
/// Large databases are reopened less often, because a reopen also clears the unused parts of the
/// file. That may take as long as the replay itself.
const REPLAY_FILE_SIZE_DIVISOR: u64 = 4;

/// Facts about the database files that are collected before sled opens them. They cannot be
/// collected later, because sled discards data that looks like an incomplete write.
pub(crate) struct PreOpenCheck {
    manifest: SegmentManifest,
    log_end: u64,
}

impl PreOpenCheck {
    /// Checks that sled's internal log is complete. Returns `None` if part of the log may be
    /// missing.
    ///
    /// If part may be missing, this also empties the manifest file that records sled's layout.
    /// Without a manifest, every startup verifies all rows until a verification succeeds. This is
    /// needed because sled erases unreadable data when it opens, so a later startup could not
    /// detect the loss.
    pub(crate) fn run_or_invalidate(dir: &Path) -> Result<Option<Self>, Error> {
        let check = Self::run(dir)?;
        if check.is_none() {
            ManifestFile::open(dir)?.invalidate()?;
        }
        Ok(check)
    }

    fn run(dir: &Path) -> Result<Option<Self>, Error> {
        let Some(manifest) = SegmentManifest::read(dir)? else { return Ok(None) };
        let path = dir.join(DATABASE_FILE);
        let scan_log = || -> std::io::Result<Option<u64>> {
            let file = File::open(&path)?;
            let scan = LogScan::scan(&file)?;
            let is_intact = scan.is_intact(&file, &manifest, replay_start(dir)?)?;
            Ok(is_intact.then_some(scan.end))
        };
        match scan_log() {
            Ok(log_end) => Ok(log_end.map(|log_end| Self { manifest, log_end })),
            Err(error) if error.kind() == std::io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &path, error)),
        }
    }

    /// Returns `true` if sled lost no data while opening the database. This requires two
    /// conditions:
    ///
    /// - sled has replayed its whole internal log.
    /// - `sequence`, the number of the last recovered commit, equals the number saved in the
    ///   manifest file or is higher by 1.
    pub(crate) fn matches_opened(&self, dir: &Path, sequence: u64) -> Result<bool, Error> {
        let replayed_to = replay_start(dir).map_err(|error| io_error("read", dir, error))?;
        let next = self.manifest.sequence + 1;
        Ok(replayed_to >= self.log_end && (sequence == self.manifest.sequence || sequence == next))
    }
}

impl SledStore {
    /// Syncs sled's database file. Then saves the file's layout in the manifest file, which the
    /// next startup uses to detect lost data.
    pub(crate) fn sync_database(
        &self,
        writer: &mut CommitState,
        sequence: u64,
    ) -> Result<(), Error> {
        self.with_index(|db| db.flush())?;
        // Scan sled's log before syncing the file. Everything that the scan finds is then durable
        // by the time the manifest file records it.
        let scan = self.scan_log(writer.log_end)?;
        let result = writer.database.sync_data();
        result.map_err(|error| io_error("fdatasync", &self.path, error))?;
        writer.log_end = scan.end;
        self.write_manifest(scan.into_manifest(sequence))
    }

    /// Scans sled's database file and saves its layout in the manifest file, which the next startup
    /// uses to detect lost data. Call this after sled was opened or closed.
    pub(crate) fn refresh_manifest(&self, sequence: u64) -> Result<(), Error> {
        self.write_manifest(self.scan_log(0)?.into_manifest(sequence))
    }

    /// Scans sled's database file to find the segments of sled's internal log and the position
    /// where that log ends. The search starts at `known_end`, the end position from an earlier
    /// scan. Pass 0 if there was no earlier scan.
    fn scan_log(&self, known_end: u64) -> Result<LogScan, Error> {
        LogScan::scan_from(&self.file, known_end)
            .map_err(|error| io_error("read", &self.path, error))
    }

    fn write_manifest(&self, manifest: SegmentManifest) -> Result<(), Error> {
        let file = self.manifest.lock();
        // Do not write the manifest file if the store has failed or has not been verified yet. A
        // valid manifest would let the next startup skip verifying all rows.
        if self.has_failed() || !self.is_serving() { Ok(()) } else { file.write(&manifest) }
    }

    /// Empties the manifest file that records sled's layout. Without it, the next startup verifies
    /// all rows.
    pub(crate) fn invalidate_manifest(&self) {
        if let Err(error) = self.manifest.lock().invalidate() {
            tracing::error!(%error, "failed to invalidate state database manifest");
        }
    }

    /// Closes and reopens sled if a restart would have to replay too much of sled's internal log.
    /// Reopening makes sled save its page table, and later replays start from that point.
    pub(crate) fn reopen_if_replay_too_long(&self, writer: &mut CommitState) -> Result<(), Error> {
        let max_bytes = self.config.max_replay_bytes;
        let max_bytes = max_bytes.unwrap_or_else(|| {
            DEFAULT_MAX_REPLAY_BYTES.max(self.file_bytes() / REPLAY_FILE_SIZE_DIVISOR)
        });
        if writer.log_end.saturating_sub(writer.replay_start) < max_bytes {
            return Ok(());
        }
        let mut check = None;
        self.reopen(|| {
            check = PreOpenCheck::run(&self.dir)?;
            Ok(())
        })?;
        metrics::state_reopened();
        writer.replay_start = self.replay_start()?;
        let is_trusted = match check {
            Some(check) => check.matches_opened(&self.dir, writer.sequence)?,
            None => false,
        };
        if !is_trusted {
            self.manifest.lock().invalidate()?;
            verify::check_all_groups(self, &writer.groups_digest)?;
        }
        self.refresh_manifest(writer.sequence)
    }

    pub(crate) fn replay_start(&self) -> Result<u64, Error> {
        replay_start(&self.dir).map_err(|error| io_error("read", &self.dir, error))
    }

    fn file_bytes(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.len())
    }
}
