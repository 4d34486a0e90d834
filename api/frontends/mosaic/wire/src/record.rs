//! Mosaic records, which are signed payloads with an author, an address and tags.

use bytes::Bytes;

use crate::{
    Kind, PublicKey, ReadAccess, Reference, SecretKey, Tag, Tags, Timestamp, VerifyingKeyCache,
    array_at, padded_len,
    signature::{Prehash, SIGNATURE_BYTES},
};

/// Maximum size of an encoded record.
pub const MAX_RECORD_BYTES: usize = 1024 * 1024;
/// Size of the fixed record header, which precedes the tags.
const HEADER_BYTES: usize = 152;
/// Offset of the first byte that the signature covers in an encoded record. The signed range
/// extends to the end of the payload, including the payload's padding.
const SIGNED_OFFSET: usize = 48;
/// Flag in byte 136 of a record: the payload is compressed with Zstandard.
const FLAG_COMPRESSED: u8 = 0x01;
/// Flag in byte 136 of a record: servers accept the record only from its author.
const FLAG_FROM_AUTHOR: u8 = 0x04;

/// The reason why a record is invalid.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum InvalidRecord {
    /// The record exceeds the maximum size.
    #[error("record is larger than 1 MiB")]
    TooLong,
    /// The record's size does not match its length fields.
    #[error("record size does not match its length fields")]
    Length,
    /// A padding byte is not zero.
    #[error("record padding must be zero")]
    Padding,
    /// The tag section cannot be parsed.
    #[error("record tags are malformed")]
    Tags,
    /// A reserved flag is set, or the flags select an unsupported signature scheme.
    #[error("record has an unsupported flag set")]
    Flags,
    /// The record's id, address or timestamp is malformed, or the timestamp inside the id differs
    /// from the record's timestamp.
    #[error("record id, address or timestamp is malformed")]
    Identifiers,
    /// The author key or signing key is invalid or weak.
    #[error("record author key or signing key is invalid")]
    Key,
    /// The id does not match the hash of the record.
    #[error("record id does not match its content")]
    Id,
    /// The signature does not verify with the signing key.
    #[error("record signature is invalid")]
    Signature,
}

/// A record with a valid structure. Clones share the underlying bytes.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
// `Debug` shows only the size, to keep record content out of logs.
#[debug("Record({} bytes)", self.0.len())]
pub struct Record(Bytes);

impl Record {
    /// Parses a record that was verified earlier. Checks only the structure, not the hash or
    /// signature.
    ///
    /// # Errors
    /// Returns [`InvalidRecord`] if the structure is invalid.
    pub fn parse(bytes: Bytes) -> Result<Self, InvalidRecord> {
        if bytes.len() > MAX_RECORD_BYTES {
            return Err(InvalidRecord::TooLong);
        }
        if bytes.len() < HEADER_BYTES {
            return Err(InvalidRecord::Length);
        }
        let record = Self(bytes);
        let [tags, payload, signature] = record.sections();
        if signature.end != record.0.len() || record.signature_len() != SIGNATURE_BYTES {
            return Err(InvalidRecord::Length);
        }
        let paddings = [
            tags.start + record.tags_len()..tags.end,
            payload.start + record.payload_len()..payload.end,
        ];
        if paddings.into_iter().any(|padding| record.0[padding].iter().any(|byte| *byte != 0)) {
            return Err(InvalidRecord::Padding);
        }
        Tags::parse(record.tag_section()).map_err(|_| InvalidRecord::Tags)?;
        // Check only the first 3 of the record's 8 flag bytes. Servers ignore the other 5.
        let [flags, second, third] = array_at(&record.0, 136);
        if flags & !(FLAG_COMPRESSED | FLAG_FROM_AUTHOR) != 0 || second != 0 || third != 0 {
            return Err(InvalidRecord::Flags);
        }
        let has_valid_identifiers = record.0[..8] == record.0[128..136]
            && record.id().as_address().is_none()
            && record.address().as_address().is_some()
            && record.kind().has_valid_flags();
        if has_valid_identifiers { Ok(record) } else { Err(InvalidRecord::Identifiers) }
    }

