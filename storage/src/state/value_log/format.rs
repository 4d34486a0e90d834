//! The value file format, version 1. All integers are big-endian.
//!
//! A file starts with the magic `HELIOVAL`, the version (`u32`, 1) and the file id (`u32`). Each
//! record then has these fields:
//!
//! - Key length (`u16`) and value length (`u32`).
//! - CRC-32C (`u32`) of both lengths and the key.
//! - The key, and the value with its own checksum (see `value_codec`).
//!
//! Bytes after the last complete record were never referenced.
//!
//! A pointer consists of a file id, offset and length (each `u32`). A pointer stored directly in
//! sled is followed by a CRC-32C of `HGRF`, the key and those fields. It cannot be mistaken for a
//! value: an unencrypted value's checksum always differs, and encrypted values are longer.

use std::{fs::File, io, os::unix::fs::FileExt};

use bytes::{Buf, BufMut};

use crate::{
    MAX_VALUE_BYTES,
    state::{keys::MAX_KEY_BYTES, value_codec::MAX_ENCODING_OVERHEAD_BYTES},
};

/// Fixed bytes that are prepended to the data from which a value pointer's checksum is computed.
const TAG: [u8; 4] = *b"HGRF";
const MAGIC: [u8; 8] = *b"HELIOVAL";
const VERSION: u32 = 1;
/// Size of a value file's header in bytes.
pub(super) const FILE_HEADER_BYTES: usize = 8 + 4 + 4;
const RECORD_HEADER_BYTES: usize = 2 + 4 + 4;
/// Maximum size of a value after encryption and checksumming.
const MAX_STORED_BYTES: usize = MAX_VALUE_BYTES + MAX_ENCODING_OVERHEAD_BYTES;

/// Location of a value in a value file.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) struct ValuePointer {
    /// Id of the value file.
    pub(super) file_id: u32,
    /// Byte offset of the value in the file.
    pub(super) offset: u32,
    /// Length of the stored value in bytes.
    pub(super) bytes: u32,
}

impl ValuePointer {
    /// Size in bytes of a value pointer that is stored inside a page of rows. Such a pointer has no
    /// checksum of its own, because the page has one.
    pub(crate) const FIELDS_BYTES: usize = 12;
    /// Size in bytes of a value pointer that is stored directly in sled, including the pointer's
    /// checksum.
    pub(crate) const BYTES: usize = Self::FIELDS_BYTES + 4;

    /// Encodes the pointer without a checksum, for storage inside a page.
    pub(crate) fn fields(&self) -> [u8; Self::FIELDS_BYTES] {
        let mut fields = [0; Self::FIELDS_BYTES];
        let mut rest = &mut fields[..];
        rest.put_u32(self.file_id);
        rest.put_u32(self.offset);
        rest.put_u32(self.bytes);
        fields
    }

    /// Decodes a pointer without a checksum. Returns `None` if its length exceeds the maximum value
    /// size.
    pub(crate) fn from_fields(fields: &[u8; Self::FIELDS_BYTES]) -> Option<Self> {
        let mut rest = &fields[..];
        let pointer =
            Self { file_id: rest.get_u32(), offset: rest.get_u32(), bytes: rest.get_u32() };
        (pointer.bytes as usize <= MAX_STORED_BYTES).then_some(pointer)
    }

    /// Encodes the pointer with a checksum, for storage in sled at `key`.
    pub(crate) fn encode(&self, key: &[u8]) -> [u8; Self::BYTES] {
        let mut encoded = [0; Self::BYTES];
        let (fields, crc) = encoded.split_at_mut(Self::FIELDS_BYTES);
        fields.copy_from_slice(&self.fields());
        crc.copy_from_slice(&pointer_crc(key, fields).to_be_bytes());
        encoded
    }

