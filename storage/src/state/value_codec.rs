//! Encryption and checksums for the values in the state store.
//!
//! - Encrypted: storage key id (`u32`, big-endian), the encrypted value, and a CRC-32C of `HGRW`,
//!   the row key and the preceding bytes.
//! - Unencrypted, as earlier builds wrote it: the value and a CRC-32C of the row key and value.
//!
//! The two checksums always differ for the same bytes, so the encodings cannot be confused.

use bytes::Bytes;
use smallvec::SmallVec;

use crate::encryption::{ENCRYPTION_OVERHEAD_BYTES, Encryptor, KeyView, NO_KEY};

/// Maximum number of bytes that encoding adds to a value.
pub(super) const MAX_ENCODING_OVERHEAD_BYTES: usize =
    KEY_ID_BYTES + ENCRYPTION_OVERHEAD_BYTES + CRC_BYTES;

const CRC_BYTES: usize = 4;
const KEY_ID_BYTES: usize = 4;
/// Fixed bytes that mark a row value as encrypted. They are prepended to the AES-GCM associated
/// data, and also to the data from which the value's checksum is computed.
const TAG: [u8; 4] = *b"HGRW";

/// Reason why a stored value could not be decoded.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum ValueDecodeError {
    /// The value failed its checksum or authentication.
    Corrupt,
    /// The storage key that encrypted the value is not available.
    KeyMissing,
}

/// Encodes the value of a system row, which is never encrypted.
pub(super) fn encode_system_value(key: &[u8], value: &[u8]) -> Vec<u8> {
    [value, &plain_crc(key, value).to_be_bytes()].concat()
}

/// Encrypts and checksums a value for storage.
pub(super) fn encode_value(key: &[u8], value: &[u8], encryptor: &Encryptor) -> Vec<u8> {
    let mut stored =
        Vec::with_capacity(KEY_ID_BYTES + value.len() + encryptor.overhead() + CRC_BYTES);
    let crc = if encryptor.key() == NO_KEY {
        stored.extend_from_slice(value);
        plain_crc(key, value)
    } else {
        stored.extend_from_slice(&encryptor.key().to_be_bytes());
        encryptor.encrypt(&associated_data(encryptor.key(), key), value, &mut stored);
        encrypted_crc(key, &stored)
    };
    stored.extend_from_slice(&crc.to_be_bytes());
    stored
}

/// Verifies a stored value's checksum and returns the id of its storage key.
pub(super) fn encryption_key_id(key: &[u8], stored: &[u8]) -> Result<u32, ValueDecodeError> {
    let (value, crc) = stored.split_last_chunk::<CRC_BYTES>().ok_or(ValueDecodeError::Corrupt)?;
    let crc = u32::from_be_bytes(*crc);
    // Encrypted and unencrypted values use different checksum formulas, so the matching formula
    // shows whether this value is encrypted. Try the formula for encrypted values first, because
    // almost all values are encrypted.
    match value.first_chunk::<KEY_ID_BYTES>() {
        Some(key_id) if encrypted_crc(key, value) == crc => Ok(u32::from_be_bytes(*key_id)),
        _ if plain_crc(key, value) == crc => Ok(NO_KEY),
        _ => Err(ValueDecodeError::Corrupt),
    }
}

/// Verifies and decrypts a stored value.
pub(super) fn decode_value(
    key: &[u8],
    stored: &[u8],
    keys: &KeyView,
) -> Result<Bytes, ValueDecodeError> {
    let key_id = encryption_key_id(key, stored)?;
    let stored = &stored[..stored.len() - CRC_BYTES];
    if key_id == NO_KEY {
        return Ok(Bytes::copy_from_slice(stored));
    }
    if !keys.contains(key_id) {
        return Err(ValueDecodeError::KeyMissing);
    }
    let decrypted = keys.decrypt(key_id, &associated_data(key_id, key), &stored[KEY_ID_BYTES..]);
    decrypted.map(Bytes::from).ok_or(ValueDecodeError::Corrupt)
}

/// Builds the associated data for a row. Almost all keys are short enough to avoid a heap
/// allocation.
fn associated_data(key_id: u32, key: &[u8]) -> SmallVec<u8, 64> {
    let mut associated_data = SmallVec::with_capacity(TAG.len() + KEY_ID_BYTES + key.len());
    for part in [&TAG[..], &key_id.to_le_bytes(), key] {
        associated_data.extend_from_slice_copy(part);
    }
    associated_data
}

fn plain_crc(key: &[u8], value: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(key), value)
}

fn encrypted_crc(key: &[u8], stored: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&TAG), key), stored)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Keyring, MemoryKeyDisk};

    fn test_keyring() -> Keyring {
        let fill = Box::new(|bytes: &mut [u8]| bytes.fill(7));
        Keyring::open_memory(&MemoryKeyDisk::new(), fill, 0).unwrap()
    }

    #[test]
    fn encrypted_and_plaintext_values_round_trip_and_detect_corruption() {
        let keyring = test_keyring();
        let keys = keyring.view();
        for value in [&b""[..], b"x", &[9; 5_000]] {
            let plain = encode_value(b"key", value, &Keyring::unencrypted().encryptor());
            assert_eq!(encryption_key_id(b"key", &plain), Ok(NO_KEY));
            assert_eq!(decode_value(b"key", &plain, &keys).unwrap(), value);
            let encrypted = encode_value(b"key", value, &keyring.encryptor());
            assert_eq!(encryption_key_id(b"key", &encrypted), Ok(0x0707_0708));
            assert_eq!(decode_value(b"key", &encrypted, &keys).unwrap(), value);
            for stored in [&plain, &encrypted] {
                assert_eq!(decode_value(b"kez", stored, &keys), Err(ValueDecodeError::Corrupt));
                for offset in 0..stored.len() {
                    let mut flipped = stored.clone();
                    flipped[offset] ^= 1;
                    assert_eq!(
                        decode_value(b"key", &flipped, &keys),
                        Err(ValueDecodeError::Corrupt)
                    );
                    let truncated = decode_value(b"key", &stored[..offset], &keys);
                    assert_eq!(truncated, Err(ValueDecodeError::Corrupt));
                }
            }
            let no_keys = Keyring::unencrypted().view();
            assert_eq!(
                decode_value(b"key", &encrypted, &no_keys),
                Err(ValueDecodeError::KeyMissing)
            );
        }
    }

    #[test]
    fn format_is_stable() {
        let stored = encode_value(b"key", b"value", &test_keyring().encryptor());
        let hex: String = stored.iter().map(|byte| format!("{byte:02x}")).collect();
        assert_eq!(
            hex,
            "07070708000000000000000017b9c8c79e550fdd257a0cf245daee25e0b13463f195f21d53"
        );
    }
}
