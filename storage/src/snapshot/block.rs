//! Reads and writes snapshot files as blocks with checksums.
//!
//! Each block is 64 KiB, except for the last one. A block ends in a CRC-32C of its block index and
//! its payload. Each block can therefore be verified on its own, and a block in the wrong place is
//! detected.
//!
//! On disk, each block is encrypted (see the `encryption` module). Peers receive unencrypted
//! blocks, and all lengths and offsets refer to this unencrypted form.

use std::{io::ErrorKind, path::PathBuf, sync::Arc};

use bytes::Bytes;

use super::{
    backend::{PendingFile, ReadAt},
    checksum::{BLOCK_BYTES, CRC_BYTES, PAYLOAD_BYTES, block_crc, has_valid_crc},
    encryption::{EncryptionHeader, HEADER_BYTES, HeaderError},
};
use crate::{
    Error, Keyring,
    encryption::{ENCRYPTION_OVERHEAD_BYTES, Encryptor, KeyView, NO_KEY},
    error::io_error,
    metrics,
};

const KEY_MISSING: &str = "cannot decrypt block: its storage key is missing";

/// Writes a byte stream as checksummed, optionally encrypted blocks.
pub(super) struct BlockWriter {
    file: Box<dyn PendingFile>,
    path: PathBuf,
    block: Vec<u8>,
    encrypted: Vec<u8>,
    block_index: u64,
    bytes: u64,
    encryptor: Encryptor,
    encryption: Option<EncryptionHeader>,
}

/// A snapshot file that is completely written but still has its temporary name.
pub(super) struct FinishedFile {
    pub(super) file: Box<dyn PendingFile>,
    /// Total size of the unencrypted blocks in bytes.
    pub(super) bytes: u64,
    /// The encryptor that wrote this snapshot file. While it is held, the file's storage key cannot
    /// be destroyed. It is dropped once the file is the Raft group's current snapshot.
    pub(super) encryptor: Encryptor,
}

impl BlockWriter {
    pub(super) fn new(
        mut file: Box<dyn PendingFile>,
        path: PathBuf,
        encryptor: Encryptor,
    ) -> Result<Self, Error> {
        let encryption = EncryptionHeader::new(&encryptor);
        if let Some(encryption) = &encryption {
            let result = file.write_all(&encryption.encode());
            result.map_err(|error| io_error("write", &path, error))?;
        }
        let (block, encrypted) = (Vec::with_capacity(BLOCK_BYTES), Vec::new());
        Ok(Self { file, path, block, encrypted, block_index: 0, bytes: 0, encryptor, encryption })
    }

    pub(super) fn write(&mut self, mut bytes: &[u8]) -> Result<(), Error> {
        while !bytes.is_empty() {
            if self.block.len() == PAYLOAD_BYTES {
                self.flush_block()?;
            }
            let (chunk, rest) = bytes.split_at(bytes.len().min(PAYLOAD_BYTES - self.block.len()));
            self.block.extend_from_slice(chunk);
            bytes = rest;
        }
        Ok(())
    }

    /// Allows the snapshot file's storage key to be destroyed, until [`BlockWriter::resume`] is
    /// called. Otherwise a file that is never finished would prevent the destruction of an old key
    /// forever.
    pub(super) fn pause(&mut self) {
        self.encryptor.pause();
    }

    /// Protects the snapshot file's encryption key from destruction again, after `pause`. Returns
    /// `false` if the key has been rotated in the meantime. The file must then be discarded.
    pub(super) fn resume(&mut self, keys: &Keyring) -> bool {
        keys.resume(&mut self.encryptor)
    }

    /// Returns the error for a received block that failed its checksum, and counts it in the
    /// metrics.
    pub(super) fn corruption_error(&self, block_index: u64) -> Error {
        metrics::state_corruption_found();
        let offset = block_index * BLOCK_BYTES as u64;
        Error::Corruption {
            path: self.path.clone(),
            offset,
            reason: "checksum mismatch in received block",
        }
    }

    /// Writes the last block.
    pub(super) fn finish(mut self) -> Result<FinishedFile, Error> {
        self.flush_block()?;
        Ok(FinishedFile { file: self.file, bytes: self.bytes, encryptor: self.encryptor })
    }

    fn flush_block(&mut self) -> Result<(), Error> {
        self.bytes += (self.block.len() + CRC_BYTES) as u64;
        let stored = match &self.encryption {
            Some(encryption) => {
                self.encrypted.clear();
                encryption.encrypt_block(
                    &self.encryptor,
                    self.block_index,
                    &self.block,
                    &mut self.encrypted,
                );
                &self.encrypted
            }
            None => {
                let crc = block_crc(self.block_index, &self.block);
                self.block.extend_from_slice(&crc.to_be_bytes());
                &self.block
            }
        };
        let result = self.file.write_all(stored);
        result.map_err(|error| io_error("write", &self.path, error))?;
        self.block_index += 1;
        self.block.clear();
        Ok(())
    }
}

/// Reads, verifies and decrypts the blocks of a snapshot file.
#[derive(Clone)]
pub(super) struct BlockReader {
    source: Arc<dyn ReadAt>,
    path: PathBuf,
    encryption: Option<EncryptionHeader>,
    /// The storage key that decrypts this snapshot file. The set contains no other keys.
    keys: KeyView,
}

