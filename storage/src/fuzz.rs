//! Fuzz targets for the storage file formats.
//!
//! Each target treats its input as file contents and panics if an invariant is violated. `chaos-tests/fuzz/`
//! runs the targets under libFuzzer, and this module's tests run them on a saved corpus.
//!
//! A fuzzer cannot guess checksums, so the targets fix them in most inputs to reach the parsing
//! code.

use std::{fs, path::Path, sync::Arc};

pub use crate::state::{fuzz_journal as journal, fuzz_page as page};
use crate::{
    GroupId, GroupState, LogStore, MemoryStateDisk, MemoryStore, SegmentLog, SegmentLogConfig,
    SnapshotStore, StateStore,
};

/// Fixes the checksums of the segment header and of as many records as fit in the input.
///
/// The format version comes from the input, so a new version needs a new `two_segments` input.
fn fix_log_checksums(sequence: u64, bytes: &[u8]) -> Vec<u8> {
    let mut file = bytes.to_vec();
    if file.len() < 64 || file[12] % 8 == 7 {
        return file;
    }
    file[..8].copy_from_slice(b"HGSEGLOG");
    file[16..24].copy_from_slice(&sequence.to_le_bytes());
    // No writer stores an initial length that is shorter than the header.
    file[52] |= 64;
    let seed = crc32c::crc32c(&file[..60]);
    file[60..64].copy_from_slice(&seed.to_le_bytes());
    let (mut offset, mut chain) = (64, seed);
    while file.len() >= offset + 40 {
        let body_len = usize::from(file[offset + 4]).min(file.len() - offset - 40);
        let end = (offset + 40 + body_len).next_multiple_of(8).min(file.len());
        if file[offset + 9] % 8 != 7 {
            file[offset..offset + 4].copy_from_slice(&(0x3152_4748 ^ seed).to_le_bytes());
            file[offset + 4..offset + 8].copy_from_slice(&(body_len as u32).to_le_bytes());
            file[offset + 32..offset + 36].copy_from_slice(&chain.to_le_bytes());
            let crc = crc32c::crc32c_append(seed, &file[offset..offset + 36]);
            chain = crc32c::crc32c_append(crc, &file[offset + 40..offset + 40 + body_len]);
            file[offset + 36..offset + 40].copy_from_slice(&chain.to_le_bytes());
            file[offset + 40 + body_len..end].fill(0);
        }
        offset = end;
    }
    file
}

fn write_segments(dir: &Path, input: &[u8]) {
    let size = 64 + 8 * input.first().map_or(0, |first| usize::from(*first));
    for (sequence, bytes) in (1..=3).zip(input.chunks(size)) {
        let path = dir.join(format!("{sequence:016x}.log"));
        fs::write(path, fix_log_checksums(sequence, bytes)).expect("the directory is writable");
    }
}

/// Fuzz target for log recovery. Writes the input as up to three segment files in the empty
/// directory `dir`, and opens them as a Raft log. The first byte selects the size of the files.
///
/// Opening must terminate without a panic. Opening the log again, with index files for its
/// segments, must give the same result.
pub fn log_reader(dir: &Path, input: &[u8]) {
    write_segments(dir, input);
    let open = || {
        let mut config = SegmentLogConfig::new(dir, 1);
        config.segment_bytes = 16 << 10;
        SegmentLog::open(config)
    };
    let Ok((log, report)) = open() else { return };
    let groups = log.groups();
    // Build index files for all intact log segments, so that the second open below reads these
    // index files instead of the segments.
    while log.build_indexes(4 << 10).expect("the test directory should be writable") > 0 {}
    drop(log);
    let (log, second_report) = open().expect("a log that opened once should open again");
    assert_eq!(log.groups(), groups);
    assert!(
        report.corrupt_groups.keys().all(|group| second_report.corrupt_groups.contains_key(group))
    );
}

