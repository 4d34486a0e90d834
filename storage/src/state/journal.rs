//! The checkpoint journal: a write-ahead log that makes each batch of writes to the sled database
//! atomic.
//!
//! Each batch is synced to the journal before any of it is written to sled. If a crash interrupts
//! the batch, it is applied again when the store opens. The journal keeps only the last batch,
//! because sled is synced before the next batch starts.
//!
//! The journal also records what sled must contain after the batch. It is outside sled's files, so
//! it reveals any data that sled loses.
//!
//! sled's own atomic batches are not used, because they block all reads until they finish. See
//! `docs/design/storage.md#checkpoints`.
//!
//! File layout, with big-endian integers:
//!
//! - Header: magic `HELIOJNL`, version (`u32`, 4), sequence (`u64`), digest of all group metadata
//!   rows (24 bytes), digest of the index entries (24 bytes), row count (`u64`), total row length
//!   (`u64`).
//! - Each row: operation (`u8`, 1 = put, 0 = delete), key length (`u16`), value length (`u32`),
//!   key, value.
//! - CRC-32C (`u32`) of all preceding bytes. Any later bytes are left over from a longer batch.
//!
//! The journal needs no encryption key, because its values are already encrypted and checksummed.

use std::{
    fs::{self, File, OpenOptions},
    io,
    path::{Path, PathBuf},
};

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{
    digest::Digest, disk_file::DiskFile, keys::MAX_KEY_BYTES, store::MAX_BATCH_BYTES,
    value_codec::MAX_ENCODING_OVERHEAD_BYTES,
};
use crate::{Error, MAX_VALUE_BYTES, error::io_error};

pub(super) const JOURNAL_FILE: &str = "checkpoint.journal";

const MAGIC: [u8; 8] = *b"HELIOJNL";
const VERSION: u32 = 4;
const HEADER_BYTES: usize = 8 + 4 + 8 + 2 * Digest::BYTES + 2 * 8;
const ROW_HEADER_BYTES: usize = 1 + 2 + 4;
const CRC_BYTES: usize = 4;

/// Size of each journal write, large enough to make system call overhead negligible.
const WRITE_BUFFER_BYTES: usize = 1024 * 1024;

/// Size in bytes below which the checkpoint journal file is never truncated. A normal checkpoint
/// fits in this space, so writing it does not change the file's length. The sync then does not have
/// to update that length.
const RETAINED_FILE_BYTES: u64 = 64 * 1024 * 1024;

/// A key and its new value, or `None` to delete the row.
pub(super) type Change = (Bytes, Option<Bytes>);

/// The batch stored in the checkpoint journal.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct JournalEntry {
    pub(super) sequence: u64,
    /// Checksum of the metadata rows of all Raft groups, after this batch is applied.
    pub(super) groups_digest: Digest,
    /// Checksum of all page entries in sled, after this batch is applied.
    pub(super) index_digest: Digest,
    /// The sled keys that this batch changes, with their new values. The values are already
    /// encrypted and checksummed, so they can be written to sled unchanged.
    pub(super) changes: Vec<Change>,
}

/// The open checkpoint journal file.
pub(crate) struct Journal {
    pub(super) file: Box<dyn DiskFile>,
    path: PathBuf,
    /// Current length of the file in bytes.
    bytes: u64,
}

impl Journal {
    /// Opens or creates the checkpoint journal in `dir` and syncs it. Also returns the batch that
    /// the journal holds, if that batch is complete.
    ///
    /// An incomplete batch results from either an interrupted write or corruption. The caller must
    /// determine which of the two happened.
    pub(super) fn open(dir: &Path) -> Result<(Self, Option<JournalEntry>), Error> {
        let path = dir.join(JOURNAL_FILE);
        let mut options = OpenOptions::new();
        let file = options.read(true).write(true).create(true).truncate(false).open(&path);
        let file = file.map_err(|error| io_error("open", &path, error))?;
        file.sync_all().map_err(|error| io_error("fsync", &path, error))?;
        let content = read_file(&path).map_err(|error| io_error("read", &path, error))?;
        let bytes = content.len() as u64;
        let entry = decode(content, &path)?;
        Ok((Self { file: Box::new(file), path, bytes }, entry))
    }