    /// Parses and verifies an untrusted record. This hashes the record and verifies one signature.
    ///
    /// # Errors
    /// Returns [`InvalidRecord`] if the structure, keys, id or signature are invalid.
    pub fn verify(bytes: Bytes) -> Result<Self, InvalidRecord> {
        Self::verify_cached(bytes, &mut VerifyingKeyCache::default())
    }

    /// Verifies a record like [`Record::verify`], but about 10% faster if the previous record had
    /// the same signer.
    ///
    /// # Errors
    /// Returns [`InvalidRecord`] if the structure, keys, id or signature are invalid.
    pub fn verify_cached(
        bytes: Bytes,
        cache: &mut VerifyingKeyCache,
    ) -> Result<Self, InvalidRecord> {
        let record = Self::parse(bytes)?;
        let signer = cache.verifying_key(record.signer()).ok_or(InvalidRecord::Key)?;
        if record.author() != record.signer() && !record.author().is_valid() {
            return Err(InvalidRecord::Key);
        }
        let [_, payload, signature] = record.sections();
        let hash = Prehash::new(&record.0[SIGNED_OFFSET..payload.end]);
        if hash.to_bytes()[..40] != record.0[8..48] {
            return Err(InvalidRecord::Id);
        }
        let signature = array_at(&record.0, signature.start);
        if hash.verify(signer, &signature) { Ok(record) } else { Err(InvalidRecord::Signature) }
    }

    /// Returns the encoded record.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Returns the record's unique id.
    pub fn id(&self) -> Reference {
        Reference(array_at(&self.0, 0))
    }

    /// Returns the record's address, which the author chooses. Several records can share an
    /// address.
    pub fn address(&self) -> Reference {
        Reference(array_at(&self.0, 48))
    }

    /// Returns the record's kind.
    pub fn kind(&self) -> Kind {
        Kind(u64::from_be_bytes(array_at(&self.0, 56)))
    }

    /// Returns the author's master key.
    pub fn author(&self) -> PublicKey {
        PublicKey(array_at(&self.0, 64))
    }

    /// Returns the signing key, which is the author's master key or a subkey.
    pub fn signer(&self) -> PublicKey {
        PublicKey(array_at(&self.0, 96))
    }

    /// Returns the creation time claimed by the author.
    pub fn timestamp(&self) -> Timestamp {
        self.id().timestamp()
    }

    /// Returns `true` if servers may accept this record only from its author.
    pub fn is_from_author(&self) -> bool {
        self.0[136] & FLAG_FROM_AUTHOR != 0
    }

    /// Returns `true` if the payload is compressed.
    pub fn is_compressed(&self) -> bool {
        self.0[136] & FLAG_COMPRESSED != 0
    }

    /// Returns `true` if the payload is printable text that is not compressed.
    pub fn is_plain_text(&self) -> bool {
        self.kind().is_printable() && !self.is_compressed()
    }

    /// Returns an iterator over the record's tags.
    pub fn tags(&self) -> Tags<'_> {
        Tags::parse(self.tag_section()).expect("the tags were validated when the record was parsed")
    }

    /// Returns `true` if the record's kind allows `reader` to read the record.
    ///
    /// With [`ReadAccess::Notified`], only the users named in the record's notify tags may read the
    /// record. Even the author may read it only if such a tag names the author.
    pub fn is_readable_by(&self, reader: Option<&PublicKey>) -> bool {
        match self.kind().read_access() {
            Some(ReadAccess::Public) => true,
            Some(ReadAccess::AuthorOnly) => reader == Some(&self.author()),
            Some(ReadAccess::Notified) => {
                self.tags().filter_map(Tag::as_notify).any(|user| reader == Some(&user))
            }
            None => false,
        }
    }

    /// Returns the payload without padding.
    pub fn payload(&self) -> &[u8] {
        let [_, payload, _] = self.sections();
        &self.0[payload.start..payload.start + self.payload_len()]
    }

    fn tag_section(&self) -> &[u8] {
        &self.0[HEADER_BYTES..HEADER_BYTES + self.tags_len()]
    }

    fn tags_len(&self) -> usize {
        u16::from_le_bytes(array_at(&self.0, 144)).into()
    }

    fn signature_len(&self) -> usize {
        u16::from_le_bytes(array_at(&self.0, 146)).into()
    }

    fn payload_len(&self) -> usize {
        // If the payload length does not fit in `usize`, return a length that is too large, so that
        // the record is rejected.
        usize::try_from(u32::from_le_bytes(array_at(&self.0, 148))).unwrap_or(MAX_RECORD_BYTES)
    }

    /// Returns the byte ranges of the tags, payload and signature, including padding.
    fn sections(&self) -> [std::ops::Range<usize>; 3] {
        let payload = HEADER_BYTES + padded_len(self.tags_len());
        let signature = payload + padded_len(self.payload_len());
        let end = signature + padded_len(self.signature_len());
        [HEADER_BYTES..payload, payload..signature, signature..end]
    }
}

