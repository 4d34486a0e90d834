//! References, which identify records by id or by address.

use std::str::FromStr;

use crate::{Kind, ParsePrintableError, PublicKey, Timestamp, array_at, printable};

const PREFIX: &str = "moref0";

/// A 48-byte record id or address. The first bit distinguishes the two.
///
/// An id is a timestamp and 40 bytes of the record's hash. An address is an 8-byte nonce, a kind
/// and the author's key, and refers to all records stored there.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, derive_more::Debug, derive_more::Display,
)]
// `Debug` redacts the reference, because an id lets its holder fetch the record, and an address
// contains the author's key.
#[debug("Reference(…)")]
#[display("{}", printable::encode(PREFIX, &self.0))]
pub struct Reference(pub [u8; 48]);

/// The fields of a record address.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordAddress {
    /// A nonce chosen by the author. The first bit is always 1.
    pub nonce: [u8; 8],
    /// The kind of the records at this address.
    pub kind: Kind,
    /// The master public key of the user who writes the records at this address.
    pub author: PublicKey,
}

impl Reference {
    /// Returns the address fields, or `None` if this reference is an id.
    pub fn as_address(&self) -> Option<RecordAddress> {
        (self.0[0] & 0x80 != 0).then(|| RecordAddress {
            nonce: array_at(&self.0, 0),
            kind: Kind(u64::from_be_bytes(array_at(&self.0, 8))),
            author: PublicKey(array_at(&self.0, 16)),
        })
    }

    /// Creates a reference to the blob with this hash. The reference consists of 16 bytes with the
    /// value `0xff`, followed by the hash. Such a reference is valid only in a [`Kind::WITHDRAWAL`]
    /// record.
    pub fn from_blob_hash(hash: &[u8; 32]) -> Self {
        let mut bytes = [0xff; 48];
        bytes[16..].copy_from_slice(hash);
        Self(bytes)
    }

    /// Returns the blob's hash if this is a blob reference.
    pub fn as_blob_hash(&self) -> Option<[u8; 32]> {
        (self.0[..16] == [0xff; 16]).then(|| array_at(&self.0, 16))
    }

    /// Returns the creation time embedded in a record id.
    pub fn timestamp(&self) -> Timestamp {
        Timestamp(u64::from_be_bytes(array_at(&self.0, 0)))
    }
}

impl FromStr for Reference {
    type Err = ParsePrintableError;

    fn from_str(text: &str) -> Result<Self, ParsePrintableError> {
        printable::decode(PREFIX, text).map(Self)
    }
}
