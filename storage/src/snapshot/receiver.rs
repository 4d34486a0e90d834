//! Receives a snapshot from a peer, verifying each block and encrypting it with the local key.

use std::sync::Arc;

use bytes::Bytes;

use super::{
    block::BlockWriter,
    checksum::{BLOCK_BYTES, CRC_BYTES, has_valid_crc},
    engine::{Pinning, SnapshotEngine, TEMP_NAME, open_checked},
    rows::MAX_APPLIED_BYTES,
    store::{SnapshotInfo, SnapshotReceiver},
};
use crate::{Error, GroupId, error::check_size};

/// Receives a snapshot from a peer, verifies each block and writes it to a temporary file.
pub(super) struct BlockReceiver {
    engine: Arc<SnapshotEngine>,
    group: GroupId,
    applied: Bytes,
    bytes: u64,
    offset: u64,
    writer: BlockWriter,
    /// Buffer for the partially received block.
    block: Vec<u8>,
    block_index: u64,
    /// Whether a received block failed its checksum. Later blocks are then discarded.
    is_corrupt: bool,
}

impl BlockReceiver {
    /// Starts receiving a snapshot of `group` at position `applied` that is `bytes` bytes long.
    ///
    /// # Errors
    /// Returns [`Error::TooLarge`] if `applied` is too long, or [`Error::Io`] if the file cannot be
    /// created.
    pub(super) fn start(
        engine: &Arc<SnapshotEngine>,
        group: GroupId,
        applied: Bytes,
        bytes: u64,
    ) -> Result<Box<dyn SnapshotReceiver>, Error> {
        check_size(applied.len(), MAX_APPLIED_BYTES)?;
        let mut writer = engine.create_writer()?;
        // Allow the snapshot file's storage key to be destroyed during the transfer. Otherwise a
        // peer that never finishes the transfer would prevent the destruction of an old key
        // forever.
        writer.pause();
        Ok(Box::new(BlockReceiver {
            engine: Arc::clone(engine),
            group,
            applied,
            bytes,
            offset: 0,
            writer,
            block: Vec::with_capacity(BLOCK_BYTES),
            block_index: 0,
            is_corrupt: false,
        }))
    }

    fn write_bytes(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            let remaining = BLOCK_BYTES - self.block.len();
            let (chunk, rest) = bytes.split_at(bytes.len().min(remaining));
            self.block.extend_from_slice(chunk);
            bytes = rest;
            if self.block.len() == BLOCK_BYTES {
                self.finish_block()?;
            }
        }
        Ok(())
    }

    fn finish_block(&mut self) -> Result<(), Error> {
        self.is_corrupt |= !has_valid_crc(self.block_index, &self.block);
        if !self.is_corrupt {
            self.writer.write(&self.block[..self.block.len() - CRC_BYTES])?;
        }
        self.block_index += 1;
        self.block.clear();
        Ok(())
    }

    fn publish(mut self) -> Result<SnapshotInfo, Error> {
        if self.offset != self.bytes {
            return Err(Error::OutOfOrder { expected: self.offset, actual: self.bytes });
        }
        if !self.block.is_empty() {
            self.finish_block()?;
        }
        if self.is_corrupt {
            return Err(self.writer.corruption_error(self.block_index.saturating_sub(1)));
        }
        if !self.writer.resume(self.engine.keys()) {
            return Err(Error::SnapshotSuperseded);
        }
        let finished = self.writer.finish()?;
        let reader = self.engine.open_reader(&finished, TEMP_NAME)?;
        open_checked(&reader, self.group, &self.applied)?.verify()?;
        self.engine.publish(finished, self.group, self.applied, Pinning::UntilInstalled)
    }
}

impl SnapshotReceiver for BlockReceiver {
    fn offset(&self) -> u64 {
        self.offset
    }

    fn append(&mut self, offset: u64, chunk: Bytes) -> Result<(), Error> {
        if offset != self.offset {
            return Err(Error::OutOfOrder { expected: self.offset, actual: offset });
        }
        let end = offset + chunk.len() as u64;
        if end > self.bytes {
            return Err(Error::TooLarge { bytes: end as usize, max_bytes: self.bytes as usize });
        }
        self.write_bytes(&chunk).inspect_err(|error| self.engine.record_io_error(error))?;
        self.offset = end;
        Ok(())
    }

    fn finish(self: Box<Self>) -> Result<SnapshotInfo, Error> {
        let engine = Arc::clone(&self.engine);
        self.publish().inspect_err(|error| engine.record_io_error(error))
    }
}