    /// Overwrites the journal with a new batch and syncs it.
    pub(super) fn write(&mut self, entry: &JournalEntry) -> Result<(), Error> {
        let bytes = self.write_entry(entry);
        let bytes = bytes.map_err(|error| io_error("write", &self.path, error))?;
        self.bytes = self.bytes.max(bytes);
        let retained_bytes = bytes.max(RETAINED_FILE_BYTES);
        if self.bytes > retained_bytes {
            let result = self.file.set_len(retained_bytes);
            result.map_err(|error| io_error("truncate", &self.path, error))?;
            self.bytes = retained_bytes;
        }
        self.file.sync_data().map_err(|error| io_error("fdatasync", &self.path, error))
    }

    fn write_entry(&self, entry: &JournalEntry) -> io::Result<u64> {
        let mut buffer = BytesMut::with_capacity(WRITE_BUFFER_BYTES + MAX_VALUE_BYTES);
        put_header(entry, &mut buffer);
        let mut crc = 0;
        let mut offset = 0;
        for change in &entry.changes {
            put_change(change, &mut buffer);
            if buffer.len() >= WRITE_BUFFER_BYTES {
                crc = crc32c::crc32c_append(crc, &buffer);
                self.file.write_all_at(&buffer, offset)?;
                offset += buffer.len() as u64;
                buffer.clear();
            }
        }
        crc = crc32c::crc32c_append(crc, &buffer);
        buffer.put_u32(crc);
        self.file.write_all_at(&buffer, offset)?;
        Ok(offset + buffer.len() as u64)
    }
}

/// Sorts a batch by key and keeps the last change per key, so that each page is read and written
/// only once.
pub(super) fn sort_and_dedup(mut batch: Vec<Change>) -> Vec<Change> {
    batch.sort_by(|(a, _), (b, _)| a.cmp(b));
    batch.reverse();
    batch.dedup_by(|(a, _), (b, _)| a == b);
    batch.reverse();
    batch
}

fn put_header(entry: &JournalEntry, out: &mut BytesMut) {
    let JournalEntry { sequence, groups_digest, index_digest, changes } = entry;
    let change_bytes =
        |(key, value): &Change| ROW_HEADER_BYTES + key.len() + value.as_ref().map_or(0, Bytes::len);
    out.put_slice(&MAGIC);
    out.put_u32(VERSION);
    out.put_u64(*sequence);
    groups_digest.encode(out);
    index_digest.encode(out);
    out.put_u64(changes.len() as u64);
    out.put_u64(changes.iter().map(change_bytes).sum::<usize>() as u64);
}

fn put_change((key, value): &Change, out: &mut BytesMut) {
    let bytes = value.as_deref().unwrap_or_default();
    out.put_u8(u8::from(value.is_some()));
    out.put_u16(key.len() as u16);
    out.put_u32(bytes.len() as u32);
    out.put_slice(key);
    out.put_slice(bytes);
}

fn read_file(path: &Path) -> io::Result<Bytes> {
    use std::io::Read;
    // Limit the read to the largest size that a valid journal can have, so that a corrupt file
    // cannot cause a huge allocation.
    let max_bytes = (2 * MAX_BATCH_BYTES) as u64;
    let mut content = Vec::with_capacity(fs::metadata(path)?.len().min(max_bytes) as usize);
    File::open(path)?.take(max_bytes).read_to_end(&mut content)?;
    Ok(Bytes::from(content))
}