    /// Decodes a pointer into a value file. `stored` is the value that sled holds under `key`.
    /// Returns `None` if `stored` is not a valid pointer, for example because sled holds the data
    /// directly.
    pub(crate) fn decode(key: &[u8], stored: &[u8]) -> Option<Self> {
        let stored = <&[u8; Self::BYTES]>::try_from(stored).ok()?;
        let (fields, crc) = stored.split_first_chunk()?;
        let is_pointer = crc == pointer_crc(key, fields).to_be_bytes();
        is_pointer.then(|| Self::from_fields(fields)).flatten()
    }

    /// Returns the id of the value file.
    pub(crate) fn file_id(&self) -> u32 {
        self.file_id
    }

    /// Returns the length of the stored value.
    pub(crate) fn bytes(&self) -> usize {
        self.bytes as usize
    }

    /// Returns the file offset just past the value.
    pub(super) fn end(&self) -> u64 {
        u64::from(self.offset) + u64::from(self.bytes)
    }
}

/// A record read from a value file: its key and the location of its value.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct ValueRecord {
    /// Key of the row or page that the value belongs to.
    pub(crate) key: Vec<u8>,
    /// Location of a value in a value file.
    pub(crate) pointer: ValuePointer,
}

impl ValueRecord {
    /// Returns the byte offset in the value file at which this record ends and the next one starts.
    pub(crate) fn end(&self) -> u64 {
        self.pointer.end()
    }

    /// Reads the record at `pos` in a file of `bytes` bytes. Returns `None` if it is incomplete or
    /// corrupt.
    pub(super) fn read(
        file: &File,
        file_id: u32,
        pos: u64,
        bytes: u64,
    ) -> io::Result<Option<Self>> {
        let mut header = [0; RECORD_HEADER_BYTES];
        if pos + RECORD_HEADER_BYTES as u64 > bytes {
            return Ok(None);
        }
        file.read_exact_at(&mut header, pos)?;
        let mut fields = &header[..];
        let (key_bytes, value_bytes) = (usize::from(fields.get_u16()), fields.get_u32());
        let key_offset = pos + RECORD_HEADER_BYTES as u64;
        let offset = key_offset + key_bytes as u64;
        let fits = key_bytes <= MAX_KEY_BYTES
            && value_bytes as usize <= MAX_STORED_BYTES
            && offset + u64::from(value_bytes) <= bytes;
        let (true, Ok(offset)) = (fits, u32::try_from(offset)) else { return Ok(None) };
        let mut key = vec![0; key_bytes];
        file.read_exact_at(&mut key, key_offset)?;
        if fields.get_u32() != record_crc(&header, &key) {
            return Ok(None);
        }
        let pointer = ValuePointer { file_id, offset, bytes: value_bytes };
        Ok(Some(Self { key, pointer }))
    }
}

/// Appends a value file header to `out`.
pub(super) fn put_file_header(file_id: u32, out: &mut Vec<u8>) {
    out.put_slice(&MAGIC);
    out.put_u32(VERSION);
    out.put_u32(file_id);
}

/// Appends a value file record with `key` and `value` to `out`. Returns the offset of the value,
/// relative to the start of the record.
pub(super) fn put_record(key: &[u8], value: &[u8], out: &mut Vec<u8>) -> usize {
    let start = out.len();
    out.put_u16(key.len() as u16);
    out.put_u32(value.len() as u32);
    let crc = record_crc(&out[start..], key);
    out.put_u32(crc);
    out.put_slice(key);
    out.put_slice(value);
    RECORD_HEADER_BYTES + key.len()
}

fn pointer_crc(key: &[u8], fields: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c_append(crc32c::crc32c(&TAG), key), fields)
}

