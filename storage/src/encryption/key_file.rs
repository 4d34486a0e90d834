//! The key file format. Integers are little-endian.
//!
//! ```text
//! header:   8 bytes magic │ u32 version │ u32 key id │ u32 epoch │ u32 writer id │ u64 epoch start
//! HELIOKEY: header │ 32 bytes key │ u32 CRC-32C
//! HELIOWRP: header │ 12 bytes nonce │ 32 bytes encrypted key │ 16 bytes tag │ u32 CRC-32C
//! ```
//!
//! The checksum covers all preceding bytes. A wrapped key is encrypted with AES-256-GCM, and the
//! header is the associated data.

use bytes::Buf as _;
use zeroize::Zeroizing;

use super::{
    cipher::{KEY_BYTES, Secret},
    wrapping::{WRAPPED_KEY_BYTES, WrappingKeys},
};

/// Length in bytes of a key file that is not wrapped.
const KEY_FILE_BYTES: usize = KEY_OFFSET + KEY_BYTES + CRC_BYTES;
/// Length of a wrapped key file in bytes.
const WRAPPED_FILE_BYTES: usize = KEY_OFFSET + WRAPPED_KEY_BYTES + CRC_BYTES;
/// Magic bytes of a key file that has been overwritten but not yet deleted.
pub(super) const DESTROYED_MAGIC: [u8; 8] = *b"HELIOGON";
/// The writer id that stands for a key file that is not intact.
pub(super) const UNKNOWN_WRITER: u32 = 0;

const MAGIC: [u8; 8] = *b"HELIOKEY";
const WRAPPED_MAGIC: [u8; 8] = *b"HELIOWRP";
const VERSION: u32 = 1;
const WRITER_OFFSET: usize = 20;
const KEY_OFFSET: usize = 32;
const CRC_BYTES: usize = 4;

/// The decoded contents of a key file.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KeyFile {
    /// The key's id. Ids increase in the order that keys are generated.
    pub(super) id: u32,
    /// Number of the key epoch in which this key was generated. A key epoch is the period between
    /// two key rotations.
    pub(super) epoch: u32,
    /// A random value that the keyring chooses each time it is opened. It distinguishes keys with
    /// the same id in two copies of a key directory.
    pub(super) writer_id: u32,
    /// Unix time in milliseconds of the last key rotation before this key was generated, according
    /// to this node's clock. If there was no rotation, this is the time when the keyring was
    /// created.
    pub(super) epoch_start_ms: u64,
    /// The secret key bytes.
    pub(super) secret: Secret,
}

/// Reason why a key file could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum KeyFileError {
    /// The file is corrupt or is not a key file.
    Invalid,
    /// The key in the file has been destroyed.
    Destroyed,
    /// The file is intact, but this build does not support its version.
    UnsupportedVersion(u32),
    /// The file is intact and wrapped, but no wrapping key decrypts it.
    CannotUnwrap,
}

impl KeyFile {
    /// Returns the length of the files that [`KeyFile::encode`] writes with `wrapping`.
    pub(super) fn encoded_bytes(wrapping: &WrappingKeys) -> usize {
        if wrapping.is_empty() { KEY_FILE_BYTES } else { WRAPPED_FILE_BYTES }
    }

    /// Encodes the file, and wraps the key if there is a wrapping key.
    pub(super) fn encode(
        &self,
        wrapping: &WrappingKeys,
        entropy: &dyn Fn(&mut [u8]),
    ) -> Zeroizing<Vec<u8>> {
        // Allocate the full size first, because a reallocation would leave copies of the key in
        // memory.
        let mut out = Zeroizing::new(Vec::with_capacity(Self::encoded_bytes(wrapping)));
        out.extend_from_slice(if wrapping.is_empty() { &MAGIC } else { &WRAPPED_MAGIC });
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&self.writer_id.to_le_bytes());
        out.extend_from_slice(&self.epoch_start_ms.to_le_bytes());
        let wrapped = wrapping.wrap(&out, &self.secret, entropy);
        out.extend_from_slice(wrapped.as_deref().unwrap_or(&self.secret[..]));
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    /// Decodes a file. Also returns `true` if the file must be written again, because the first
    /// wrapping key does not protect it yet.
    ///
    /// The checksum covers the wrapped key, so a wrong wrapping key never looks like corruption.
    pub(super) fn decode(
        bytes: &[u8],
        wrapping: &WrappingKeys,
    ) -> Result<(KeyFile, bool), KeyFileError> {
        if bytes.starts_with(&DESTROYED_MAGIC) {
            return Err(KeyFileError::Destroyed);
        }
        let is_wrapped = match (bytes.first_chunk(), bytes.len()) {
            (Some(&MAGIC), KEY_FILE_BYTES) => false,
            (Some(&WRAPPED_MAGIC), WRAPPED_FILE_BYTES) => true,
            _ => return Err(KeyFileError::Invalid),
        };
        let (content, mut crc) = bytes.split_at(bytes.len() - CRC_BYTES);
        if crc32c::crc32c(content) != crc.get_u32_le() {
            return Err(KeyFileError::Invalid);
        }
        let (header, key) = content.split_at(KEY_OFFSET);
        let mut fields = &header[MAGIC.len()..];
        match fields.get_u32_le() {
            VERSION => {}
            version => return Err(KeyFileError::UnsupportedVersion(version)),
        }
        let (secret, needs_wrapping) = if is_wrapped {
            let (secret, position) =
                wrapping.unwrap(header, key).ok_or(KeyFileError::CannotUnwrap)?;
            (secret, position > 0)
        } else {
            let mut secret = Zeroizing::new([0; KEY_BYTES]);
            secret.copy_from_slice(key);
            (secret, !wrapping.is_empty())
        };
        let (id, epoch, writer_id) =
            (fields.get_u32_le(), fields.get_u32_le(), fields.get_u32_le());
        let epoch_start_ms = fields.get_u64_le();
        Ok((KeyFile { id, epoch, writer_id, epoch_start_ms, secret }, needs_wrapping))
    }

