//! What names records.

use std::{fmt, str::FromStr};

use crate::{Kind, ParsePrintableError, PublicKey, Timestamp, array_at, printable};

const PREFIX: &str = "moref0";

/// 48 bytes that name a record by its id (a timestamp and 40 bytes of its hash), or all that is kept at an address (8
/// bytes of its author's choice, a kind, and the author). The first bit tells them apart.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Reference(pub [u8; 48]);

/// An address, taken apart.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordAddress {
    /// What its author chose. The first bit is 1.
    pub nonce: [u8; 8],
    /// The kind of what is there.
    pub kind: Kind,
    /// Whose it is.
    pub author: PublicKey,
}

impl Reference {
    /// The address; `None` where it is an id.
    pub fn as_address(&self) -> Option<RecordAddress> {
        (self.0[0] & 0x80 != 0).then(|| RecordAddress {
            nonce: array_at(&self.0, 0),
            kind: Kind(u64::from_be_bytes(array_at(&self.0, 8))),
            author: PublicKey(array_at(&self.0, 16)),
        })
    }

    /// What names a blob in a [`Kind::WITHDRAWAL`], and nowhere else: 16 bytes `ff`, and its hash.
    pub fn from_blob_hash(hash: &[u8; 32]) -> Self {
        let mut bytes = [0xff; 48];
        bytes[16..].copy_from_slice(hash);
        Self(bytes)
    }

    /// The hash, where it is such a name.
    pub fn as_blob_hash(&self) -> Option<[u8; 32]> {
        (self.0[..16] == [0xff; 16]).then(|| array_at(&self.0, 16))
    }

    /// When the record was made that this id names.
    pub fn timestamp(&self) -> Timestamp {
        Timestamp(u64::from_be_bytes(array_at(&self.0, 0)))
    }
}

impl fmt::Display for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&printable::encode(PREFIX, &self.0))
    }
}

/// Who has an id can read the record, and an address has its author's key: they reach no log.
impl fmt::Debug for Reference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Reference(…)")
    }
}

impl FromStr for Reference {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        printable::decode(PREFIX, text).map(Self)
    }
}
