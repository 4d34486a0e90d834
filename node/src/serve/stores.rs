//! Opens the stores in a node's data directory.

use std::{panic, sync::Arc, thread};

use anyhow::Context as _;
use heliograph_cluster::Stores;
use heliograph_storage::{
    Error as StorageError, FileBlobStore, Keyring, RecoveryReport, SegmentLog, SegmentLogConfig,
    SledConfig, SledStore, SnapshotStore, StateOpenOutcome, Volume, log_expectations,
};

use super::{disk_limits::DiskLimits, storage_keys};
use crate::{
    config::{StorageSection, TestHooks},
    data_dir::DataDir,
    exit::{ExitError, ExitReason, OrExit as _},
    random,
};

/// Opens the log, state, snapshot and blob stores. Blocks, possibly for a long time on a large data
/// directory.
pub(crate) fn open_stores(
    config: &StorageSection,
    hooks: &TestHooks,
    dir: &Arc<DataDir>,
) -> Result<Stores, ExitError> {
    let wrapping = storage_keys::load_wrapping_keys(config.wrapping_key_file.as_deref())?;
    let keys = storage_keys::open_keyring(dir, wrapping)?;
    open_stores_with_keys(hooks, dir, keys).or_exit(ExitReason::DataDirectory)
}

/// Opens the stores like [`open_stores`], but with the given storage keys.
pub(crate) fn open_stores_with_keys(
    hooks: &TestHooks,
    dir: &Arc<DataDir>,
    keys: Keyring,
) -> anyhow::Result<Stores> {
    dir.claim_stores()?;
    let snapshots = SnapshotStore::open_encrypted(&dir.path(Volume::Snapshots), keys.clone())
        .context("cannot open the snapshot files")?;
    let blobs =
        FileBlobStore::open(&dir.path(Volume::Blobs)).context("cannot open the blob store")?;
    let blobs = blobs.owned_by(dir.blob_owner());
    let mut log = SegmentLogConfig::new(dir.path(Volume::Log), u64::from_le_bytes(random::bytes()));
    log.keys = keys.clone();
    log.segment_bytes = DiskLimits::new(hooks, &dir.path(Volume::Log)).segment_bytes;
    let (state, log, report) = open_state_and_log(hooks, dir, log, &keys)?;
    // A corrupt state store has been moved aside with its stamp.
    dir.claim_stores()?;
    tracing::info!(
        segments = report.segments,
        records = report.records,
        outlined = report.indexed_segments,
        bytes = report.bytes_read,
        epoch = report.epoch,
        torn = report.torn_write.is_some(),
        "log opened"
    );
    for corruption in &report.corruptions {
        tracing::error!(
            path = %corruption.path.display(),
            offset = corruption.offset,
            reason = corruption.reason,
            "Raft log is corrupt, replicas that lost log entries will not vote; check this disk"
        );
    }
    let (log, snapshots, blobs) = (Arc::new(log), Arc::new(snapshots), Arc::new(blobs));
    Ok(Stores { log, state, snapshots, blobs, keys })
}

/// Opens the state database and the Raft log in parallel, because opening each can be slow.
///
/// The state database records which entries the Raft log must contain. Nothing is written to the
/// log until that record has been read.
fn open_state_and_log(
    hooks: &TestHooks,
    dir: &DataDir,
    log: SegmentLogConfig,
    keys: &Keyring,
) -> anyhow::Result<(Arc<SledStore>, SegmentLog, RecoveryReport)> {
    let mut state = None;
    let result = thread::scope(|scope| -> anyhow::Result<_> {
        let state_thread = thread::Builder::new().name("state-open".into());
        let state_thread = state_thread.spawn_scoped(scope, || open_state(hooks, dir, keys));
        let state_thread = state_thread.context("cannot start a thread")?;
        let result = SegmentLog::open_with_expectations(log, || {
            let state_result =
                state_thread.join().unwrap_or_else(|panic| panic::resume_unwind(panic));
            let expectations = match &state_result {
                Ok(state_result) => log_expectations(&**state_result),
                Err(_) => Err(StorageError::Closed),
            };
            state = Some(state_result);
            expectations
        });
        Ok(result)
    })?;
    // Check the result of opening the state database before the result of opening the log. If the
    // database fails to open, the log fails too, and the log's error would hide the cause.
    let state = state.transpose()?;
    let (log, report) = result.context("cannot open the log")?;
    let state =
        state.context("the log was opened without being checked against the state store")?;
    Ok((state, log, report))
}

fn open_state(hooks: &TestHooks, dir: &DataDir, keys: &Keyring) -> anyhow::Result<Arc<SledStore>> {
    let value_file_bytes = DiskLimits::new(hooks, &dir.path(Volume::State)).value_file_bytes;
    let sled = SledConfig { value_file_bytes, ..SledConfig::default() };
    let (state, outcome) = SledStore::open_encrypted(&dir.path(Volume::State), sled, keys)
        .context("cannot open the state store")?;
    if let StateOpenOutcome::Rebuilt { moved_to } = outcome {
        tracing::warn!(
            moved_to = %moved_to.display(),
            "state store is unreadable, rebuilding it from snapshots and log"
        );
    }
    Ok(state)
}