    /// Returns the writer id of an encoded file, which requires no wrapping key.
    pub(super) fn read_writer_id(bytes: &[u8]) -> u32 {
        match Self::decode(bytes, &WrappingKeys::default()) {
            Ok(_) | Err(KeyFileError::CannotUnwrap) => (&bytes[WRITER_OFFSET..]).get_u32_le(),
            Err(_) => UNKNOWN_WRITER,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> KeyFile {
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        secret.iter_mut().zip(0xa0..).for_each(|(byte, value)| *byte = value);
        KeyFile { id: 7, epoch: 3, writer_id: 0, epoch_start_ms: 1_700_000_000_000, secret }
    }

    /// Returns no wrapping key, and one wrapping key.
    fn wrappings() -> [WrappingKeys; 2] {
        [WrappingKeys::default(), WrappingKeys::new([&[0x11; KEY_BYTES]])]
    }

    fn encode(wrapping: &WrappingKeys) -> Zeroizing<Vec<u8>> {
        file().encode(wrapping, &|nonce| nonce.fill(0x22))
    }

    #[test]
    fn key_file_round_trips_and_rejects_invalid_bytes() {
        for wrapping in wrappings() {
            let bytes = encode(&wrapping);
            let decode = |bytes: &[u8]| KeyFile::decode(bytes, &wrapping);
            assert_eq!(bytes.len(), KeyFile::encoded_bytes(&wrapping));
            assert!(decode(&bytes).is_ok_and(|decoded| decoded == (file(), false)));
            for offset in 0..bytes.len() {
                let mut flipped = bytes.clone();
                flipped[offset] ^= 1;
                assert_eq!(
                    decode(&flipped).err(),
                    Some(KeyFileError::Invalid),
                    "a flipped bit in byte {offset} should be detected"
                );
                assert!(
                    decode(&bytes[..offset]).is_err(),
                    "a file truncated to {offset} bytes should be rejected"
                );
            }
            let destroyed = [&DESTROYED_MAGIC[..], &bytes[8..]].concat();
            assert_eq!(decode(&destroyed).err(), Some(KeyFileError::Destroyed));
            let mut newer_version = bytes.clone();
            newer_version[8] = 2;
            let (content, crc) = newer_version.split_at_mut(bytes.len() - CRC_BYTES);
            crc.copy_from_slice(&crc32c::crc32c(content).to_le_bytes());
            assert_eq!(decode(&newer_version).err(), Some(KeyFileError::UnsupportedVersion(2)));
        }
    }

    #[test]
    fn key_file_format_is_stable() {
        let plain = concat!(
            "48454c494f4b4559010000000700000003000000000000000068e5cf8b010000",
            "a0a1a2a3a4a5a6a7a8a9aaabacadaeafb0b1b2b3b4b5b6b7b8b9babbbcbdbebf",
            "69364ca8"
        );
        let wrapped = concat!(
            "48454c494f575250010000000700000003000000000000000068e5cf8b010000",
            "222222222222222222222222c80e6f212bb48ec5c8516ea642481c9b60b3d084",
            "28014188eaafe730c12954a88994b78e0dd65eb9f4dbc31920409cc9cc13939b"
        );
        for (wrapping, expected) in wrappings().iter().zip([plain, wrapped]) {
            let hex: String = encode(wrapping).iter().map(|byte| format!("{byte:02x}")).collect();
            assert_eq!(hex, expected);
        }
    }
}
