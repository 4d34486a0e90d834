//! Encoding of a snapshot's contents: a header, the rows in strictly ascending key order, and a
//! trailer. Integers are big-endian.
//!
//! ```text
//! header:  "HELIOSNP" │ u32 version │ u32 group │ u32 length │ applied position
//! row:     u8 1 │ u16 key length │ u32 value length │ key without its generation │ value
//! trailer: u8 0 │ u64 row count
//! ```

use bytes::{BufMut, Bytes, BytesMut};

use super::block::{BlockReader, BlockWriter};
use crate::{Error, GroupId, MAX_VALUE_BYTES, error::check_size, state::MAX_KEY_BYTES};

/// The first bytes of every snapshot.
const MAGIC: [u8; 8] = *b"HELIOSNP";

/// The snapshot format version that this build writes and reads.
const VERSION: u32 = 1;

/// Maximum size in bytes of the log position that a snapshot header stores. This value holds the id
/// of the last applied Raft log entry, and the Raft group's members with their addresses. The limit
/// ensures that the whole header fits in the snapshot's first block.
pub(super) const MAX_APPLIED_BYTES: usize = 32 * 1024;

const TAG_ROW: u8 = 1;
const TAG_END: u8 = 0;

/// Writes a snapshot's header, rows and trailer.
pub(super) struct RowWriter {
    blocks: BlockWriter,
    row_count: u64,
}

impl RowWriter {
    pub(super) fn new(
        mut blocks: BlockWriter,
        group: GroupId,
        applied: &[u8],
    ) -> Result<Self, Error> {
        check_size(applied.len(), MAX_APPLIED_BYTES)?;
        let mut header = BytesMut::new();
        header.put_slice(&MAGIC);
        header.put_u32(VERSION);
        header.put_u32(group.0);
        header.put_u32(applied.len() as u32);
        header.put_slice(applied);
        blocks.write(&header)?;
        Ok(Self { blocks, row_count: 0 })
    }

    pub(super) fn write_row(&mut self, key: &[u8], value: &[u8]) -> Result<(), Error> {
        self.blocks.write(&[TAG_ROW])?;
        self.blocks.write(&(key.len() as u16).to_be_bytes())?;
        self.blocks.write(&(value.len() as u32).to_be_bytes())?;
        self.blocks.write(key)?;
        self.blocks.write(value)?;
        self.row_count += 1;
        Ok(())
    }

    pub(super) fn finish(mut self) -> Result<BlockWriter, Error> {
        self.blocks.write(&[TAG_END])?;
        self.blocks.write(&self.row_count.to_be_bytes())?;
        Ok(self.blocks)
    }
}

/// Reads a snapshot's rows in order, and reports malformed contents as corruption.
pub(super) struct RowReader {
    blocks: BlockReader,
    block: Bytes,
    next_block: u64,
    group: GroupId,
    applied: Bytes,
    last_key: Option<Bytes>,
    row_count: u64,
    is_finished: bool,
}

impl RowReader {
    /// Opens the snapshot's contents and reads the header.
    pub(super) fn open(blocks: BlockReader) -> Result<Self, Error> {
        let mut reader = Self {
            blocks,
            block: Bytes::new(),
            next_block: 0,
            group: GroupId(0),
            applied: Bytes::new(),
            last_key: None,
            row_count: 0,
            is_finished: false,
        };
        if reader.read_bytes(MAGIC.len())? != MAGIC[..] {
            return Err(reader.corruption_error("invalid snapshot magic bytes"));
        }
        let version = reader.read_u32()?;
        if version != VERSION {
            return Err(reader.blocks.unknown_version_error(version));
        }
        reader.group = GroupId(reader.read_u32()?);
        let applied_bytes = reader.read_u32()? as usize;
        if applied_bytes > MAX_APPLIED_BYTES {
            return Err(reader.corruption_error(
                "the applied Raft log position in the snapshot header is too long",
            ));
        }
        reader.applied = reader.read_bytes(applied_bytes)?;
        Ok(reader)
    }

    pub(super) fn group(&self) -> GroupId {
        self.group
    }

    pub(super) fn applied(&self) -> &Bytes {
        &self.applied
    }

    /// Reads and verifies all remaining rows and the trailer.
    pub(super) fn verify(mut self) -> Result<(), Error> {
        while self.next_row()?.is_some() {}
        Ok(())
    }

    fn read_row(&mut self) -> Result<(Bytes, Bytes), Error> {
        let key_bytes = usize::from(u16::from_be_bytes(self.read_array()?));
        let value_bytes = self.read_u32()? as usize;
        if key_bytes > MAX_KEY_BYTES || value_bytes > MAX_VALUE_BYTES {
            return Err(self.corruption_error("row too large"));
        }
        let key = self.read_bytes(key_bytes)?;
        let value = self.read_bytes(value_bytes)?;
        if self.last_key.as_ref().is_some_and(|last| *last >= key) {
            return Err(self.corruption_error("the rows in the snapshot are not sorted by key"));
        }
        self.last_key = Some(key.clone());
        self.row_count += 1;
        Ok((key, value))
    }

    fn read_trailer(&mut self) -> Result<(), Error> {
        if u64::from_be_bytes(self.read_array()?) != self.row_count {
            return Err(self.corruption_error(
                "the number of rows does not match the count at the end of the snapshot",
            ));
        }
        if !self.block.is_empty() || self.blocks.read_payload(self.next_block)?.is_some() {
            return Err(
                self.corruption_error("unexpected data after the end marker of the snapshot")
            );
        }
        self.is_finished = true;
        Ok(())
    }

    fn read_u32(&mut self) -> Result<u32, Error> {
        Ok(u32::from_be_bytes(self.read_array()?))
    }

    fn read_array<const N: usize>(&mut self) -> Result<[u8; N], Error> {
        let mut out = [0; N];
        out.copy_from_slice(&self.read_bytes(N)?);
        Ok(out)
    }

    /// Reads the next `len` bytes into a new buffer, so that a row does not keep its whole block in
    /// memory.
    fn read_bytes(&mut self, len: usize) -> Result<Bytes, Error> {
        let mut out = Vec::with_capacity(len);
        while out.len() < len {
            if self.block.is_empty() {
                let Some(block) = self.blocks.read_payload(self.next_block)? else {
                    return Err(self.corruption_error("the snapshot file ends too early"));
                };
                self.next_block += 1;
                self.block = block;
            }
            let chunk = self.block.split_to(self.block.len().min(len - out.len()));
            out.extend_from_slice(&chunk);
        }
        Ok(Bytes::from(out))
    }

    fn corruption_error(&self, reason: &'static str) -> Error {
        let block = self.next_block.saturating_sub(1);
        self.blocks.corruption_error(self.blocks.block_offset(block), reason)
    }

    /// Returns the next row in ascending key order, or `None` at the end.
    pub(super) fn next_row(&mut self) -> Result<Option<(Bytes, Bytes)>, Error> {
        if self.is_finished {
            return Ok(None);
        }
        match self.read_array::<1>()? {
            [TAG_ROW] => Ok(Some(self.read_row()?)),
            [TAG_END] => self.read_trailer().map(|()| None),
            _ => Err(self.corruption_error("unknown row tag")),
        }
    }
}
