//! The key file format, as described in `docs/reference/key-format.md`.

use zeroize::Zeroizing;

use super::cipher::{KEY_BYTES, Secret};

/// Length of a key file in bytes.
pub(super) const KEY_FILE_BYTES: usize = CRC_OFFSET + 4;
/// Magic bytes of a key file that has been overwritten but not yet deleted.
pub(super) const DESTROYED_MAGIC: [u8; 8] = *b"HELIOGON";

const MAGIC: [u8; 8] = *b"HELIOKEY";
const VERSION: u32 = 1;
const KEY_OFFSET: usize = 32;
const CRC_OFFSET: usize = KEY_OFFSET + KEY_BYTES;

/// The decoded contents of a key file.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct KeyFile {
    /// The key's id. Ids increase in the order that keys are generated.
    pub(super) id: u32,
    /// Number of the key epoch in which this key was generated. A key epoch is the period between
    /// two key rotations.
    pub(super) epoch: u32,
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
}

impl KeyFile {
    pub(super) fn encode(&self) -> Zeroizing<Vec<u8>> {
        // Allocate the full size first, because a reallocation would leave copies of the key in
        // memory.
        let mut out = Zeroizing::new(Vec::with_capacity(KEY_FILE_BYTES));
        out.extend_from_slice(&MAGIC);
        out.extend_from_slice(&VERSION.to_le_bytes());
        out.extend_from_slice(&self.id.to_le_bytes());
        out.extend_from_slice(&self.epoch.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.epoch_start_ms.to_le_bytes());
        out.extend_from_slice(&self.secret[..]);
        let crc = crc32c::crc32c(&out);
        out.extend_from_slice(&crc.to_le_bytes());
        out
    }

    pub(super) fn decode(bytes: &[u8]) -> Result<KeyFile, KeyFileError> {
        if bytes.starts_with(&DESTROYED_MAGIC) {
            return Err(KeyFileError::Destroyed);
        }
        let bytes: &[u8; KEY_FILE_BYTES] = bytes.try_into().map_err(|_| KeyFileError::Invalid)?;
        if bytes[..8] != MAGIC || crc32c::crc32c(&bytes[..CRC_OFFSET]) != u32_at(bytes, CRC_OFFSET)
        {
            return Err(KeyFileError::Invalid);
        }
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        secret.copy_from_slice(&bytes[KEY_OFFSET..CRC_OFFSET]);
        match u32_at(bytes, 8) {
            VERSION => Ok(KeyFile {
                id: u32_at(bytes, 12),
                epoch: u32_at(bytes, 16),
                epoch_start_ms: u64::from_le_bytes(
                    bytes[24..32].try_into().expect("the slice is 8 bytes long"),
                ),
                secret,
            }),
            version => Err(KeyFileError::UnsupportedVersion(version)),
        }
    }
}

fn u32_at(bytes: &[u8], offset: usize) -> u32 {
    u32::from_le_bytes(bytes[offset..offset + 4].try_into().expect("the slice is 4 bytes long"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn file() -> KeyFile {
        let mut secret = Zeroizing::new([0; KEY_BYTES]);
        secret.iter_mut().zip(0xa0..).for_each(|(byte, value)| *byte = value);
        KeyFile { id: 7, epoch: 3, epoch_start_ms: 1_700_000_000_000, secret }
    }

    #[test]
    fn key_file_round_trips_and_rejects_invalid_bytes() {
        let bytes = file().encode();
        assert!(KeyFile::decode(&bytes).is_ok_and(|decoded| decoded == file()));
        for offset in 0..bytes.len() {
            let mut flipped = bytes.clone();
            flipped[offset] ^= 1;
            assert!(
                KeyFile::decode(&flipped).is_err(),
                "a flipped bit in byte {offset} should be detected"
            );
            assert!(
                KeyFile::decode(&bytes[..offset]).is_err(),
                "a file truncated to {offset} bytes should be rejected"
            );
        }
        let destroyed = [&DESTROYED_MAGIC[..], &[0; KEY_FILE_BYTES - 8]].concat();
        assert_eq!(KeyFile::decode(&destroyed).err(), Some(KeyFileError::Destroyed));
        let mut newer_version = bytes.clone();
        newer_version[8] = 2;
        let crc = crc32c::crc32c(&newer_version[..CRC_OFFSET]);
        newer_version[CRC_OFFSET..].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(
            KeyFile::decode(&newer_version).err(),
            Some(KeyFileError::UnsupportedVersion(2))
        );
    }

    #[test]
    fn key_file_matches_documented_format() {
        let rows = file().encode();
        let hex: String = rows
            .chunks(16)
            .map(|row| row.iter().map(|byte| format!("{byte:02x} ")).collect::<String>())
            .map(|row| format!("{}\n", row.trim_end()))
            .collect();
        let reference = include_str!("../../../docs/reference/key-format.md");
        assert!(reference.contains(&hex), "key-format.md should contain these bytes:\n{hex}");
    }
}
