//! Encoding of log segment headers and record frames.
//!
//! A segment is a header followed by records, each padded with zeros to a multiple of 8 bytes.
//! Integers are little-endian, and checksums are CRC-32C.
//!
//! ```text
//! header: "HGSEGLOG" │ u32 version │ u32 allocated bytes │ u64 sequence │ u64 epoch │ u64 salt
//!         │ u64 previous bytes │ u32 previous checksum │ u32 initial bytes │ u32 zero
//!         │ u32 checksum
//! record: u32 magic XOR seed │ u32 body length │ u8 kind │ 3 zero bytes │ u32 group
//!         │ u64 record number │ u32 key id │ u32 synced offset │ u32 previous checksum
//!         │ u32 checksum │ body
//! ```
//!
//! The header's checksum covers the preceding bytes, and is the segment's *seed*. A record's
//! checksum starts from the seed, and covers the preceding fields and the body.
//!
//! These are pure functions over byte slices. Decoders check every length against the available
//! bytes before using it.

pub(crate) mod body;

use crate::GroupId;

/// The first bytes of every segment file.
pub(super) const SEGMENT_MAGIC: [u8; 8] = *b"HGSEGLOG";
/// The format version that this build reads and writes.
const FORMAT_VERSION: u32 = 2;
/// Size of a segment header in bytes, a multiple of [`RECORD_ALIGNMENT`].
pub(super) const SEGMENT_HEADER_BYTES: usize = 64;
/// Magic number at the start of every log record. After corrupt data, recovery searches for this
/// number to quickly find the next record.
///
/// On disk, the number is XORed with the segment's random checksum seed, so that a payload cannot
/// imitate the start of a record.
pub(super) const RECORD_MAGIC: u32 = 0x3152_4748;
/// Size of a record header in bytes.
pub(super) const RECORD_HEADER_BYTES: usize = 40;
/// Records start at multiples of this many bytes, so a search past corruption checks fewer offsets.
pub(super) const RECORD_ALIGNMENT: usize = 8;
/// Reserved group id for records that describe the log itself.
pub(super) const LOG_GROUP: GroupId = GroupId(u32::MAX);

/// The header of a segment file, which also links it to the previous segment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct SegmentHeader {
    /// Number of bytes that were preallocated for this segment file, or 0 if unknown. The file is
    /// not truncated until the log starts the next segment.
    pub(super) allocated_bytes: u32,
    /// The segment's sequence number, which is also its file name.
    pub(super) sequence: u64,
    /// Number of times that the log had been opened when this segment was created.
    pub(super) epoch: u64,
    /// Random value mixed into each record checksum, so that a payload cannot be mistaken for a
    /// record.
    pub(super) salt: u64,
    /// Valid length of the previous segment in bytes, or 0 if there is none.
    pub(super) previous_bytes: u64,
    /// Checksum of the last valid record in the previous segment.
    pub(super) previous_crc: u32,
    /// Number of bytes that were written and synced when the segment file was created, before it
    /// got its final name.
    pub(super) initial_bytes: u32,
}

impl SegmentHeader {
    /// Encodes the header, including its checksum.
    pub(super) fn encode(&self) -> [u8; SEGMENT_HEADER_BYTES] {
        let mut bytes = [0; SEGMENT_HEADER_BYTES];
        bytes[..8].copy_from_slice(&SEGMENT_MAGIC);
        bytes[8..12].copy_from_slice(&FORMAT_VERSION.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.allocated_bytes.to_le_bytes());
        bytes[16..24].copy_from_slice(&self.sequence.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.epoch.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.salt.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.previous_bytes.to_le_bytes());
        bytes[48..52].copy_from_slice(&self.previous_crc.to_le_bytes());
        bytes[52..56].copy_from_slice(&self.initial_bytes.to_le_bytes());
        let crc = crc32c::crc32c(&bytes[..60]);
        bytes[60..].copy_from_slice(&crc.to_le_bytes());
        bytes
    }

