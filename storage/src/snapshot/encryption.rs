//! On-disk layout of encrypted snapshot files. A file without the encryption header consists of
//! plain blocks.
//!
//! ```text
//! header: "HELIOSEA" │ u32 version │ u32 key id │ u64 file id │ u32 zero │ u32 CRC-32C
//! block:  encrypted payload │ u32 CRC-32C of the associated data and the encrypted payload
//! ```
//!
//! These integers are big-endian.

use bytes::{Buf as _, Bytes};

use super::checksum::{CRC_BYTES, PAYLOAD_BYTES, block_crc};
use crate::encryption::{CIPHERTEXT_OFFSET, ENCRYPTION_OVERHEAD_BYTES, Encryptor, KeyView, NO_KEY};

/// Size of an encrypted snapshot's header in bytes.
pub(super) const HEADER_BYTES: usize = 32;
/// Size in bytes of a full block in an encrypted snapshot file, including the payload, the
/// encryption overhead and the checksum.
pub(super) const ENCRYPTED_BLOCK_BYTES: usize =
    PAYLOAD_BYTES + ENCRYPTION_OVERHEAD_BYTES + CRC_BYTES;

const MAGIC: [u8; 8] = *b"HELIOSEA";
const VERSION: u32 = 1;

/// Identifies the key and file that a snapshot's encrypted blocks belong to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EncryptionHeader {
    pub(super) key_id: u32,
    /// Id of this snapshot file, unique among the files that use the same storage key. The id is an
    /// input to each block's checksum and encryption, so a block that was copied from another file
    /// is rejected.
    file_id: u64,
}

/// Reason why an encryption header could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// The checksum of the snapshot's encryption header is wrong.
    Corrupt,
    /// The snapshot's encryption header is intact, but this build does not support its format
    /// version.
    UnknownVersion(u32),
}

impl EncryptionHeader {
    /// Creates the header for a new file. Returns `None` if encryption is disabled.
    pub(super) fn new(encryptor: &Encryptor) -> Option<EncryptionHeader> {
        (encryptor.key() != NO_KEY).then(|| EncryptionHeader {
            key_id: encryptor.key(),
            file_id: encryptor.next_counter(),
        })
    }

    pub(super) fn encode(&self) -> [u8; HEADER_BYTES] {
        let mut bytes = [0; HEADER_BYTES];
        bytes[..8].copy_from_slice(&MAGIC);
        bytes[8..12].copy_from_slice(&VERSION.to_be_bytes());
        bytes[12..16].copy_from_slice(&self.key_id.to_be_bytes());
        bytes[16..24].copy_from_slice(&self.file_id.to_be_bytes());
        let crc = crc32c::crc32c(&bytes[..28]);
        bytes[28..].copy_from_slice(&crc.to_be_bytes());
        bytes
    }

    /// Decodes the first bytes of a snapshot file. Returns `None` if the file is not encrypted.
    pub(super) fn decode(
        bytes: &[u8; HEADER_BYTES],
    ) -> Result<Option<EncryptionHeader>, HeaderError> {
        if bytes[..8] != MAGIC {
            return Ok(None);
        }
        let u32_at = |offset: usize| (&bytes[offset..]).get_u32();
        if crc32c::crc32c(&bytes[..28]) != u32_at(28) {
            return Err(HeaderError::Corrupt);
        }
        match u32_at(8) {
            VERSION => {
                let file_id = (&bytes[16..]).get_u64();
                Ok(Some(EncryptionHeader { key_id: u32_at(12), file_id }))
            }
            version => Err(HeaderError::UnknownVersion(version)),
        }
    }

    /// Returns the unencrypted size of the blocks in an encrypted file of `file_bytes` bytes.
    pub(super) fn content_bytes(file_bytes: u64) -> u64 {
        let encrypted_bytes = file_bytes.saturating_sub(HEADER_BYTES as u64);
        let blocks = encrypted_bytes.div_ceil(ENCRYPTED_BLOCK_BYTES as u64);
        encrypted_bytes.saturating_sub(blocks * ENCRYPTION_OVERHEAD_BYTES as u64)
    }

    /// Returns the byte offset of the block `block_index` in an encrypted snapshot file.
    pub(super) fn block_offset(block_index: u64) -> u64 {
        HEADER_BYTES as u64 + block_index * ENCRYPTED_BLOCK_BYTES as u64
    }

    /// Encrypts a block's payload and appends it to `out` with its checksum.
    pub(super) fn encrypt_block(
        &self,
        encryptor: &Encryptor,
        block_index: u64,
        payload: &[u8],
        out: &mut Vec<u8>,
    ) {
        let start = out.len();
        encryptor.encrypt(&self.aad(block_index), payload, out);
        let crc = self.crc(block_index, &out[start..]);
        out.extend_from_slice(&crc.to_be_bytes());
    }

    /// Returns `true` if an encrypted block's checksum is valid.
    pub(super) fn has_valid_crc(&self, block_index: u64, block: &[u8]) -> bool {
        let Some((encrypted, crc)) = block.split_last_chunk::<CRC_BYTES>() else { return false };
        encrypted.len() > ENCRYPTION_OVERHEAD_BYTES
            && self.crc(block_index, encrypted).to_be_bytes() == *crc
    }

    /// Decrypts a verified block into its unencrypted form: payload and checksum. Returns `None` if
    /// the key is missing or authentication fails.
    pub(super) fn decrypt_block(
        &self,
        keys: &KeyView,
        block_index: u64,
        mut block: Vec<u8>,
    ) -> Option<Bytes> {
        let encrypted_len = block.len().checked_sub(CRC_BYTES)?;
        let payload_len = keys
            .decrypt_in_place(self.key_id, &self.aad(block_index), &mut block[..encrypted_len])?
            .len();
        let end = CIPHERTEXT_OFFSET + payload_len;
        let crc = block_crc(block_index, &block[CIPHERTEXT_OFFSET..end]);
        // Append the checksum with which every unencrypted block ends. The checksum overwrites the
        // authentication tag, which is not needed after decryption.
        block[end..end + CRC_BYTES].copy_from_slice(&crc.to_be_bytes());
        Some(Bytes::from(block).slice(CIPHERTEXT_OFFSET..end + CRC_BYTES))
    }

    fn aad(&self, block_index: u64) -> [u8; 24] {
        let mut aad = [0; 24];
        aad[..4].copy_from_slice(b"HGSN");
        aad[4..8].copy_from_slice(&self.key_id.to_le_bytes());
        aad[8..16].copy_from_slice(&self.file_id.to_le_bytes());
        aad[16..].copy_from_slice(&block_index.to_le_bytes());
        aad
    }

    fn crc(&self, block_index: u64, encrypted: &[u8]) -> u32 {
        crc32c::crc32c_append(crc32c::crc32c(&self.aad(block_index)), encrypted)
    }
}