/// The fields of a record before signing.
#[derive(Clone, Debug)]
pub struct RecordDraft<'a> {
    /// The kind of the record.
    pub kind: Kind,
    /// A value that the author chooses to give the record its own address. Records with the same
    /// nonce, kind and author share an address. The first bit is ignored.
    pub nonce: [u8; 8],
    /// The author's master public key, which identifies the author even if a subkey signs the
    /// record.
    pub author: PublicKey,
    /// Creation time of the record.
    pub timestamp: Timestamp,
    /// Whether servers may accept the record only from its author.
    pub is_from_author: bool,
    /// The concatenated encoded tags. See [`Tag`].
    pub tags: &'a [u8],
    /// The content of the record.
    pub payload: &'a [u8],
}

impl RecordDraft<'_> {
    /// Encodes the record and signs it with `signer`.
    ///
    /// # Errors
    /// Returns [`InvalidRecord::TooLong`] if the record exceeds the size limit, or another variant
    /// if a field is invalid.
    pub fn sign(&self, signer: &SecretKey) -> Result<Record, InvalidRecord> {
        let tags_len = u16::try_from(self.tags.len()).map_err(|_| InvalidRecord::Tags)?;
        let payload_len = u32::try_from(self.payload.len()).map_err(|_| InvalidRecord::TooLong)?;
        let timestamp = self.timestamp.to_bytes();
        let mut nonce = self.nonce;
        nonce[0] |= 0x80;
        let flags = if self.is_from_author { FLAG_FROM_AUTHOR } else { 0 };
        let mut bytes = vec![0; SIGNED_OFFSET];
        for part in [
            &nonce[..],
            &self.kind.0.to_be_bytes(),
            &self.author.0,
            &signer.public_key().0,
            &timestamp,
            &[flags, 0, 0, 0, 0, 0, 0, 0],
            &tags_len.to_le_bytes(),
            &(SIGNATURE_BYTES as u16).to_le_bytes(),
            &payload_len.to_le_bytes(),
            self.tags,
            &[0; 8][..padded_len(self.tags.len()) - self.tags.len()],
            self.payload,
            &[0; 8][..padded_len(self.payload.len()) - self.payload.len()],
        ] {
            bytes.extend_from_slice(part);
        }
        let hash = Prehash::new(&bytes[SIGNED_OFFSET..]);
        bytes[..8].copy_from_slice(&timestamp);
        bytes[8..48].copy_from_slice(&hash.to_bytes()[..40]);
        bytes.extend_from_slice(&hash.sign(signer));
        Record::parse(bytes.into())
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn draft<'a>(author: &SecretKey, tags: &'a [u8], payload: &'a [u8]) -> RecordDraft<'a> {
        RecordDraft {
            kind: Kind::MICROBLOG_ROOT,
            nonce: [1; 8],
            author: author.public_key(),
            timestamp: Timestamp(7),
            is_from_author: false,
            tags,
            payload,
        }
    }

    /// Applies `change` to a record and signs it again, as a malicious author could.
    fn forge(record: &Record, signer: &SecretKey, change: impl FnOnce(&mut [u8])) -> Bytes {
        let mut bytes = record.bytes().to_vec();
        change(&mut bytes);
        let end = bytes.len() - SIGNATURE_BYTES;
        let hash = Prehash::new(&bytes[SIGNED_OFFSET..end]);
        bytes[8..48].copy_from_slice(&hash.to_bytes()[..40]);
        bytes[end..].copy_from_slice(&hash.sign(signer));
        bytes.into()
    }

    #[test]
    fn signed_but_malformed_record_reports_specific_error() {
        let author = SecretKey::new(&[1; 32]);
        let tags = Tag::notify(&author.public_key());
        let record = draft(&author, &tags[..], b"hello").sign(&author).unwrap();
        assert_eq!(Record::verify(record.bytes().clone()), Ok(record.clone()));
        let payload = HEADER_BYTES + 40;
        let cases: [(InvalidRecord, usize, u8); 15] = [
            (InvalidRecord::Identifiers, 0, 1),
            (InvalidRecord::Identifiers, 48, 0),
            (InvalidRecord::Identifiers, 62, 1),
            (InvalidRecord::Identifiers, 63, 0x18),
            (InvalidRecord::Identifiers, 128, 0x80),
            (InvalidRecord::Flags, 136, 0x02),
            (InvalidRecord::Flags, 136, 0x40),
            (InvalidRecord::Flags, 137, 1),
            (InvalidRecord::Length, 144, 0),
            (InvalidRecord::Length, 146, 63),
            (InvalidRecord::Length, 148, 9),
            (InvalidRecord::Length, 151, 0xff),
            (InvalidRecord::Tags, HEADER_BYTES, 3),
            (InvalidRecord::Tags, HEADER_BYTES, 41),
            (InvalidRecord::Padding, payload + 5, 1),
        ];
        for (expected, offset, byte) in cases {
            let forged = forge(&record, &author, |bytes| bytes[offset] = byte);
            assert_eq!(Record::verify(forged), Err(expected), "{offset}");
        }
        let ignored = forge(&record, &author, |bytes| bytes[143] = 1);
        assert!(Record::verify(ignored).is_ok());
        let weak = forge(&record, &author, |bytes| bytes[64..96].fill(0));
        assert_eq!(Record::verify(weak), Err(InvalidRecord::Key));
        let weak = forge(&record, &author, |bytes| bytes[96..128].fill(0));
        assert_eq!(Record::verify(weak), Err(InvalidRecord::Key));
        let other = SecretKey::new(&[2; 32]);
        assert_eq!(Record::verify(forge(&record, &other, |_| ())), Err(InvalidRecord::Signature));
    }

    #[test]
    fn record_size_limit_is_exact() {
        let author = SecretKey::new(&[1; 32]);
        let max_payload = MAX_RECORD_BYTES - HEADER_BYTES - SIGNATURE_BYTES;
        let record = draft(&author, &[], &vec![7; max_payload]).sign(&author).unwrap();
        assert_eq!(record.bytes().len(), MAX_RECORD_BYTES);
        let larger = draft(&author, &[], &vec![7; max_payload + 1]).sign(&author);
        assert_eq!(larger, Err(InvalidRecord::TooLong));
    }

    proptest! {
        #[test]
        fn any_bit_flip_invalidates_record(
            payload in proptest::collection::vec(any::<u8>(), 0..40),
            offset: proptest::sample::Index,
            bit in 0..8,
        ) {
            let author = SecretKey::new(&[1; 32]);
            let record = draft(&author, &Tag::notify(&author.public_key()), &payload).sign(&author);
            let mut bytes = record.unwrap().bytes().to_vec();
            let offset = offset.index(bytes.len());
            bytes[offset] ^= 1_u8 << bit;
            prop_assert!(Record::verify(bytes.into()).is_err());
        }

        #[test]
        fn arbitrary_input_is_rejected(noise in proptest::collection::vec(any::<u8>(), 0..400)) {
            prop_assert!(Record::verify(noise.into()).is_err());
        }
    }
}
