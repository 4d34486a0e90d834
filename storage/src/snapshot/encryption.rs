//! How the blocks of a sealed snapshot file lie on disk. A file that begins otherwise is its blocks,
//! as they are.

use bytes::Bytes;

use super::checksum::{CRC_BYTES, PAYLOAD_BYTES, block_crc};
use crate::encryption::{CIPHERTEXT_OFFSET, ENCRYPTION_OVERHEAD_BYTES, Encryptor, KeyView, NO_KEY};

/// The header of a sealed file.
pub(super) const HEADER_BYTES: usize = 32;
/// A whole sealed block: what is sealed, and a checksum.
pub(super) const ENCRYPTED_BLOCK_BYTES: usize =
    PAYLOAD_BYTES + ENCRYPTION_OVERHEAD_BYTES + CRC_BYTES;

const MAGIC: [u8; 8] = *b"HELIOSEA";
const VERSION: u32 = 1;

/// What the blocks of one file are sealed with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct EncryptionHeader {
    pub(super) key_id: u32,
    /// Differs for each file of a key: a block opens in its own file alone, and passes its
    /// checksum nowhere else.
    file_id: u64,
}

/// Why a header does not count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum HeaderError {
    /// Its checksum does not match.
    Corrupt,
    /// A sound header of another build.
    UnknownVersion(u32),
}

impl EncryptionHeader {
    /// A cover for a new file; `None` where nothing is sealed.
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

    /// Reads the first bytes of a file; `None` where it is not sealed.
    pub(super) fn decode(
        bytes: &[u8; HEADER_BYTES],
    ) -> Result<Option<EncryptionHeader>, HeaderError> {
        if bytes[..8] != MAGIC {
            return Ok(None);
        }
        let u32_at = |offset: usize| {
            u32::from_be_bytes(bytes[offset..offset + 4].try_into().expect("4 bytes"))
        };
        if crc32c::crc32c(&bytes[..28]) != u32_at(28) {
            return Err(HeaderError::Corrupt);
        }
        match u32_at(8) {
            VERSION => {
                let file_id = u64::from_be_bytes(bytes[16..24].try_into().expect("eight bytes"));
                Ok(Some(EncryptionHeader { key_id: u32_at(12), file_id }))
            }
            version => Err(HeaderError::UnknownVersion(version)),
        }
    }

    /// The length of the content's blocks in a file of `file_bytes`.
    pub(super) fn content_bytes(file_bytes: u64) -> u64 {
        let encrypted_bytes = file_bytes.saturating_sub(HEADER_BYTES as u64);
        let blocks = encrypted_bytes.div_ceil(ENCRYPTED_BLOCK_BYTES as u64);
        encrypted_bytes.saturating_sub(blocks * ENCRYPTION_OVERHEAD_BYTES as u64)
    }

    /// Where block `number` begins in the file.
    pub(super) fn block_offset(block_index: u64) -> u64 {
        HEADER_BYTES as u64 + block_index * ENCRYPTED_BLOCK_BYTES as u64
    }

    /// Appends block `number`, sealed, to `out`.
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

    /// Checks a block as it is stored; the payload without its checksum.
    pub(super) fn has_valid_crc(&self, block_index: u64, block: &[u8]) -> bool {
        let Some((encrypted, crc)) = block.split_last_chunk::<CRC_BYTES>() else { return false };
        encrypted.len() > ENCRYPTION_OVERHEAD_BYTES
            && self.crc(block_index, encrypted).to_be_bytes() == *crc
    }

    /// Opens a sound block: payload and checksum as an unsealed file has them. `None` where the
    /// key is missing, or it is not what was sealed.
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
        // Where the tag was.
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