impl BlockReader {
    /// Opens a snapshot file and reads its encryption header, if it has one.
    pub(super) fn open(
        source: Arc<dyn ReadAt>,
        path: PathBuf,
        keys: &Keyring,
    ) -> Result<Self, Error> {
        let mut reader = Self { source, path, encryption: None, keys: KeyView::default() };
        let mut header = [0; HEADER_BYTES];
        if reader.source.bytes() >= HEADER_BYTES as u64 {
            let result = reader.source.read_exact_at(&mut header, 0);
            result.map_err(|error| io_error("read", &reader.path, error))?;
        }
        reader.encryption = match EncryptionHeader::decode(&header) {
            Ok(encryption) => encryption,
            Err(HeaderError::Corrupt) => {
                return Err(reader.corruption_error(0, "header checksum mismatch"));
            }
            Err(HeaderError::UnknownVersion(version)) => {
                return Err(reader.unknown_version_error(version));
            }
        };
        let available_keys = keys.view();
        reader.keys = available_keys.restrict_to(reader.key_id());
        if !available_keys.contains(reader.key_id()) {
            return Err(reader.corruption_error(0, KEY_MISSING));
        }
        Ok(reader)
    }

    /// Returns the id of the storage key that encrypts the file.
    pub(super) fn key_id(&self) -> u32 {
        self.encryption.map_or(NO_KEY, |encryption| encryption.key_id)
    }

    /// Returns the total size of the unencrypted blocks in bytes.
    pub(super) fn bytes(&self) -> u64 {
        match self.encryption {
            Some(_) => EncryptionHeader::content_bytes(self.source.bytes()),
            None => self.source.bytes(),
        }
    }

    /// Returns the offset of a block in the stored file.
    pub(super) fn block_offset(&self, block_index: u64) -> u64 {
        match self.encryption {
            Some(_) => EncryptionHeader::block_offset(block_index),
            None => block_index * BLOCK_BYTES as u64,
        }
    }

    /// Evicts a byte range from the page cache, so that the next read hits the disk.
    pub(super) fn evict_cache(&self, offset: u64, bytes: u64) {
        self.source.evict_cache(offset, bytes);
    }

    /// Fails if the published file has been deleted or replaced.
    pub(super) fn check_path(&self) -> Result<(), Error> {
        self.source.check_path(&self.path).map_err(|error| io_error("read", &self.path, error))
    }

    pub(super) fn corruption_error(&self, offset: u64, reason: &'static str) -> Error {
        metrics::state_corruption_found();
        Error::Corruption { path: self.path.clone(), offset, reason }
    }

    pub(super) fn unknown_version_error(&self, version: u32) -> Error {
        Error::UnsupportedVersion { path: self.path.clone(), version }
    }

    /// Returns a block's payload, or `None` if the index is past the last block.
    pub(super) fn read_payload(&self, block_index: u64) -> Result<Option<Bytes>, Error> {
        let block = self.read_block(block_index)?;
        Ok(block.map(|block| block.slice(..block.len() - CRC_BYTES)))
    }

    /// Returns up to `len` bytes at `offset` in the unencrypted form that is sent to peers.
    pub(super) fn read_chunk(&self, offset: u64, len: usize) -> Result<Bytes, Error> {
        let end = self.bytes().min(offset.saturating_add(len as u64));
        let mut out = Vec::with_capacity(end.saturating_sub(offset) as usize);
        let mut pos = offset;
        while pos < end {
            let block_index = pos / BLOCK_BYTES as u64;
            let start = block_index * BLOCK_BYTES as u64;
            let block = self.read_block(block_index)?.unwrap_or_default();
            let copy_end = (end - start).min(block.len() as u64);
            out.extend_from_slice(&block[(pos - start) as usize..copy_end as usize]);
            pos = start + copy_end;
        }
        Ok(Bytes::from(out))
    }

    /// Reads, verifies and decrypts one block of the snapshot file. The result includes the block's
    /// checksum. Returns `None` past the end of the file.
    fn read_block(&self, block_index: u64) -> Result<Option<Bytes>, Error> {
        let start = self.block_offset(block_index);
        let overhead = self.encryption.map_or(0, |_| ENCRYPTION_OVERHEAD_BYTES);
        let full_block_bytes = (BLOCK_BYTES + overhead) as u64;
        let len = self.source.bytes().saturating_sub(start).min(full_block_bytes) as usize;
        if len == 0 {
            return Ok(None);
        }
        if len <= CRC_BYTES + overhead {
            return Err(self.corruption_error(start, "snapshot block has no payload"));
        }
        let mut block = vec![0; len];
        match self.source.read_exact_at(&mut block, start) {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::UnexpectedEof => {
                return Err(self.corruption_error(start, "file is truncated"));
            }
            Err(error) => return Err(io_error("read", &self.path, error)),
        }
        let is_valid = match &self.encryption {
            Some(encryption) => encryption.has_valid_crc(block_index, &block),
            None => has_valid_crc(block_index, &block),
        };
        if !is_valid {
            return Err(self.corruption_error(start, "block checksum mismatch"));
        }
        match &self.encryption {
            Some(encryption) => {
                let decrypted = encryption.decrypt_block(&self.keys, block_index, block);
                decrypted
                    .ok_or_else(|| self.corruption_error(start, "block decryption failed"))
                    .map(Some)
            }
            None => Ok(Some(Bytes::from(block))),
        }
    }
}