/// Returns the fuzz input with a valid snapshot header and valid block checksums, so that the
/// parser accepts it. Some inputs are left unchanged to test rejection.
fn fix_snapshot_checksums(input: &[u8]) -> Vec<u8> {
    const BLOCK_BYTES: usize = 64 * 1024;
    let mut file = input.to_vec();
    if file.last().is_none_or(|last| last % 8 == 7) {
        return file;
    }
    if file.len() >= 16 && file[11] % 8 != 7 {
        file[..8].copy_from_slice(b"HELIOSNP");
        file[8..12].copy_from_slice(&1u32.to_be_bytes());
        file[12..16].copy_from_slice(&GROUP.0.to_be_bytes());
    }
    for (block_index, block) in (0u64..).zip(file.chunks_mut(BLOCK_BYTES)) {
        let payload_len = block.len().saturating_sub(4);
        let crc = crc32c::crc32c(&block_index.to_be_bytes());
        let crc = crc32c::crc32c_append(crc, &block[..payload_len]);
        let end = block.len() - payload_len;
        block[payload_len..].copy_from_slice(&crc.to_be_bytes()[..end]);
    }
    file
}

/// The Raft group that fuzzed snapshots belong to.
const GROUP: GroupId = GroupId(2);

/// Fuzz target for snapshots. Writes the input as a snapshot file in the empty directory `dir`, and
/// tries to install that snapshot.
///
/// The snapshot must be either installed completely or rejected. If it is installed, a new snapshot
/// of the installed rows must contain the same bytes.
pub fn snapshot_reader(dir: &Path, input: &[u8]) {
    let file = fix_snapshot_checksums(input);
    fs::write(dir.join(format!("{}-1.snapshot", GROUP.0)), &file)
        .expect("the test directory should be writable");
    let snapshots = match SnapshotStore::open(dir) {
        // Stop if the input looks like a snapshot from a newer release. The store must reject such
        // a file with this error instead of treating it as corrupt.
        Err(crate::Error::UnsupportedVersion { .. }) => return,
        opened => opened.expect("the snapshot directory should open"),
    };
    let Some(info) = snapshots.current(GROUP) else { return };
    let verified = snapshots.verify(&info).is_ok();
    let store: Arc<dyn StateStore> = Arc::new(MemoryStore::open(&MemoryStateDisk::new()));
    let state = GroupState::open(store, GROUP).expect("an empty state should open");
    let installed = snapshots.install(&state, &info);
    assert_eq!(installed.is_ok(), verified, "{installed:?}");
    if installed.is_err() {
        assert_eq!(state.applied(), None, "a rejected snapshot should not change the state");
        return;
    }
    assert_eq!(state.applied().as_ref(), Some(&info.applied));
    let frozen = state.write().freeze();
    let Some(frozen) = frozen else { return };
    let rewritten = snapshots
        .write(&state, frozen)
        .expect("the installed rows should be writable as a snapshot");
    let bytes = snapshots
        .read_chunk(&rewritten, 0, file.len())
        .expect("the rewritten snapshot should be readable");
    assert_eq!(bytes, file[..bytes.len()]);
}

#[cfg(test)]
#[path = "../../chaos-tests/fuzz/corpus.rs"]
mod corpus;

#[cfg(test)]
mod tests {
    use super::*;

    fn with_temp_dir(run: impl Fn(&Path, &[u8])) -> impl Fn(&[u8]) {
        move |input| run(tempfile::tempdir().unwrap().path(), input)
    }

    #[test]
    fn log_reader_corpus_passes() {
        corpus::run("log_reader", with_temp_dir(log_reader));
    }

    /// Without a valid input to start from, the fuzzer does not get past the segment header.
    #[test]
    fn log_reader_corpus_has_a_valid_log() {
        let dir = tempfile::tempdir().unwrap();
        let input = include_bytes!("../../chaos-tests/fuzz/corpus/log_reader/two_segments");
        write_segments(dir.path(), input);

        let (_log, report) = SegmentLog::open(SegmentLogConfig::new(dir.path(), 1)).unwrap();

        assert_eq!(report.corruptions, []);
        assert!(report.corrupt_groups.is_empty());
        assert_eq!(report.groups[&GroupId(1)].last.map(|last| last.index), Some(4));
    }

    #[test]
    fn snapshot_reader_corpus_passes() {
        corpus::run("snapshot_reader", with_temp_dir(snapshot_reader));
    }

    #[test]
    fn journal_corpus_passes() {
        corpus::run("journal", journal);
    }

    #[test]
    fn page_corpus_passes() {
        corpus::run("page", page);
    }
}