    /// Verifies the checksum and decodes a segment header.
    pub(super) fn decode(bytes: &[u8]) -> Result<Self, HeaderError> {
        let bytes = bytes.get(..SEGMENT_HEADER_BYTES).ok_or(HeaderError::Invalid)?;
        if bytes[..8] != SEGMENT_MAGIC || crc32c::crc32c(&bytes[..60]) != u32_at(bytes, 60) {
            return Err(HeaderError::Invalid);
        }
        match u32_at(bytes, 8) {
            FORMAT_VERSION => Ok(SegmentHeader {
                allocated_bytes: u32_at(bytes, 12),
                sequence: u64_at(bytes, 16),
                epoch: u64_at(bytes, 24),
                salt: u64_at(bytes, 32),
                previous_bytes: u64_at(bytes, 40),
                previous_crc: u32_at(bytes, 48),
                initial_bytes: u32_at(bytes, 52),
            }),
            version => Err(HeaderError::UnsupportedVersion(version)),
        }
    }

    /// Returns the seed for this segment's record checksums, which also starts the checksum chain.
    pub(super) fn seed(&self) -> u32 {
        u32_at(&self.encode(), 60)
    }
}

/// Reason why a segment header could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// The bytes are corrupt or are not a segment header.
    Invalid,
    /// The header is intact, but this build does not support its version.
    UnsupportedVersion(u32),
}

/// The type of a log record.
#[derive(Clone, Copy, Debug, PartialEq, Eq, strum::FromRepr)]
#[repr(u8)]
pub(super) enum RecordKind {
    /// New entries appended to a group's log.
    Entries = 1,
    /// Existing entries that compaction moved from an older segment.
    Relocated = 2,
    /// The group's vote.
    Vote = 3,
    /// Removes all of a Raft group's log entries after a given position.
    Truncate = 4,
    /// Removes a Raft group's log entries up to and including a given position.
    Purge = 5,
    /// Deletes a Raft group's entries and vote from the log.
    Drop = 6,
    /// A summary of the log state of all Raft groups, such as their votes and last entries. Each
    /// segment starts with this record.
    State = 7,
    /// A record that names the log's first segment by its sequence number. All earlier segments are
    /// no longer part of the log and can be deleted.
    Head = 8,
    /// A log record without a body. Its only purpose is the `synced_offset` in its header, which
    /// tells recovery that all earlier records were synced.
    SyncMark = 9,
}

/// The fields of a record header, excluding its length and checksums.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct RecordHeader {
    /// The record's type.
    pub(super) kind: RecordKind,
    /// The group that owns the record, or [`LOG_GROUP`] for records about the log itself.
    pub(super) group: GroupId,
    /// The record's number within its Raft group. Each group numbers its records consecutively, so
    /// a skipped number shows which group lost a record.
    pub(super) record_number: u64,
    /// Id of the storage key that encrypts the body, or 0 if unencrypted.
    pub(super) key_id: u32,
    /// Offset up to which the segment was synced when this record was written.
    pub(super) synced_offset: u32,
}

/// A record with a valid checksum, borrowed from the read buffer.
#[derive(Clone, Copy, Debug)]
pub(super) struct Record<'a> {
    /// The record's header fields.
    pub(super) header: RecordHeader,
    /// Checksum of the previous record in the segment.
    pub(super) previous_crc: u32,
    /// Checksum of this record.
    pub(super) crc: u32,
    /// The record's body, without header or padding.
    pub(super) body: &'a [u8],
    /// Byte offset in the read buffer at which the next log record starts.
    pub(super) next_offset: usize,
}

/// Encodes the records of a log segment. Each record stores the checksum of the previous record, so
/// the records form a chain.
#[derive(Clone, Copy, Debug)]
pub(super) struct CrcChain {
    /// Initial value for every record checksum in the segment.
    pub(super) seed: u32,
    /// Checksum of the last log record in the segment. Equals `seed` while the segment has no
    /// records.
    pub(super) last_crc: u32,
}

impl CrcChain {
    /// Starts the checksum chain for an empty segment.
    pub(super) fn new(header: &SegmentHeader) -> CrcChain {
        let seed = header.seed();
        CrcChain { seed, last_crc: seed }
    }

