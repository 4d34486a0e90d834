//! Tracks the live bytes in each value file and selects files for compaction.

use std::collections::BTreeMap;

use bytes::{Buf, BufMut};

use super::ValuePointer;

/// Minimum amount of unused data, measured in full value files, before compaction starts.
///
/// On a busy shard, whole files of the data that detects duplicate messages expire at the same
/// time. Compacting earlier would copy data that is about to be deleted.
const MIN_GARBAGE_FILES: u64 = 2;

/// Maximum number of partly filled value files. If there are more, compaction merges them. Each
/// restart of the node leaves one partly filled file.
const MAX_SMALL_FILES: u64 = 8;

const FILE_USAGE_BYTES: usize = 4 + 8;

/// Number of live bytes in each value file.
#[derive(Debug, Default, PartialEq, Eq)]
pub(crate) struct FileUsage {
    live_bytes: BTreeMap<u32, u64>,
}

impl FileUsage {
    /// Decodes the output of [`Self::encode`]. Returns `None` if the length is invalid.
    pub(crate) fn decode(mut encoded: &[u8]) -> Option<Self> {
        let mut live_bytes = BTreeMap::new();
        while encoded.len() >= FILE_USAGE_BYTES {
            live_bytes.insert(encoded.get_u32(), encoded.get_u64());
        }
        encoded.is_empty().then_some(Self { live_bytes })
    }