/// Decodes the batch stored in the checkpoint journal file. Returns `None` if the batch is
/// incomplete or its checksum is wrong.
fn decode(mut content: Bytes, path: &Path) -> Result<Option<JournalEntry>, Error> {
    let Some(crc_offset) = crc_offset(&content) else {
        return Ok(None);
    };
    let stored_crc = content.slice(crc_offset..).get_u32();
    if crc32c::crc32c(&content[..crc_offset]) != stored_crc {
        return Ok(None);
    }
    content.truncate(crc_offset);
    content.advance(MAGIC.len());
    let version = content.get_u32();
    if version != VERSION {
        return Err(Error::UnsupportedVersion { path: path.to_path_buf(), version });
    }
    let sequence = content.get_u64();
    let groups_digest = Digest::decode(&mut content);
    let index_digest = Digest::decode(&mut content);
    let rows = content.get_u64();
    content.advance(8);
    let mut changes = Vec::new();
    for _ in 0..rows {
        let Some(change) = take_change(&mut content) else {
            let reason = "malformed journal row";
            return Err(Error::Corruption { path: path.to_path_buf(), offset: 0, reason });
        };
        changes.push(change);
    }
    Ok(Some(JournalEntry { sequence, groups_digest, index_digest, changes }))
}

/// Returns the offset of the journal's checksum, or `None` if the magic bytes or length are
/// invalid.
fn crc_offset(content: &[u8]) -> Option<usize> {
    let header = content.get(..HEADER_BYTES)?;
    if header[..MAGIC.len()] != MAGIC {
        return None;
    }
    let row_bytes = (&header[HEADER_BYTES - 8..]).get_u64();
    let crc_offset = usize::try_from(row_bytes).ok()?.checked_add(HEADER_BYTES)?;
    (crc_offset.checked_add(CRC_BYTES)? <= content.len()).then_some(crc_offset)
}

fn take_change(content: &mut Bytes) -> Option<Change> {
    if content.len() < ROW_HEADER_BYTES {
        return None;
    }
    let is_put = content.get_u8() == 1;
    let key_bytes = usize::from(content.get_u16());
    let value_bytes = content.get_u32() as usize;
    let fits =
        key_bytes <= MAX_KEY_BYTES && value_bytes <= MAX_VALUE_BYTES + MAX_ENCODING_OVERHEAD_BYTES;
    if !fits || content.len() < key_bytes + value_bytes {
        return None;
    }
    let key = content.split_to(key_bytes);
    let value = content.split_to(value_bytes);
    Some((key, is_put.then_some(value)))
}