    /// Appends a record whose body is produced by `write_body`. The end of `out` must be at a file
    /// offset that is a multiple of [`RECORD_ALIGNMENT`].
    pub(super) fn append_record(
        &mut self,
        out: &mut Vec<u8>,
        header: RecordHeader,
        write_body: impl FnOnce(&mut Vec<u8>),
    ) {
        let start = out.len();
        out.extend_from_slice(&[0; RECORD_HEADER_BYTES]);
        write_body(out);
        let body_len = out.len() - start - RECORD_HEADER_BYTES;
        let body_len = u32::try_from(body_len).expect("record bodies are far smaller than 4 GiB");
        let frame = &mut out[start..start + RECORD_HEADER_BYTES];
        frame[..4].copy_from_slice(&(RECORD_MAGIC ^ self.seed).to_le_bytes());
        frame[4..8].copy_from_slice(&body_len.to_le_bytes());
        frame[8] = header.kind as u8;
        frame[12..16].copy_from_slice(&header.group.0.to_le_bytes());
        frame[16..24].copy_from_slice(&header.record_number.to_le_bytes());
        frame[24..28].copy_from_slice(&header.key_id.to_le_bytes());
        frame[28..32].copy_from_slice(&header.synced_offset.to_le_bytes());
        frame[32..36].copy_from_slice(&self.last_crc.to_le_bytes());
        let crc = record_crc(self.seed, &out[start..]);
        out[start + 36..start + 40].copy_from_slice(&crc.to_le_bytes());
        out.resize(start + align_up(out.len() - start), 0);
        self.last_crc = crc;
    }
}

/// Decodes the log record at `offset` and verifies the record's checksum. Returns `None` if no
/// valid record starts at `offset`.
///
/// A record also stores the checksum of the previous record. This function does not check that
/// value.
pub(super) fn decode_record(bytes: &[u8], offset: usize, seed: u32) -> Option<Record<'_>> {
    let rest = bytes.get(offset..)?;
    if rest.len() < RECORD_HEADER_BYTES || u32_at(rest, 0) != RECORD_MAGIC ^ seed {
        return None;
    }
    let body_len = usize::try_from(u32_at(rest, 4)).ok()?;
    let end = RECORD_HEADER_BYTES.checked_add(body_len)?;
    let record = rest.get(..end)?;
    let padding = rest.get(end..align_up(end))?;
    let crc = u32_at(rest, 36);
    if record_crc(seed, record) != crc || padding.iter().any(|&byte| byte != 0) {
        return None;
    }
    Some(Record {
        header: RecordHeader {
            kind: RecordKind::from_repr(rest[8])?,
            group: GroupId(u32_at(rest, 12)),
            record_number: u64_at(rest, 16),
            key_id: u32_at(rest, 24),
            synced_offset: u32_at(rest, 28),
        },
        previous_crc: u32_at(rest, 32),
        crc,
        body: &record[RECORD_HEADER_BYTES..],
        next_offset: offset + align_up(end),
    })
}

/// Returns the unverified length of the record at `offset`, or `None` if its header is incomplete.
pub(super) fn peek_record_len(bytes: &[u8], offset: usize) -> Option<usize> {
    let frame = bytes.get(offset..offset.checked_add(RECORD_HEADER_BYTES)?)?;
    let body_len = usize::try_from(u32_at(frame, 4)).ok()?;
    RECORD_HEADER_BYTES.checked_add(body_len).map(align_up)
}

/// Rounds `bytes` up to the record alignment.
pub(super) fn align_up(bytes: usize) -> usize {
    bytes.next_multiple_of(RECORD_ALIGNMENT)
}

/// Reads a little-endian `u32` at `offset`. Panics if out of bounds.
pub(super) fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("the slice is 4 bytes long"))
}

/// Reads a little-endian `u64` at `offset`. Panics if out of bounds.
pub(super) fn u64_at(bytes: &[u8], offset: usize) -> u64 {
    u64::from_le_bytes(bytes[offset..offset + 8].try_into().expect("the slice is 8 bytes long"))
}

fn record_crc(seed: u32, record: &[u8]) -> u32 {
    let crc = crc32c::crc32c_append(seed, &record[..36]);
    crc32c::crc32c_append(crc, &record[RECORD_HEADER_BYTES..])
}