    /// Encodes each file's id (`u32`) and live bytes (`u64`) in big-endian, ordered by id.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut encoded = Vec::with_capacity(FILE_USAGE_BYTES * self.live_bytes.len());
        for (file, bytes) in &self.live_bytes {
            encoded.put_u32(*file);
            encoded.put_u64(*bytes);
        }
        encoded
    }

    /// Returns the ids of the files that contain live data.
    pub(crate) fn files(&self) -> impl Iterator<Item = u32> {
        self.live_bytes.keys().copied()
    }

    /// Marks the value at `pointer` as in use, by adding its size to the number of used bytes in
    /// its file.
    pub(crate) fn add(&mut self, pointer: ValuePointer) {
        *self.live_bytes.entry(pointer.file_id).or_default() += u64::from(pointer.bytes);
    }

    /// Subtracts the size of the value at `pointer` from the used bytes of its value file.
    pub(crate) fn free(&mut self, pointer: ValuePointer) {
        let live_bytes = self.live_bytes.get_mut(&pointer.file_id);
        let remaining = live_bytes.and_then(|live_bytes| {
            *live_bytes = live_bytes.checked_sub(u64::from(pointer.bytes))?;
            Some(*live_bytes)
        });
        let remaining = remaining.expect("freed bytes should not exceed the file's live bytes");
        if remaining == 0 {
            self.live_bytes.remove(&pointer.file_id);
        }
    }

    /// Returns the number of live bytes in a file.
    pub(crate) fn live_bytes(&self, file: u32) -> u64 {
        self.live_bytes.get(&file).copied().unwrap_or(0)
    }

    /// Returns the ids of the files without live data. `files` maps file ids to sizes.
    pub(crate) fn dead_files(&self, files: &BTreeMap<u32, u64>) -> Vec<u32> {
        files.keys().copied().filter(|file_id| self.live_bytes(*file_id) == 0).collect()
    }

    /// Selects a value file to compact. `files` maps file ids to sizes, and `file_bytes` is the
    /// size of a full file. The first matching rule applies:
    ///
    /// 1. If there are more than `max_garbage` unused bytes, selects the file with the most unused
    ///    bytes. The limit is kept between 25% and 100% of the used bytes, which bounds both the
    ///    copying and the wasted space.
    /// 2. If there are far more files than the used data needs, selects the file with the fewest
    ///    used bytes.
    pub(crate) fn pick_compaction_candidate(
        &self,
        files: &BTreeMap<u32, u64>,
        file_bytes: u64,
        max_garbage: u64,
    ) -> Option<u32> {
        let live_bytes: u64 = files.keys().map(|file_id| self.live_bytes(*file_id)).sum();
        let dead_bytes = files.values().sum::<u64>().saturating_sub(live_bytes);
        let dead_bytes_of =
            |(file_id, bytes): &(&u32, &u64)| bytes.saturating_sub(self.live_bytes(**file_id));
        let max_garbage = max_garbage.clamp(live_bytes / 4, live_bytes);
        if dead_bytes > max_garbage.max(MIN_GARBAGE_FILES * file_bytes) {
            return files.iter().max_by_key(dead_bytes_of).map(|(file_id, _)| *file_id);
        }
        if files.len() as u64 > MAX_SMALL_FILES + 2 * live_bytes / file_bytes {
            return files.keys().copied().min_by_key(|file_id| self.live_bytes(*file_id));
        }
        None
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILE_BYTES: u64 = 1_000;

    fn pointer(file_id: u32, bytes: u64) -> ValuePointer {
        ValuePointer { file_id, offset: 16, bytes: bytes as u32 }
    }

    fn usage(live_bytes: &[u64]) -> FileUsage {
        let mut usage = FileUsage::default();
        for (file, bytes) in (0..).zip(live_bytes) {
            usage.add(pointer(file, *bytes));
        }
        usage
    }

    fn full_files(count: u32) -> BTreeMap<u32, u64> {
        (0..count).map(|file_id| (file_id, FILE_BYTES)).collect()
    }

    #[test]
    fn file_is_dead_after_all_values_are_freed() {
        let mut usage = usage(&[5, 7]);
        usage.add(pointer(0, 4));
        let files = full_files(3);
        assert_eq!(usage.dead_files(&files), [2]);
        usage.free(pointer(0, 5));
        assert_eq!((usage.live_bytes(0), usage.dead_files(&files)), (4, vec![2]));
        usage.free(pointer(0, 4));
        assert_eq!((usage.live_bytes(0), usage.dead_files(&files)), (0, vec![0, 2]));
    }

    #[test]
    fn encoding_round_trips_and_is_stable() {
        let usage = usage(&[0x1234, 9]);
        let expected =
            [0, 0, 0, 0, 0, 0, 0, 0, 0, 0, 0x12, 0x34, 0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 9];
        assert_eq!(usage.encode(), expected);
        assert_eq!(FileUsage::decode(&expected), Some(usage));
        assert_eq!(FileUsage::decode(&expected[1..]), None);
        assert_eq!(FileUsage::decode(&[]), Some(FileUsage::default()));
    }

    #[test]
    #[should_panic(expected = "freed bytes should not exceed the file's live bytes")]
    fn freeing_more_than_live_bytes_panics() {
        usage(&[5]).free(pointer(0, 6));
    }

    #[test]
    fn compaction_starts_when_dead_bytes_exceed_live_bytes() {
        let half = FILE_BYTES / 2;
        assert_eq!(
            usage(&[half, half, half, half]).pick_compaction_candidate(
                &full_files(4),
                FILE_BYTES,
                u64::MAX
            ),
            None
        );
        assert_eq!(
            usage(&[half - 1; 3]).pick_compaction_candidate(&full_files(3), FILE_BYTES, u64::MAX),
            None,
            "a small amount of garbage should not trigger compaction of a value file"
        );
        assert_eq!(
            usage(&[half, half, 9, half, half, half]).pick_compaction_candidate(
                &full_files(6),
                FILE_BYTES,
                u64::MAX
            ),
            Some(2)
        );
        assert_eq!(
            usage(&[FILE_BYTES; 6]).pick_compaction_candidate(&full_files(6), FILE_BYTES, u64::MAX),
            None
        );
    }

    #[test]
    fn compaction_picks_smallest_of_many_small_files() {
        let small = |count| (0..count).map(|file_id| (file_id, 100)).collect();
        assert_eq!(
            usage(&[90; 9]).pick_compaction_candidate(&small(9), FILE_BYTES, u64::MAX),
            None
        );
        let mut live = [90; 10];
        live[4] = 50;
        assert_eq!(
            usage(&live).pick_compaction_candidate(&small(10), FILE_BYTES, u64::MAX),
            Some(4)
        );
    }
}