/// Fuzz target: fixes the checksum of most inputs, and checks that any decoded entry survives a
/// round trip.
#[cfg(any(test, fuzzing))]
pub fn fuzz(input: &[u8]) {
    let mut file = input.to_vec();
    if file.len() >= HEADER_BYTES && file[12] % 8 != 7 {
        file[..MAGIC.len()].copy_from_slice(&MAGIC);
        file[8..12].copy_from_slice(&VERSION.to_be_bytes());
        if let Some(offset) = crc_offset(&file) {
            let crc = crc32c::crc32c(&file[..offset]);
            file[offset..offset + CRC_BYTES].copy_from_slice(&crc.to_be_bytes());
        }
    }
    let path = Path::new("journal");
    let Ok(Some(entry)) = decode(Bytes::from(file), path) else { return };
    let mut encoded = BytesMut::new();
    put_header(&entry, &mut encoded);
    for change in &entry.changes {
        put_change(change, &mut encoded);
    }
    let crc = crc32c::crc32c(&encoded);
    encoded.put_u32(crc);
    let decoded = decode(encoded.freeze(), path).expect("a re-encoded entry should decode");
    assert_eq!(decoded, Some(entry));
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes() -> Vec<Change> {
        let long = Bytes::from(vec![9; MAX_VALUE_BYTES]);
        vec![
            (Bytes::from_static(b"a"), Some(Bytes::new())),
            (Bytes::from_static(b"b"), None),
            (Bytes::from_static(b"c"), Some(long)),
        ]
    }

    fn entry(sequence: u64, changes: Vec<Change>) -> JournalEntry {
        JournalEntry {
            sequence,
            groups_digest: Digest::default(),
            index_digest: Digest::default(),
            changes,
        }
    }

    fn digest(value: u8) -> Digest {
        let mut digest = Digest::default();
        digest.add(b"g", &[value]);
        digest
    }

    #[test]
    fn open_returns_last_written_entry() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, entry) = Journal::open(dir.path()).unwrap();
        assert_eq!(entry, None);
        let large_batch: Vec<_> = (0..40_u32)
            .map(|row| (Bytes::copy_from_slice(&row.to_be_bytes()), changes()[2].1.clone()))
            .collect();
        for (sequence, changes) in [(1, changes()), (2, large_batch), (3, vec![]), (4, changes())] {
            let (groups_digest, index_digest) = (digest(sequence as u8), digest(9));
            let entry = JournalEntry { sequence, groups_digest, index_digest, changes };
            journal.write(&entry).unwrap();
            assert_eq!(Journal::open(dir.path()).unwrap().1, Some(entry));
        }
    }

    #[test]
    fn truncated_or_corrupt_entry_decodes_as_none() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path()).unwrap();
        let changes = changes()[..2].to_vec();
        journal.write(&entry(7, changes)).unwrap();
        let path = dir.path().join(JOURNAL_FILE);
        let intact = fs::read(&path).unwrap();
        for offset in 0..intact.len() {
            assert_eq!(decode(Bytes::copy_from_slice(&intact[..offset]), &path).unwrap(), None);
            let mut flipped = intact.clone();
            flipped[offset] ^= 0x10;
            assert_eq!(
                decode(flipped.into(), &path).unwrap(),
                None,
                "decoding the journal should detect a flipped bit in byte {offset}"
            );
        }
    }

    #[test]
    fn journal_shrinks_after_oversized_batch() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path()).unwrap();
        let value = changes()[2].1.clone();
        let giant = vec![(Bytes::from_static(b"k"), value); 1100];
        let bytes = || fs::metadata(dir.path().join(JOURNAL_FILE)).unwrap().len();
        journal.write(&entry(1, giant)).unwrap();
        assert!(bytes() > RETAINED_FILE_BYTES);
        journal.write(&entry(2, changes())).unwrap();
        assert_eq!(bytes(), RETAINED_FILE_BYTES);
        assert_eq!(Journal::open(dir.path()).unwrap().1.unwrap().sequence, 2);
    }

    #[test]
    fn format_is_stable() {
        let dir = tempfile::tempdir().unwrap();
        let (mut journal, _) = Journal::open(dir.path()).unwrap();
        let change = (Bytes::from_static(b"k"), Some(Bytes::from_static(b"v")));
        journal.write(&entry(5, vec![change])).unwrap();
        let content = fs::read(dir.path().join(JOURNAL_FILE)).unwrap();
        let (body, crc) = content.split_at(content.len() - CRC_BYTES);
        assert_eq!(&body[..8], b"HELIOJNL");
        let expected = [
            [0, 0, 0, 4].as_slice(),
            &[0, 0, 0, 0, 0, 0, 0, 5],
            &[0; 2 * Digest::BYTES],
            &[0, 0, 0, 0, 0, 0, 0, 1],
            &[0, 0, 0, 0, 0, 0, 0, 9],
            &[1, 0, 1, 0, 0, 0, 1, b'k', b'v'],
        ];
        assert_eq!(body[8..], expected.concat());
        assert_eq!(crc, crc32c::crc32c(body).to_be_bytes());
        let mut patched = body.to_vec();
        for version in [3, 5] {
            patched[11] = version;
            let crc = crc32c::crc32c(&patched).to_be_bytes();
            let decoded = decode([&patched[..], &crc].concat().into(), dir.path());
            assert!(matches!(decoded, Err(Error::UnsupportedVersion { .. })));
        }
    }
}