/// Computes the checksum of a value file record. The checksum covers the key length and value
/// length in `header`, followed by `key`.
fn record_crc(header: &[u8], key: &[u8]) -> u32 {
    crc32c::crc32c_append(crc32c::crc32c(&header[..RECORD_HEADER_BYTES - 4]), key)
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;
    use crate::{
        Keyring,
        state::value_codec::{ValueDecodeError, decode_value, encode_value},
    };

    fn hex(bytes: &[u8]) -> String {
        bytes.iter().map(|byte| format!("{byte:02x}")).collect()
    }

    #[test]
    fn format_is_stable() {
        let mut file = Vec::new();
        put_file_header(7, &mut file);
        assert_eq!(file.len(), FILE_HEADER_BYTES);
        let value_offset = file.len() + put_record(b"key", b"value", &mut file);
        let pointer = ValuePointer { file_id: 7, offset: value_offset as u32, bytes: 5 };
        assert_eq!(
            hex(&file),
            "48454c494f56414c0000000100000007000300000005e606a2966b657976616c7565"
        );
        assert_eq!(hex(&pointer.encode(b"key")), "000000070000001d000000053264a8aa");
        assert_eq!(ValuePointer::decode(b"key", &pointer.encode(b"key")), Some(pointer));
    }

    #[test]
    fn invalid_pointer_decodes_as_none() {
        let valid = ValuePointer { file_id: 1, offset: 2, bytes: MAX_STORED_BYTES as u32 };
        let encoded = valid.encode(b"k");
        assert_eq!(ValuePointer::decode(b"k", &encoded), Some(valid));
        let large = ValuePointer { bytes: valid.bytes + 1, ..valid };
        assert_eq!(ValuePointer::decode(b"k", &large.encode(b"k")), None);
        assert_eq!(ValuePointer::decode(b"l", &encoded), None);
        assert_eq!(ValuePointer::decode(b"k", &encoded[1..]), None);
        assert_eq!(ValuePointer::decode(b"k", &[0; ValuePointer::BYTES + 1]), None);
        for pos in 0..encoded.len() {
            let mut flipped = encoded;
            flipped[pos] ^= 1;
            assert_eq!(
                ValuePointer::decode(b"k", &flipped),
                None,
                "a flipped bit in byte {pos} should be detected"
            );
        }
    }

    #[test]
    fn pointer_sized_value_is_not_decoded_as_pointer() {
        let value = &encode_plaintext(b"k", &[7; ValuePointer::BYTES - 4]);
        assert_eq!((value.len(), ValuePointer::decode(b"k", value)), (ValuePointer::BYTES, None));
        let pointer = ValuePointer { file_id: 1, offset: 2, bytes: 3 };
        let decoded = decode_value(b"k", &pointer.encode(b"k"), &Keyring::unencrypted().view());
        assert_eq!(decoded, Err(ValueDecodeError::Corrupt));
    }

    fn encode_plaintext(key: &[u8], value: &[u8]) -> Vec<u8> {
        encode_value(key, value, &Keyring::unencrypted().encryptor())
    }

    #[test]
    fn record_scan_stops_at_truncated_or_corrupt_record() {
        let mut content = Vec::new();
        put_file_header(3, &mut content);
        let second_offset = {
            put_record(b"one", &[1; 5_000], &mut content);
            content.len()
        };
        put_record(b"two", &[2; 70], &mut content);
        let read = |content: &[u8]| {
            let mut file = tempfile::tempfile().unwrap();
            file.write_all(content).unwrap();
            let mut found = Vec::new();
            let mut pos = FILE_HEADER_BYTES as u64;
            while let Some(record) = ValueRecord::read(&file, 3, pos, content.len() as u64).unwrap()
            {
                pos = record.end();
                found.push(record.key);
            }
            found
        };
        assert_eq!(read(&content), [b"one", b"two"]);
        for end in second_offset..content.len() {
            assert_eq!(read(&content[..end]), [b"one"]);
        }
        for pos in second_offset..second_offset + RECORD_HEADER_BYTES + 3 {
            let mut flipped = content.clone();
            flipped[pos] ^= 0x10;
            assert_eq!(read(&flipped), [b"one"], "a flipped bit in byte {pos} should be detected");
        }
    }
}
