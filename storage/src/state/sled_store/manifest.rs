//! The manifest: a file that records the layout of sled's database file as of the last commit.
//!
//! Its only purpose is to let startup skip verifying all rows. If the manifest is missing,
//! incomplete or outdated, startup is slower but no data is lost.
//!
//! Format of the file `segments.record`, with big-endian integers:
//!
//! - Magic `HELIOSEG` and version (`u32`, 1).
//! - Sequence number of the last commit (`u64`).
//! - Log sequence number (LSN) of the end of sled's internal log (`u64`).
//! - Number of segment-sized slots in sled's file (`u32`), then the LSN of the segment in each slot
//!   (`u64`, or `u64::MAX` if empty).
//! - CRC-32C (`u32`) of all preceding bytes. Any later bytes are left over from a longer manifest.

use std::{
    fs::{self, OpenOptions},
    io,
    path::{Path, PathBuf},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use crate::{Error, error::io_error, state::disk_file::DiskFile};

pub(crate) const MANIFEST_FILE: &str = "segments.record";

const MAGIC: [u8; 8] = *b"HELIOSEG";
const VERSION: u32 = 1;
const HEADER_BYTES: usize = 8 + 4 + 8 + 8 + 4;
const CRC_BYTES: usize = 4;
const NO_SEGMENT: u64 = u64::MAX;

/// The contents of one slot of sled's database file. sled divides the file into slots of equal
/// size, and each slot can hold one segment of sled's internal log.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum SegmentSlot {
    /// This part of sled's file holds no segment. Its header is all zeros, because sled
    /// preallocated or cleared it.
    Blank,
    /// This part of sled's file holds a segment of sled's internal log. The value is the log
    /// position (log sequence number) at which the segment starts.
    Lsn(u64),
    /// This part of sled's file starts with an invalid segment header.
    Corrupt,
}

/// Records which segments sled's database file contained after the last commit, and where sled's
/// internal log ended.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct SegmentManifest {
    /// Sequence number of the last commit.
    pub(crate) sequence: u64,
    /// The position (log sequence number) at which sled's internal log ends, which is directly
    /// after the log's last message.
    pub(crate) log_end: u64,
    pub(crate) slots: Vec<SegmentSlot>,
}

impl SegmentManifest {
    /// Reads the manifest in `dir`. Returns `None` if it is missing or invalid.
    pub(crate) fn read(dir: &Path) -> Result<Option<Self>, Error> {
        let path = dir.join(MANIFEST_FILE);
        match fs::read(&path) {
            Ok(content) => Ok(Self::decode(content.into())),
            Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
            Err(error) => Err(io_error("read", &path, error)),
        }
    }

    fn encode(&self) -> BytesMut {
        let mut out = BytesMut::with_capacity(HEADER_BYTES + 8 * self.slots.len() + CRC_BYTES);
        out.put_slice(&MAGIC);
        out.put_u32(VERSION);
        out.put_u64(self.sequence);
        out.put_u64(self.log_end);
        out.put_u32(self.slots.len() as u32);
        for slot in &self.slots {
            out.put_u64(if let SegmentSlot::Lsn(lsn) = slot { *lsn } else { NO_SEGMENT });
        }
        let crc = crc32c::crc32c(&out);
        out.put_u32(crc);
        out
    }

    fn decode(content: Bytes) -> Option<Self> {
        let mut rest = content.clone();
        if rest.len() < HEADER_BYTES || rest.split_to(MAGIC.len())[..] != MAGIC {
            return None;
        }
        if rest.get_u32() != VERSION {
            return None;
        }
        let (sequence, log_end) = (rest.get_u64(), rest.get_u64());
        let count = rest.get_u32() as usize;
        let crc_offset = HEADER_BYTES.checked_add(count.checked_mul(8)?)?;
        let crc = content.get(crc_offset..crc_offset.checked_add(CRC_BYTES)?)?;
        if crc != crc32c::crc32c(&content[..crc_offset]).to_be_bytes() {
            return None;
        }
        let slot = |lsn| if lsn == NO_SEGMENT { SegmentSlot::Blank } else { SegmentSlot::Lsn(lsn) };
        let slots = (0..count).map(|_| slot(rest.get_u64())).collect();
        Some(Self { sequence, log_end, slots })
    }
}

/// Handle to the manifest file, which records the layout of sled's database file as of the last
/// commit.
pub(crate) struct ManifestFile {
    pub(crate) file: Box<dyn DiskFile>,
    path: PathBuf,
}

impl ManifestFile {
    /// Opens or creates the manifest in `dir`. A new file is durable only after the directory is
    /// synced.
    pub(crate) fn open(dir: &Path) -> Result<Self, Error> {
        let path = dir.join(MANIFEST_FILE);
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|error| io_error("open", &path, error))?;
        Ok(Self { file: Box::new(file), path })
    }

    /// Overwrites the manifest and syncs it.
    pub(crate) fn write(&self, manifest: &SegmentManifest) -> Result<(), Error> {
        let result = self.file.write_all_at(&manifest.encode(), 0);
        result.map_err(|error| io_error("write", &self.path, error))?;
        self.file.sync_data().map_err(|error| io_error("fdatasync", &self.path, error))
    }

    /// Empties the manifest file. Without a valid manifest, the next startup verifies all rows of
    /// the state database.
    pub(crate) fn invalidate(&self) -> Result<(), Error> {
        let result = self.file.set_len(0).and_then(|()| self.file.sync_data());
        result.map_err(|error| io_error("truncate", &self.path, error))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn manifest() -> SegmentManifest {
        let slots = vec![SegmentSlot::Lsn(8 << 20), SegmentSlot::Blank, SegmentSlot::Lsn(0)];
        SegmentManifest { sequence: 7, log_end: (8 << 20) + 99, slots }
    }

    #[test]
    fn manifest_round_trips_and_torn_write_reads_as_none() {
        let dir = tempfile::tempdir().unwrap();
        assert_eq!(SegmentManifest::read(dir.path()).unwrap(), None);
        let file = ManifestFile::open(dir.path()).unwrap();
        assert_eq!(SegmentManifest::read(dir.path()).unwrap(), None);
        let shorter = SegmentManifest { slots: vec![], ..manifest() };
        for expected in [manifest(), shorter] {
            file.write(&expected).unwrap();
            assert_eq!(SegmentManifest::read(dir.path()).unwrap(), Some(expected));
        }
        let intact = manifest().encode().freeze();
        for offset in 0..intact.len() {
            assert_eq!(SegmentManifest::decode(intact.slice(..offset)), None);
            let mut flipped = intact.to_vec();
            flipped[offset] ^= 0x10;
            assert_eq!(
                SegmentManifest::decode(flipped.into()),
                None,
                "a flipped bit in byte {offset} should be detected"
            );
        }
        file.write(&manifest()).unwrap();
        file.invalidate().unwrap();
        assert_eq!(SegmentManifest::read(dir.path()).unwrap(), None);
    }

    #[test]
    fn format_is_stable() {
        let expected = [
            &b"HELIOSEG"[..],
            &[0, 0, 0, 1, 0, 0, 0, 0, 0, 0, 0, 7, 0, 0, 0, 0, 0, 0x80, 0, 99, 0, 0, 0, 3],
            &[0, 0, 0, 0, 0, 0x80, 0, 0],
            &[0xff; 8],
            &[0; 8],
        ];
        let encoded = manifest().encode();
        let (body, crc) = encoded.split_at(encoded.len() - CRC_BYTES);
        assert_eq!(body, expected.concat());
        assert_eq!(crc, crc32c::crc32c(body).to_be_bytes());
    }
}
