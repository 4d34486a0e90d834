//! Checks that the next start would find the log's segments.
//!
//! An open file stays usable after an operator has deleted, replaced or overwritten it. Verifying
//! all records takes a whole scrub, so this check compares only the last bytes of each segment.
//! Those bytes differ in another node's segment and in an older copy.

use std::{collections::BTreeMap, fs::File, io, path::Path};

use super::{disk::DiskFile, segment::Segment, shared::Shared};
use crate::Error;

/// Number of bytes to compare. They contain a record's checksum or the end of an encrypted entry.
const TAIL_BYTES: u64 = 64;

/// The end of each segment at the last successful check, by sequence number.
#[derive(Default)]
pub(super) struct FileChecker(BTreeMap<u64, Tail>);

/// The bytes of a segment before the offset `end`.
#[derive(PartialEq)]
struct Tail {
    end: u64,
    bytes: Vec<u8>,
}

impl FileChecker {
    /// Fails if a segment's path no longer leads to the data that the log has written.
    pub(super) fn check(&mut self, shared: &Shared) -> Result<(), Error> {
        let segments = shared.inner.lock().segments.clone();
        self.0.retain(|sequence, _| segments.contains_key(sequence));
        if let Some((sequence, active)) = segments.last_key_value() {
            // Even an exact copy would miss the next write.
            shared.check_segment(*sequence, |path| active.file.check_path(path))?;
        }
        segments.iter().try_for_each(|(sequence, segment)| {
            shared.check_segment(*sequence, |path| self.check_tail(*sequence, segment, path))
        })
    }

    fn check_tail(&mut self, sequence: u64, segment: &Segment, path: &Path) -> io::Result<()> {
        // Like the next start, which fails if an operator has copied the file back as root.
        let file = File::options().read(true).write(true).open(path)?;
        // The earlier tail comes first, because later writes extend an emptied file again.
        if let Some(earlier) = self.0.get(&sequence) {
            earlier.check(&file)?;
            if earlier.end == segment.bytes {
                return Ok(());
            }
        }
        let tail = Tail::read(&*segment.file, segment.bytes)?;
        self.0.entry(sequence).insert_entry(tail).get().check(&file)
    }
}

impl Tail {
    fn read(file: &dyn DiskFile, end: u64) -> io::Result<Self> {
        if file.len()? < end {
            return Err(io::Error::other("the file was truncated"));
        }
        let mut bytes = vec![0; end.min(TAIL_BYTES) as usize];
        file.read_at(&mut bytes, end.saturating_sub(TAIL_BYTES))?;
        Ok(Self { end, bytes })
    }

    fn check(&self, file: &File) -> io::Result<()> {
        if Self::read(file, self.end)? != *self {
            return Err(io::Error::other("the file was overwritten or replaced"));
        }
        Ok(())
    }
}
